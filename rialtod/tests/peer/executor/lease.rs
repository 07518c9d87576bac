//! Tests that shims stop leased tasks in time, with or without a running daemon.

use std::time::{Duration, Instant};

use super::support::*;
use rialto_node::driver::clock;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::TaskReport;
use rialto_protocol::lease::KILL_MS;
use rialto_protocol::model::{Guard, TaskSpec};

/// A leased task that ignores the stop signal.
fn leased(grace_ms: u64) -> TaskSpec {
    let spec = script("trap 'echo asked' TERM; echo ready; while :; do sleep 0.01; done");
    TaskSpec { guard: Some(Guard::Lease), grace_ms, ..spec }
}

fn expired(code: i32) -> impl Fn(&TaskReport) -> bool {
    move |report| matches!(report, TaskReport::Expired { exit_code, .. } if *exit_code == code)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_ends_with_its_lease_and_a_renewal_extends_it() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = ClaimId([7; 16]);
    peer.deadlines.set(claim, clock::now().ms + 3_000);
    peer.start_as(claim, leased(500));
    peer.line(claim, "ready").await;
    let renewed = Instant::now();
    let until = clock::now().ms + 4_000;
    peer.deadlines.set(claim, until);
    peer.until(claim, expired(137)).await;
    assert!(clock::now().ms < until, "it ended {} ms too late", clock::now().ms - until);
    assert!(renewed.elapsed() > Duration::from_millis(3_900 - KILL_MS), "after {:?}", renewed.elapsed());
    assert_eq!(peer.output(claim).await, "ready\nasked\n");

    // A lost lease ends the task at once.
    let claim = ClaimId([8; 16]);
    peer.deadlines.set(claim, clock::now().ms + 60_000);
    peer.start_as(claim, leased(10_000));
    peer.line(claim, "ready").await;
    let lost = Instant::now();
    peer.deadlines.set(claim, clock::now().ms);
    peer.until(claim, expired(137)).await;
    assert!(lost.elapsed() < Duration::from_secs(1), "{:?}", lost.elapsed());

    // A task does not start without a lease, or with one that is about to expire.
    for (claim, left_ms) in [(ClaimId([9; 16]), None), (ClaimId([10; 16]), Some(200))] {
        left_ms.inspect(|left| peer.deadlines.set(claim, clock::now().ms + left));
        peer.start_as(claim, leased(500));
        let report = peer.ended(claim).await;
        assert!(matches!(&report, TaskReport::Failed { reason } if reason.contains("lease")), "{report:?}");
    }
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leased_task_dies_with_its_shim_after_changing_its_user() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = ClaimId([7; 16]);
    peer.deadlines.set(claim, clock::now().ms + 60_000);
    let other = "exec setpriv --reuid 1000 --regid 1000 --clear-groups sh -c 'echo ready; exec sleep 600'";
    peer.start_as(claim, TaskSpec { guard: Some(Guard::Lease), ..script(other) });
    peer.line(claim, "ready").await;
    let processes = peer.cgroup_file(claim, "pids", "cgroup.procs");
    assert!(!std::fs::read_to_string(&processes).unwrap().is_empty());
    peer.die();
    peer.kill_shim(claim);
    let gone = tokio::time::timeout(Duration::from_secs(5), async {
        // Only an empty cgroup can be removed.
        while std::fs::read_to_string(&processes).is_ok_and(|pids| !pids.is_empty()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let gone = gone.await;
    // Clean up any survivor.
    peer.restart().await;
    assert!(gone.is_ok(), "the task outlived its shim");
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shim_enforces_the_lease_without_a_daemon() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = ClaimId([7; 16]);
    let until = clock::now().ms + 2_500;
    peer.deadlines.set(claim, until);
    peer.start_as(claim, leased(100));
    peer.line(claim, "ready").await;
    peer.die();
    peer.shim_gone(claim).await;
    assert!(clock::now().ms < until + 200, "{} ms late", clock::now().ms - until);
    let found = peer.restart().await;
    assert!(matches!(&found[..], [(of, report)] if *of == claim && expired(137)(report)), "{found:?}");

    // A daemon that restarts in time renews the lease.
    let claim = ClaimId([8; 16]);
    peer.deadlines.set(claim, clock::now().ms + 4_000);
    peer.start_as(claim, leased(100));
    peer.line(claim, "ready").await;
    peer.die();
    peer.restart().await;
    let until = clock::now().ms + 6_000;
    peer.deadlines.set(claim, until);
    peer.until(claim, expired(137)).await;
    assert!(
        (until - 600..until).contains(&clock::now().ms),
        "{} ms before its end",
        until as i64 - clock::now().ms as i64
    );
    peer.close().await;
}

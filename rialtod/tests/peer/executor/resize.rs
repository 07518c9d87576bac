//! Tests new limits for running tasks. Skipped where containers cannot run.

use std::fs;

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{Resources, TaskSpec};

use super::support::*;

const MIB: u64 = 1 << 20;

/// Waits until the kernel and the task's plan have these values. A core has the weight 1.
async fn reaches(peer: &Peer, claim: ClaimId, cores: u64, cpu_millis: u64, mib: u64) {
    let (weight, quota, memory) = match is_unified() {
        true => (("cpu.weight", cores * 100), "cpu.max", "memory.max"),
        false => (("cpu.shares", cores * 1_024), "cpu.cfs_quota_us", "memory.limit_in_bytes"),
    };
    let has = |(name, value): (&str, u64)| {
        let text = fs::read_to_string(peer.cgroup_file(claim, name.split('.').next().unwrap(), name)).unwrap();
        text.split_whitespace().next() == Some(&value.to_string())
    };
    let planned = format!(r#""cpu_millis":{cpu_millis},"memory_bytes":{},"#, mib * MIB);
    let is_planned = || fs::read_to_string(peer.dir(claim).join("plan.json")).unwrap().contains(&planned);
    eventually(&planned, || {
        [weight, (quota, cpu_millis * 100), (memory, mib * MIB)].into_iter().all(has) && is_planned()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_is_resized_in_place_and_never_below_its_use() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let hold = "trap 'kill $!' USR1; dd if=/dev/zero bs=24M count=1 | (head -c 1 >/dev/null; echo full; exec sleep 600) & \
                wait; exec sleep 600";
    let spec = TaskSpec { limits: Resources::of(500, 64 * MIB), ..script(hold) };
    let claim = peer.start(spec.clone());
    // The task has not started yet.
    peer.executor().resize_task(claim, 2_000, &Resources::of(700, 128 * MIB));
    peer.running(claim).await;
    peer.line(claim, "full").await;
    reaches(&peer, claim, 2, 700, 128).await;

    peer.executor().resize_task(claim, 1_000, &Resources::of(300, 16 * MIB));
    reaches(&peer, claim, 1, 300, 128).await;

    // The brain repeats the start for a new daemon, with the current size.
    peer.restart().await;
    peer.start_as(claim, TaskSpec { reserved_cpu_millis: 3_000, limits: Resources::of(400, 16 * MIB), ..spec });
    reaches(&peer, claim, 3, 400, 128).await;
    peer.signal(claim, nix::sys::signal::Signal::SIGUSR1);
    reaches(&peer, claim, 3, 400, 16).await;
    let usage = peer.executor().sessions().unwrap().usage().await;
    assert_eq!(usage.iter().map(|task| task.memory_limit_bytes).collect::<Vec<_>>(), [Some(16 * MIB)]);
    peer.close().await;
}

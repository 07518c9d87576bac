//! Tests which processes are in a task's cgroups, and when those are removed. Skipped where containers cannot run.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::support::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_is_in_its_own_cgroups_and_its_shim_is_not() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = peer.start(host(&["sleep", "60"]));
    peer.running(claim).await;
    let cgroups_of = |process: &str| fs::read_to_string(format!("/proc/{process}/cgroup")).unwrap();
    let task = fs::read_to_string(peer.cgroup_file(claim, "pids", "cgroup.procs")).unwrap();
    assert_eq!(task.lines().count(), 1, "{task}");
    let (own, cgroups) = (format!("{}/{}", peer.prefix, claim.hex()), cgroups_of(task.trim()));
    let enforces = |line: &&str| is_unified() || !line.starts_with("0:") && !line.contains(":name=");
    assert!(cgroups.lines().filter(enforces).all(|line| line.ends_with(&own)), "{cgroups}");
    assert_eq!(cgroups_of(&peer.shim(claim).to_string()), cgroups_of("self"));
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_daemon_removes_the_parent_of_the_last_cgroup() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = peer.start(host(&["sleep", "60"]));
    peer.running(claim).await;
    let file = peer.cgroup_file(claim, "pids", "cgroup.procs");
    let parent = file.parent().and_then(Path::parent).unwrap();
    assert!(parent.exists());
    peer.stop(claim, 0);
    peer.ended(claim).await;
    let removed = async {
        while parent.exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), removed).await.expect("in time");
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_start_of_a_brief_task_is_reported_before_its_exit() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    for _ in 0..10 {
        let claim = peer.start(host(&["true"]));
        peer.running(claim).await;
        peer.until(claim, exited(0)).await;
    }
    peer.close().await;
}

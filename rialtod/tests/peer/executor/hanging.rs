//! Tests a task whose process survives SIGKILL. A frozen file system holds a writer as an absent NFS server does.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::process::Command;

use rialto_protocol::event::TaskReport;
use rialto_protocol::model::filesystem::HANGS;

use super::support::session::with;
use super::support::*;

/// Thaws a file system when it is dropped.
struct Frozen(File);

impl Drop for Frozen {
    fn drop(&mut self) {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd());
        Command::new("fsfreeze").args(["--unfreeze", &path]).status().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_has_not_ended_while_its_process_hangs_on_a_mount() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let writer = script(
        "set -e; mke2fs -q -t ext4 /tmp/disk 4m; mkdir /tmp/m
         for n in $(seq 0 255); do [ -e /dev/loop$n ] || mknod /dev/loop$n b 7 $n; done
         mount -o loop /tmp/disk /tmp/m; fsfreeze --freeze /tmp/m; echo frozen; echo >/tmp/m/file",
    );
    let claim = peer.start(with(writer, |container| container.privileged = true));
    peer.running(claim).await;
    peer.line(claim, "frozen").await;
    let pid = fs::read_to_string(peer.cgroup_file(claim, "pids", "cgroup.procs")).unwrap();
    let process = format!("/proc/{}", pid.trim());
    let frozen = Frozen(File::open(format!("{process}/root/tmp/m")).unwrap());
    eventually("the write hangs", || fs::read_to_string(format!("{process}/stat")).unwrap().contains(") D ")).await;

    peer.kill_shim(claim);
    let report = peer.until(claim, |_| true).await;
    assert!(matches!(&report, TaskReport::Running { ailment: Some(text), .. } if text == HANGS), "{report:?}");
    let found = peer.restart().await;
    assert!(matches!(&found[..], [(_, report)] if !has_ended(report)), "{found:?}");

    drop(frozen);
    peer.until(claim, exited(137)).await;
    peer.close().await;
}

//! Tests the fork server from which shims start. Skipped where containers cannot run.

use std::fs;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::support::*;

/// Returns the fork servers of a peer.
fn servers(peer: &Peer) -> Vec<i32> {
    let argument = format!("\0{}/executor/tasks/fork-server", peer.data.path().display());
    let pids = fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| command_line(*pid).contains(&argument)).collect()
}

fn command_line(pid: i32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// Waits until a process has exited and its parent has reaped it.
async fn reaped(pid: i32) {
    let gone = async {
        while Path::new(&format!("/proc/{pid}")).exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), gone).await.expect("in time");
}

/// Waits until a request is queued on the socket of a stopped server.
fn wait_for_request(server: Pid) {
    let open = |result| {
        // SAFETY: both system calls return a new descriptor.
        unsafe { OwnedFd::from_raw_fd(Errno::result(result).unwrap() as RawFd) }
    };
    // SAFETY: the calls take only integers.
    let socket = unsafe {
        let process = open(libc::syscall(libc::SYS_pidfd_open, server.as_raw(), 0));
        open(libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), 0, 0))
    };
    let wait = || poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], 20_000_u16);
    assert_eq!(std::iter::repeat_with(wait).find(|ready| *ready != Err(Errno::EINTR)), Some(Ok(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shims_share_one_server_and_outlive_it() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    assert!(servers(&peer).is_empty(), "the server starts with the first task");
    let claim = peer.start(host(&["sleep", "60"]));
    peer.running(claim).await;
    let (shim, first) = (peer.shim(claim), servers(&peer));
    assert_eq!(command_line(shim), format!("rialto-shim\0shim\0{}\0", peer.dir(claim).display()));
    assert_eq!(peer.run(host(&["true"])).await.0, 0);
    assert_eq!((servers(&peer), first.len()), (first.clone(), 1));

    kill(Pid::from_raw(first[0]), Signal::SIGKILL).unwrap();
    reaped(first[0]).await;
    assert_eq!(peer.run(host(&["true"])).await.0, 0);
    let second = servers(&peer)[0];
    peer.die();
    reaped(second).await;

    let adopted = peer.restart().await;
    assert!(adopted.iter().any(|(task, report)| *task == claim && !has_ended(report)), "{adopted:?}");
    peer.stop(claim, 0);
    peer.ended(claim).await;
    reaped(shim).await;
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_a_dying_server_has_not_read_goes_to_the_next() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    assert_eq!(peer.run(host(&["true"])).await.0, 0);
    let server = servers(&peer)[0];
    kill(Pid::from_raw(server), Signal::SIGSTOP).unwrap();
    let claim = peer.start(host(&["echo", "once"]));
    tokio::task::block_in_place(|| wait_for_request(Pid::from_raw(server)));
    kill(Pid::from_raw(server), Signal::SIGKILL).unwrap();
    assert!(exited(0)(&peer.ended(claim).await));
    assert_eq!(peer.output(claim).await, "once\n");
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_that_loses_its_daemon_before_its_start_is_started_by_the_next() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    assert_eq!(peer.run(host(&["true"])).await.0, 0);
    let server = Pid::from_raw(servers(&peer)[0]);
    kill(server, Signal::SIGSTOP).unwrap();
    let claim = peer.start(host(&["echo", "once"]));
    tokio::task::block_in_place(|| wait_for_request(server));
    peer.die();
    kill(server, Signal::SIGCONT).unwrap();
    let removed = async {
        while peer.dir(claim).exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), removed).await.expect("the shim removes the directory");

    assert!(peer.restart().await.iter().all(|(task, _)| *task != claim));
    peer.start_as(claim, host(&["echo", "once"]));
    assert!(exited(0)(&peer.ended(claim).await));
    assert_eq!(peer.output(claim).await, "once\n");
    peer.close().await;
}

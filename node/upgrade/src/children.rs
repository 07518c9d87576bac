//! Reaps the processes that an earlier program of this process started, such as the proxy. They remain its children
//! across an upgrade, and would become zombies.

use std::fs;
use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;
use rialto_node_base::sys::process::{Pidfd, parent};

/// Starts a thread that lasts as long as the current children. Call it before this program starts any.
pub fn reap_inherited() {
    if waitid(Id::All, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT) == Err(Errno::ECHILD) {
        return;
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let own = pids.filter(|pid| parent(*pid) == Some(Pid::this().as_raw()));
    let mut children: Vec<_> = own.filter_map(|pid| Some((Pid::from_raw(pid), Pidfd::of(pid).ok()?))).collect();
    let reap = move || {
        while !children.is_empty() {
            let mut exits: Vec<_> =
                children.iter().map(|(_, fd)| PollFd::new(fd.0.as_fd(), PollFlags::POLLIN)).collect();
            if poll(&mut exits, PollTimeout::NONE).is_err_and(|errno| errno != Errno::EINTR) {
                return;
            }
            children.retain(|(pid, _)| waitpid(*pid, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive));
        }
    };
    // A zombie only occupies a process ID.
    let _ = std::thread::Builder::new().name("reaper".into()).stack_size(128 << 10).spawn(reap);
}

//! Finds the processes that an exec session has started, and ends them when its client is gone.
//!
//! The session gets a time namespace of its own, with unchanged clocks. Every descendant inherits it, even after `setsid`
//! or a double fork, so it marks them without a further process in the container. Without time namespaces, only the
//! members of the command's Unix session are found.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{Pid, getsid};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::{Pidfd, Process};

/// How long a command may keep running after its client disconnected and its streams were closed.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the processes of a revoked session get to exit by themselves.
const REVOKED_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for killing them. Only a process that is blocked in the kernel outlasts it.
const KILLING_MAX: Duration = Duration::from_secs(10);
/// The interval between searches for remaining processes.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// The processes of one session.
pub struct SessionProcesses {
    /// The task's cgroup.
    cgroup: String,
    /// The name of the session's time namespace. This process keeps the namespace alive, so the name is not reused.
    mark: Option<PathBuf>,
}

impl SessionProcesses {
    /// Marks the children that this process starts from now on.
    pub fn begin(cgroup: &str) -> Self {
        // SAFETY: the call takes only flags.
        let is_marked = unsafe { libc::unshare(libc::CLONE_NEWTIME) } == 0;
        let mark = fs::read_link("/proc/self/ns/time_for_children").ok().filter(|_| is_marked);
        Self { cgroup: cgroup.into(), mark }
    }

    /// Hangs up the command `leader`, which is a child of this process, and the rest of its Unix session.
    ///
    /// As on a terminal, a process that ignores SIGHUP or has left the Unix session survives, except for the command
    /// itself. None survives if the daemon reports that the client's credential has ended.
    pub fn hang_up(&self, leader: Pid, pidfd: &Pidfd) {
        let _ = pidfd.signal(libc::SIGHUP);
        let is_attached = |process: &Process| getsid(Some(Pid::from_raw(process.pid))) == Ok(leader);
        let others = self.find(leader).into_iter().filter(|process| process.pid != leader.as_raw());
        signal(others.filter(is_attached), libc::SIGHUP);
        // The peer that the client used may learn of a revocation first, so the report can follow the disconnect.
        if self.wait(leader, pidfd, DISCONNECT_TIMEOUT, is_revoked) {
            signal(self.find(leader).into_iter().filter(|process| !is_attached(process)), libc::SIGHUP);
            self.wait(leader, pidfd, REVOKED_TIMEOUT, || false);
            self.wait(leader, pidfd, KILLING_MAX, || {
                signal(self.find(leader), libc::SIGKILL);
                false
            });
        }
        let _ = pidfd.signal(libc::SIGKILL);
    }

    /// Waits until no process is left, `timeout` has passed, or `stops` holds. Returns whether `stops` held.
    fn wait(&self, leader: Pid, pidfd: &Pidfd, timeout: Duration, stops: impl Fn() -> bool) -> bool {
        let deadline = Instant::now() + timeout;
        // A scan can miss a child whose parent is exiting, so two in a row must find none.
        while Instant::now() < deadline && !(pidfd.wait(0) && (0..2).all(|_| self.find(leader).is_empty())) {
            if stops() {
                return true;
            }
            sleep(SCAN_INTERVAL);
        }
        false
    }

    fn find(&self, leader: Pid) -> Vec<Process> {
        let is_own = |process: &Process| {
            getsid(Some(Pid::from_raw(process.pid))) == Ok(leader)
                || self.mark.is_some() && fs::read_link(format!("/proc/{}/ns/time", process.pid)).ok() == self.mark
        };
        let all = Hierarchies::find().map(|hierarchies| hierarchies.processes(&self.cgroup)).unwrap_or_default();
        // Identify each process before testing it, because its PID could be reused.
        all.into_iter().filter_map(Process::of).filter(is_own).collect()
    }
}

fn signal(processes: impl IntoIterator<Item = Process>, number: i32) {
    for pidfd in processes.into_iter().filter_map(Process::open) {
        let _ = pidfd.signal(number);
    }
}

/// Whether the daemon has reported the end of the client's credential. It writes one byte to descriptor 1 for that.
fn is_revoked() -> bool {
    let notices = io::stdout();
    let is_readable = poll(&mut [PollFd::new(notices.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1);
    is_readable && nix::unistd::read(&notices, &mut [0]) == Ok(1)
}

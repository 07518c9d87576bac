//! Keeps track of all processes of a health check, and kills them when the check times out.
//!
//! The check runs below a *reaper*: a process in the container that adopts the check's orphans. Every process of the
//! check thus remains its descendant, even after `setsid` or a double fork. The reaper also collects the killed
//! processes, which the task's first process might leave as zombies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::unistd::{ForkResult, fork, setsid};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::{Pidfd, Process, parent};

use crate::oci::init;

/// The time limit for killing a check. Only a process that is blocked in the kernel outlasts it.
const KILLING_MAX: Duration = Duration::from_secs(10);
/// How many milliseconds to wait for a process before looking for others.
const WAIT_MS: u16 = 100;
/// An upper bound for the descriptors that a session has open.
const DESCRIPTORS_MAX: i32 = 64;

/// Forks. The parent becomes the reaper; the child returns and executes the check. The caller must be a subreaper.
///
/// If the task has no process to spare, the check runs without a separate reaper.
pub fn fork_reaper() {
    let all = SigSet::all();
    let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&all), None);
    // SAFETY: the process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { child }) => {
            for fd in 3..DESCRIPTORS_MAX {
                // SAFETY: the reaper uses no descriptor and never returns to their owners.
                unsafe { libc::close(fd) };
            }
            init::stay(c"rialto-check", child.as_raw(), &all)
        }
        Ok(ForkResult::Child) => {
            let _ = setsid();
            let _ = set_pdeathsig(Signal::SIGKILL);
        }
        Err(_) => {}
    }
    let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None);
}

/// A running check.
pub struct Check {
    /// The reaper's PID. The reaper is a child of this process, so the PID cannot be reused.
    pub reaper: i32,
    /// The task's cgroup.
    pub cgroup: String,
}

impl Check {
    /// Kills all processes of the check. `pidfd` refers to the reaper.
    pub fn kill(&self, pidfd: &Pidfd) {
        let deadline = Instant::now() + KILLING_MAX;
        while let Ok(hierarchies) = Hierarchies::find() {
            // The reaper exits with the check's first process, so it must pause until the others are dead too.
            let _ = pidfd.signal(libc::SIGSTOP);
            // A scan can miss a process whose parent is exiting, so two in a row must find none.
            let mut empty_scans = 0;
            while empty_scans < 2 && Instant::now() < deadline {
                empty_scans = if self.kill_descendants(&hierarchies) { 0 } else { empty_scans + 1 };
            }
            if Instant::now() >= deadline {
                break;
            }
            let _ = pidfd.signal(libc::SIGCONT);
            if pidfd.wait(WAIT_MS) {
                return;
            }
        }
        let _ = pidfd.signal(libc::SIGKILL);
    }

    /// Kills the reaper's current descendants. Returns whether there were any.
    fn kill_descendants(&self, hierarchies: &Hierarchies) -> bool {
        let mut known = BTreeMap::from([(self.reaper, true)]);
        let candidates = hierarchies.processes(&self.cgroup).into_iter().filter(|pid| *pid != self.reaper);
        // Identify each process before reading its ancestry, because its PID could be reused.
        let candidates = candidates.filter_map(Process::of);
        let found: Vec<Process> = candidates.filter(|process| descends(process.pid, &mut known)).collect();
        for pidfd in found.iter().filter_map(|process| process.open()) {
            let _ = pidfd.signal(libc::SIGKILL);
        }
        // Stop waiting at the first process that is slow to exit. The next scan finds it again.
        let _ = found.iter().filter_map(|process| process.open()).all(|pidfd| pidfd.wait(WAIT_MS));
        !found.is_empty()
    }
}

/// Returns whether a process descends from one that is marked `true` in `known`, and records the result there.
fn descends(pid: i32, known: &mut BTreeMap<i32, bool>) -> bool {
    let (mut path, mut next) = (Vec::new(), Some(pid));
    while let Some(pid) = next.filter(|pid| !known.contains_key(pid)) {
        known.insert(pid, false);
        path.push(pid);
        next = parent(pid);
    }
    let result = next.is_some_and(|ancestor| known[&ancestor]);
    known.extend(path.into_iter().map(|pid| (pid, result)));
    result
}

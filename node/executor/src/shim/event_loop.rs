//! The shim's event loop. One `poll` waits for the task's exit, its output, clients, the lease timer and the end of a
//! grace period or a pause.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::Pid;
use rialto_node_base::sys::process::{Pidfd, mask, reap};

use super::attach::AttachedClients;
use super::control_server::{Action, ControlServer};
use super::lease::{Due, LeaseTimer};
use super::output::Outputs;

/// The most reads of one stream per iteration, which is one megabyte.
const READS_MAX: usize = 16;
/// How often to look for an exit that frozen cgroups hold up. The kernel has no event for it.
const EXIT_CHECK: Duration = Duration::from_secs(2);

/// The event loop of a running task.
pub struct EventLoop<'a> {
    pub init: Pid,
    pub pidfd: &'a Pidfd,
    /// Whether `init` is the minimal init, with the task's program as its child.
    pub has_init: bool,
    /// The signal that requests a graceful stop.
    pub stop_signal: i32,
    /// Thaws the v1 cgroups that the task has frozen itself, if it can do that. Its exit waits for their processes.
    pub thaw: Option<&'a dyn Fn()>,
    pub outputs: Outputs,
    pub control: &'a mut ControlServer,
    pub attached: AttachedClients,
    /// The timer of a task that runs under a lease.
    pub lease: Option<LeaseTimer>,
}

impl EventLoop<'_> {
    /// Runs until the task exits. Returns the exit code (128 + n for signal n) and whether lease expiry ended the task.
    pub fn run(mut self) -> (i32, bool) {
        let (mut expired, mut stopped) = (false, false);
        let mut kill_at: Option<Instant> = None;
        loop {
            let check_at = self.thaw.map(|_| Instant::now() + EXIT_CHECK);
            let (ended, output) =
                self.wait([kill_at, check_at, self.control.pause.deadline()].into_iter().flatten().min());
            if let Some(thaw) = self.thaw.filter(|_| !output && is_exiting(self.init)) {
                thaw();
            }
            if output || ended {
                // All writers die with the first process, so the remaining output is finite.
                let attached = &mut self.attached;
                self.outputs
                    .copy(if ended { usize::MAX } else { READS_MAX }, |stream, bytes| attached.show(stream, bytes));
                self.control.notify_output(self.outputs.end());
            }
            self.control.over = ended;
            for action in self.control.serve(Some(self.outputs.end())) {
                match action {
                    Action::Kill { signal } => self.signal(signal),
                    Action::Renew { until_ms } => {
                        if let Some(lease) = &mut self.lease {
                            lease.renew(until_ms);
                        }
                    }
                    Action::Stop { grace_ms } => {
                        stopped = true;
                        let deadline = self.stop(grace_ms);
                        kill_at = Some(kill_at.map_or(deadline, |earlier| earlier.min(deadline)));
                    }
                }
            }
            self.control.leaving().into_iter().for_each(|stream| self.attached.admit(stream));
            self.attached.serve().into_iter().for_each(|signal| self.signal(signal));
            // Check this last, so that every client connected by now learns that the task ran, however briefly.
            if ended {
                let code = reap(self.init);
                self.attached.send_exit(code);
                return (code, expired);
            }
            let due = self.lease.as_mut().map_or(Due::Nothing, LeaseTimer::due);
            // With cgroup v1, not even SIGKILL ends a frozen process.
            if due != Due::Nothing || kill_at.is_some_and(|deadline| deadline <= Instant::now()) {
                self.control.pause.end();
                self.thaw.inspect(|thaw| thaw());
            }
            match due {
                Due::Nothing => {}
                Due::Stop => {
                    // Ignore the returned deadline: the lease timer decides when to kill the task.
                    let _ = self.stop(0);
                    expired = !stopped;
                }
                Due::Kill => {
                    let _ = self.pidfd.signal(libc::SIGKILL);
                    expired |= !stopped;
                }
            }
            if kill_at.is_some_and(|deadline| deadline <= Instant::now()) {
                let _ = self.pidfd.signal(libc::SIGKILL);
                kill_at = None;
            }
        }
    }

    /// Waits for any event. Returns whether the task has exited and whether output may be available.
    fn wait(&self, until: Option<Instant>) -> (bool, bool) {
        let watched = std::iter::once(self.pidfd.0.as_fd()).chain(self.outputs.fds()).chain(self.control.fds());
        let watched: Vec<BorrowedFd> = watched.chain(self.lease.as_ref().map(LeaseTimer::fd)).collect();
        let mut fds: Vec<PollFd> = watched.into_iter().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        fds.extend(self.attached.fds().map(|(fd, reads, writes)| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, reads);
            flags.set(PollFlags::POLLOUT, writes);
            PollFd::new(fd, flags)
        }));
        let timeout = until.map_or(PollTimeout::NONE, |deadline| {
            let left = deadline.saturating_duration_since(Instant::now()).as_millis();
            // Round up: waking early would only cause another wait.
            PollTimeout::try_from(left.saturating_add(1).min(60_000) as i32).unwrap_or(PollTimeout::MAX)
        });
        let outputs = self.outputs.fds().count();
        let ready = |fd: &PollFd| fd.any().unwrap_or(true);
        match poll(&mut fds, timeout) {
            Ok(_) => (ready(&fds[0]), fds[1..=outputs].iter().any(ready)),
            Err(_) => (false, true),
        }
    }

    /// Sends the stop signal and returns the time at which to send SIGKILL.
    fn stop(&self, grace_ms: u64) -> Instant {
        let now = Instant::now();
        if self.program().is_none() && drops(self.init, self.stop_signal) {
            return now;
        }
        self.signal(self.stop_signal);
        now.checked_add(Duration::from_millis(grace_ms)).unwrap_or(now)
    }

    /// Signals the task's program.
    fn signal(&self, signal: i32) {
        let _ = self.program().as_ref().unwrap_or(self.pidfd).signal(signal);
    }

    /// Returns the task's program if it is not the first process.
    ///
    /// The minimal init forwards signals, but with the task's own capabilities. Those may not suffice to signal a
    /// program that has changed its user.
    fn program(&self) -> Option<Pidfd> {
        if !self.has_init {
            return None;
        }
        let children = format!("/proc/{0}/task/{0}/children", self.init);
        // Adopted orphans are listed after it.
        let first = || std::fs::read_to_string(&children).ok()?.split(' ').next()?.parse::<i32>().ok();
        let pid = first()?;
        // Open the pidfd first and verify afterwards, because the PID could be reused.
        Pidfd::of(pid).ok().filter(|_| first() == Some(pid))
    }
}

/// A process leaves its namespaces before it waits for the others of its PID namespace.
fn is_exiting(init: Pid) -> bool {
    std::fs::read_link(format!("/proc/{init}/ns/mnt")).is_err()
}

/// Returns whether the kernel would discard a signal. It does so if the first process of a PID namespace neither
/// handles nor blocks it. A grace period is then pointless.
fn drops(init: Pid, signal: i32) -> bool {
    let is_unhandled = || {
        let Ok(status) = std::fs::read_to_string(format!("/proc/{init}/status")) else { return false };
        let holds = |name: &str| mask(&status, name).unwrap_or(u64::MAX) & (1 << (signal - 1)) != 0;
        !holds("SigCgt") && !holds("SigBlk") && !holds("SigIgn")
    };
    // Check twice: the process may have been in `sigtimedwait` at first and have left it before its threads were
    // inspected.
    is_unhandled() && !waits_for_signals(init) && is_unhandled()
}

/// Returns whether a thread is in `sigtimedwait`. During that call the signals appear unblocked but are still
/// delivered. A thread that cannot be inspected counts as waiting.
fn waits_for_signals(init: Pid) -> bool {
    const THREADS_MAX: usize = 4096;
    let call = libc::SYS_rt_sigtimedwait.to_string();
    let threads = std::fs::read_dir(format!("/proc/{init}/task")).into_iter().flatten().flatten().take(THREADS_MAX);
    threads.into_iter().any(|thread| match std::fs::read_to_string(thread.path().join("syscall")) {
        Ok(call_now) => call_now.split(' ').next() == Some(&call),
        Err(_) => true,
    })
}

//! Identifies processes safely despite PID reuse, and reads the system clocks.

use std::fs;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use serde::{Deserialize, Serialize};

/// The `oom_score_adj` of task processes. Under memory pressure they are killed before the host's own services.
pub const OOM_SCORE: &str = "200";
/// How many milliseconds to wait for a killed process. Only one that is blocked in the kernel takes longer.
const KILLED_MS_MAX: u16 = 10_000;

/// Identifies one process within one boot of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    /// The start time, in clock ticks since boot.
    pub start_time: u64,
}

impl Process {
    /// Returns the process that has `pid` now, or `None` if there is none or it is a zombie.
    pub fn of(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The name in parentheses may hold anything, even parentheses: fields are counted after it.
        let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace();
        let state = fields.next()?;
        let start_time = fields.nth(18)?.parse().ok()?;
        (!matches!(state, "Z" | "X")).then_some(Self { pid, start_time })
    }

    /// Opens a pidfd for exactly this process. Returns `None` if it has exited.
    pub fn open(self) -> Option<Pidfd> {
        let pidfd = Pidfd::of(self.pid).ok()?;
        // Open the pidfd first and verify afterwards, because the PID could be reused.
        (Process::of(self.pid) == Some(self)).then_some(pidfd)
    }
}

/// A process descriptor. It becomes readable when the process exits.
pub struct Pidfd(pub OwnedFd);

impl Pidfd {
    /// Opens whatever process has `pid`.
    pub fn of(pid: i32) -> io::Result<Self> {
        // SAFETY: the call takes no pointers and returns a new descriptor.
        let fd = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
        // SAFETY: the descriptor was just created and has no other owner.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Sends a signal. It is not an error if the process has already exited.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        use std::os::fd::AsRawFd;
        let info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: a null siginfo asks the kernel to fill it in as kill(2) would.
        let sent = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.0.as_raw_fd(), signal, info, 0) };
        match Errno::result(sent) {
            Ok(_) | Err(Errno::ESRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Kills the process and waits a limited time for it to exit.
    pub fn kill(&self) {
        if self.signal(libc::SIGKILL).is_ok() {
            self.wait(KILLED_MS_MAX);
        }
    }

    /// Frees the private memory of a process that has been killed, without waiting for it to run. Before Linux 5.15 it
    /// does nothing.
    pub fn release_memory(&self) {
        use std::os::fd::AsRawFd;
        // SAFETY: the call takes only integers. After a failure, the process frees its memory when it exits.
        unsafe { libc::syscall(libc::SYS_process_mrelease, self.0.as_raw_fd(), 0) };
    }

    /// Waits at most `ms_max` milliseconds for the process to exit. Returns whether it has.
    pub fn wait(&self, ms_max: u16) -> bool {
        use nix::poll::{PollFd, PollFlags, poll};
        use std::os::fd::AsFd;
        let mut fds = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        let began = Instant::now();
        loop {
            let waited_ms = u16::try_from(began.elapsed().as_millis()).unwrap_or(u16::MAX);
            match poll(&mut fds, ms_max.saturating_sub(waited_ms)) {
                // A signal handler has run, for example for the exit of another child. `SA_RESTART` does not cover `poll`.
                Err(Errno::EINTR) => {}
                result => return result == Ok(1),
            }
        }
    }
}

/// Returns the PID of a process's parent.
pub fn parent(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// Parses a bit mask, such as `CapEff` or `SigCgt`, from the text of `/proc/PID/status`.
pub fn mask(status: &str, name: &str) -> Option<u64> {
    let digits = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    u64::from_str_radix(digits.trim(), 16).ok()
}

/// Returns the ID of the current boot. If it has changed, all earlier processes are gone.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns the milliseconds since boot, including time in suspend.
pub fn boot_ms() -> u64 {
    use nix::time::{ClockId, clock_gettime};
    let at = clock_gettime(ClockId::CLOCK_BOOTTIME).map_or_else(|_| Duration::ZERO, Duration::from);
    at.as_millis() as u64
}

/// Returns the wall-clock time in milliseconds since 1970.
pub fn wall_ms() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use std::os::unix::thread::JoinHandleExt;

    use nix::sys::signal::{SigHandler, Signal, signal};

    use super::*;

    #[test]
    fn masks_are_read_by_their_whole_names() {
        let status = "Name:\tx\nSigQ:\t0/7\nCapEff:\t000001ffffffffff\nCapBnd:\tno\n";
        for (name, expected) in [("CapEff", Some((1 << 41) - 1)), ("Cap", None), ("CapBnd", None), ("SigCgt", None)] {
            assert_eq!(mask(status, name), expected, "{name}");
        }
    }

    #[test]
    fn signals_neither_shorten_nor_extend_a_wait() {
        extern "C" fn ignore(_: i32) {}
        // SAFETY: the handler does nothing.
        unsafe { signal(Signal::SIGURG, SigHandler::Handler(ignore)) }.unwrap();
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pidfd = Pidfd::of(child.id() as i32).unwrap();
        let waiter = std::thread::spawn(move || {
            let began = Instant::now();
            (pidfd.wait(200), began.elapsed())
        });
        while !waiter.is_finished() {
            // SAFETY: the thread has not been joined, so its ID is valid.
            unsafe { libc::pthread_kill(waiter.as_pthread_t(), libc::SIGURG) };
            std::thread::sleep(Duration::from_millis(5));
        }
        child.kill().and_then(|()| child.wait()).unwrap();
        let (has_exited, waited) = waiter.join().unwrap();
        assert!(!has_exited && waited >= Duration::from_millis(200), "{has_exited} after {waited:?}");
    }

    #[test]
    fn a_process_is_found_again_and_a_dead_one_is_not() {
        let me = Process::of(std::process::id() as i32).unwrap();
        assert!(me.open().is_some());
        assert!(Process { start_time: me.start_time + 1, ..me }.open().is_none());
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let pid = child.id() as i32;
        assert!(Pidfd::of(pid).unwrap().wait(5_000));
        assert_eq!(Process::of(pid), None, "a zombie does not count");
        child.wait().unwrap();
    }
}

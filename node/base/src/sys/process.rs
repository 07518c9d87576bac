//! Identifies processes safely despite PID reuse, and reads the system clocks.

use std::fs;
use std::io;
use std::time::Duration;

use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
pub use rialto_node_process::pidfd::Pidfd;
use serde::{Deserialize, Serialize};

/// The `oom_score_adj` of a task without a known reservation. Tasks are killed before the host's own services.
pub const OOM_SCORE: &str = "200";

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

/// Returns the PID of a process's parent.
pub fn parent(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// Waits for a child that has not been reaped, and returns its exit code as a shell would.
pub fn reap(child: Pid) -> i32 {
    loop {
        match waitpid(child, None) {
            Ok(WaitStatus::Exited(_, code)) => return code,
            Ok(WaitStatus::Signaled(_, signal, _)) => return 128 + signal as i32,
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            // Unreachable: only this process can reap its child, and it has not.
            Err(_) => return 255,
        }
    }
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
    use super::*;

    #[test]
    fn masks_are_read_by_their_whole_names() {
        let status = "Name:\tx\nSigQ:\t0/7\nCapEff:\t000001ffffffffff\nCapBnd:\tno\n";
        for (name, expected) in [("CapEff", Some((1 << 41) - 1)), ("Cap", None), ("CapBnd", None), ("SigCgt", None)] {
            assert_eq!(mask(status, name), expected, "{name}");
        }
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

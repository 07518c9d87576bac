//! Enforces a task's lease in the shim, independently of the daemon.
//!
//! The timer uses the boot-time clock, which keeps counting during suspend. The task's directory also holds the latest
//! deadline.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use rialto_data::model::lease::{kill_at, term_at};
use rialto_node_base::sys::process::boot_ms;
use rialto_node_task::dir::Lease;

/// The action that the lease requires now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Nothing,
    Stop,
    Kill,
}

/// The timer for a task's lease.
pub struct LeaseTimer {
    timer: TimerFd,
    lease: Lease,
    /// The stop signal was sent. A renewal does not undo that.
    stops: bool,
}

impl LeaseTimer {
    pub fn of(lease: Lease) -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        let lease_timer = Self { timer, lease, stops: false };
        lease_timer.arm()?;
        Ok(lease_timer)
    }

    /// Returns a descriptor that becomes readable when an action is due.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }

    /// Returns whether too little of the lease remains to start a task.
    pub fn is_over(lease: &Lease) -> bool {
        term_at(lease.until_ms, lease.grace_ms) <= boot_ms()
    }

    /// Sets a new deadline, which may be earlier or later than the current one.
    pub fn renew(&mut self, until_ms: u64) {
        self.lease.until_ms = until_ms;
        // If rearming fails, the timer fires at its old time and `due` checks again.
        let _ = self.arm();
    }

    /// Returns the action that is due. `Stop` is returned only once.
    pub fn due(&mut self) -> Due {
        let now = boot_ms();
        let Lease { until_ms, grace_ms, .. } = self.lease;
        let due = match () {
            () if kill_at(until_ms) <= now => Due::Kill,
            () if term_at(until_ms, grace_ms) <= now && !self.stops => Due::Stop,
            () => return Due::Nothing,
        };
        self.stops = true;
        let _ = self.arm();
        due
    }

    fn arm(&self) -> io::Result<()> {
        let Lease { until_ms, grace_ms, .. } = self.lease;
        let at_ms = if self.stops { kill_at(until_ms) } else { term_at(until_ms, grace_ms) };
        // Repeat SIGKILL shortly if the task does not die at once.
        let at_ms = if self.stops { at_ms.max(boot_ms() + 50) } else { at_ms };
        let at = TimeSpec::from(Duration::from_millis(at_ms.max(1)));
        Ok(self.timer.set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, poll};
    use rialto_data::model::lease::KILL_MS;

    fn waits(lease_timer: &LeaseTimer, ms: u16) -> bool {
        let mut fds = [PollFd::new(lease_timer.fd(), PollFlags::POLLIN)];
        poll(&mut fds, ms).unwrap() == 1
    }

    #[test]
    fn an_expiring_lease_stops_then_kills_and_a_renewal_delays_it() {
        let lease = |after_ms| Lease { until_ms: boot_ms() + KILL_MS + after_ms, grace_ms: 100 };
        assert!(!LeaseTimer::is_over(&lease(10_000)) && LeaseTimer::is_over(&lease(50)));
        let mut lease_timer = LeaseTimer::of(lease(150)).unwrap();
        assert_eq!(lease_timer.due(), Due::Nothing);
        lease_timer.renew(boot_ms() + KILL_MS + 400);
        assert!(!waits(&lease_timer, 200), "it was renewed");
        assert!(waits(&lease_timer, 1_000));
        assert_eq!((lease_timer.due(), lease_timer.due()), (Due::Stop, Due::Nothing));
        assert!(waits(&lease_timer, 1_000));
        assert_eq!(lease_timer.due(), Due::Kill);
        // A lease that has already expired.
        let mut over = LeaseTimer::of(Lease { until_ms: 1, grace_ms: 100 }).unwrap();
        assert!(waits(&over, 1_000) && over.due() == Due::Kill);
    }
}

//! When a file system grows that cannot grow while it is mounted, and how long starting tasks wait for that.
//!
//! The new mount would kill the volume's tasks, so it needs a moment without users. A restart has such a moment only if
//! its first new task waits: for the order with the new size, for the other old tasks, and for a snapshot or a backup.
//! A volume without a stated size has no such restart, so its tasks are killed once it is nearly full.

use std::time::{Duration, Instant};

/// How long starting tasks wait for a growth. It exceeds the default time that a task has to stop.
const HOLD_TIME: Duration = Duration::from_secs(15);
/// The least time from one such wait to the next, so that a rollout of many replicas does not wait for each.
const HOLD_PERIOD: Duration = Duration::from_secs(45);
/// A growth that no restart has followed for this long is reported.
const REPORT_AFTER: Duration = Duration::from_secs(30);

/// The growth of one mount.
#[derive(Default)]
pub(super) struct Growth {
    /// The size to which only a new mount can grow the file system, and since when.
    pending: Option<(u64, Instant)>,
    held_since: Option<Instant>,
    /// Whether a task has started without the pending size.
    is_missed: bool,
}

impl Growth {
    pub fn pending_size(&self) -> Option<u64> {
        self.pending.map(|(size, _)| size)
    }

    /// Leaves the growth to the next mount. The restart for a further size gets a wait of its own.
    pub fn postpone(&mut self, size: u64, now: Instant) {
        let since = self.pending.map_or(now, |(_, since)| since);
        self.pending = Some((size, since));
        self.held_since = None;
    }

    /// Whether a task that would start without the new size must try again later.
    pub fn holds_task(&mut self, now: Instant) -> bool {
        self.held_since.take_if(|since| now - *since >= HOLD_PERIOD);
        let is_held = now - *self.held_since.get_or_insert(now) < HOLD_TIME;
        self.is_missed |= !is_held;
        is_held
    }

    /// Whether the user must stop the volume's tasks. The usual restart after a deploy causes no warning.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.pending.is_some_and(|(_, since)| self.is_missed || now - since >= REPORT_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_wait_for_a_limited_time_and_a_missed_growth_is_reported() {
        let mut growth = Growth::default();
        let start = Instant::now();
        growth.postpone(200, start);
        assert!(growth.holds_task(start) && growth.holds_task(start + HOLD_TIME / 2));
        assert!(!growth.is_overdue(start + HOLD_TIME / 2));

        assert!(!growth.holds_task(start + HOLD_TIME));
        assert!(growth.is_overdue(start + HOLD_TIME));
        assert!(!growth.holds_task(start + HOLD_TIME * 2), "the next replica of the rollout");
        assert!(growth.holds_task(start + HOLD_PERIOD), "a later restart");

        let next_deploy = start + HOLD_PERIOD + HOLD_TIME;
        growth.postpone(300, next_deploy);
        assert!(growth.holds_task(next_deploy));
        assert_eq!(growth.pending_size(), Some(300));
    }

    #[test]
    fn a_growth_without_a_restart_is_reported() {
        let mut growth = Growth::default();
        let start = Instant::now();
        assert!(!growth.is_overdue(start + REPORT_AFTER));
        growth.postpone(200, start);
        assert!(!growth.is_overdue(start) && growth.is_overdue(start + REPORT_AFTER));
    }
}

//! Notifies watchers of changes, throttled so that they cannot overload the brain.
//!
//! Each notification makes watchers read again on the brain's thread. The next notification therefore waits until those
//! reads amount to at most a tenth of the elapsed time, apart from a short burst. Cheap reads are never slowed, and
//! expensive ones cannot starve the brain. Ordinary reads do not count, because a stream of them would postpone
//! notifications forever.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::updates::{Scope, Updates};

/// Watchers' reads take at most 1/`SHARE` of the brain's time.
const SHARE: u32 = 10;
/// How much unused time is saved up. It lets the changes of one short task reach a waiting client without delay.
const BURST: Duration = Duration::from_millis(30);

pub struct Changes {
    updates: watch::Sender<Updates>,
    /// The changes that have not been published yet.
    pending: Option<Scope>,
    /// The time by which the reads before the last notification are within their share.
    paid_at: Instant,
    /// The time spent on watchers' reads since the last notification.
    read_time: Duration,
}

impl Changes {
    pub fn new(updates: watch::Sender<Updates>) -> Self {
        Self { updates, pending: None, paid_at: Instant::now(), read_time: Duration::ZERO }
    }

    /// Records a change.
    pub fn note(&mut self, scope: Scope) {
        match (&mut self.pending, scope) {
            (Some(Scope::Apps(pending)), Scope::Apps(more)) => pending.extend(more),
            (Some(Scope::Everything), _) => {}
            (pending, scope) => *pending = Some(scope),
        }
    }

    /// Records the duration of a watcher's read.
    pub fn record_read(&mut self, took: Duration) {
        self.read_time += took;
    }

    /// Returns when the next notification is due, or `None` if nothing has changed.
    pub fn due(&self) -> Option<Instant> {
        self.pending.as_ref().map(|_| self.paid_at + self.read_time * SHARE)
    }

    /// Notifies the watchers if a notification is due.
    pub fn publish(&mut self) {
        let now = Instant::now();
        if let Some(due) = self.due().filter(|due| *due <= now)
            && let Some(scope) = self.pending.take()
        {
            (self.paid_at, self.read_time) = (due.max(now.checked_sub(BURST).unwrap_or(now)), Duration::ZERO);
            self.updates.send_modify(|updates| updates.tell(scope));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_reads_delay_the_next_notification() {
        let (updates, seen) = watch::channel(Updates::default());
        let mut changes = Changes::new(updates);
        changes.publish();
        assert_eq!(seen.borrow().count(), 0, "nothing has changed");
        changes.note(Scope::Everything);
        changes.publish();
        assert_eq!(seen.borrow().count(), 1);
        changes.note(Scope::Everything);
        changes.record_read(Duration::from_secs(60));
        changes.publish();
        assert_eq!(seen.borrow().count(), 1);
        assert!(changes.due().unwrap() > Instant::now() + Duration::from_secs(500));
    }

    #[test]
    fn idle_time_pays_for_a_short_burst_of_reads() {
        let (updates, seen) = watch::channel(Updates::default());
        let mut changes = Changes::new(updates);
        std::thread::sleep(2 * BURST);
        for _ in 0..4 {
            changes.note(Scope::Everything);
            changes.publish();
            changes.record_read(BURST / SHARE / 3);
        }
        assert_eq!(seen.borrow().count(), 4);
        let (began, reads) = (Instant::now(), Duration::from_secs(1));
        changes.record_read(reads);
        changes.note(Scope::Everything);
        assert!(changes.due().unwrap() > began + reads * SHARE / 2);
    }
}

//! Notifies watchers of changes, throttled so that they cannot overload the brain.
//!
//! Each notification makes watchers read again on the brain's thread. The next notification therefore waits until those
//! reads amount to at most a tenth of the elapsed time. Cheap reads are never slowed, and expensive ones cannot starve
//! the brain. Ordinary reads do not count, because a stream of them would postpone notifications forever.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::updates::{Scope, Updates};

/// Watchers' reads take at most 1/`SHARE` of the brain's time.
const SHARE: u32 = 10;

pub struct Changes {
    updates: watch::Sender<Updates>,
    /// The changes that have not been published yet.
    pending: Option<Scope>,
    published_at: Instant,
    /// The time spent on watchers' reads since the last notification.
    read_time: Duration,
}

impl Changes {
    pub fn new(updates: watch::Sender<Updates>) -> Self {
        Self { updates, pending: None, published_at: Instant::now(), read_time: Duration::ZERO }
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
        self.pending.as_ref().map(|_| self.published_at + self.read_time * SHARE)
    }

    /// Notifies the watchers if a notification is due.
    pub fn publish(&mut self) {
        let now = Instant::now();
        if self.due().is_some_and(|due| due <= now)
            && let Some(scope) = self.pending.take()
        {
            (self.published_at, self.read_time) = (now, Duration::ZERO);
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
}

//! Retention: keeps the ledger bounded.
//!
//! - `event_log`: writes each app's events to a ring of records and expires old ones.
//! - `evictions`: removes finished single runs in batches.
//! - `gc`: garbage-collects the records of removed apps.

mod event_log;
mod evictions;
mod gc;

use self::event_log::EventLog;
use self::evictions::OwnEvictions;
use self::gc::Collector;
pub use gc::FORGET_AFTER_MS;

/// State of the event log, of evictions and of garbage collection.
#[derive(Debug, Default)]
pub(super) struct Retention {
    event_log: EventLog,
    evictions: OwnEvictions,
    gc: Collector,
}

impl Retention {
    /// The monotonic time of the next garbage collection, in ms.
    pub(super) fn deadline(&self) -> Option<u64> {
        self.gc.deadline()
    }
}

//! Retention: keeps the ledger bounded.
//!
//! - `evictions`: removes finished single runs in batches.
//! - `gc`: garbage-collects the records of removed apps.

mod evictions;
mod gc;

use self::evictions::OwnEvictions;
use self::gc::Collector;
pub use gc::FORGET_AFTER_MS;
pub(super) use gc::delete_stewardship;

/// State of evictions and of garbage collection.
#[derive(Debug, Default)]
pub(super) struct Retention {
    evictions: OwnEvictions,
    gc: Collector,
}

impl Retention {
    /// The monotonic time of the next garbage collection, in ms.
    pub(super) fn deadline(&self) -> Option<u64> {
        self.gc.deadline()
    }
}

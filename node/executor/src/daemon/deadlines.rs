//! Passes lease deadlines from the lease renewer to the jobs that supervise tasks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use rialto_data::base::ids::ClaimId;
use tokio::sync::watch;

/// The deadline of each leased task, in milliseconds of the boot-time clock. It has at most one entry per claim on this
/// machine.
#[derive(Clone, Default)]
pub struct Deadlines(Arc<Mutex<BTreeMap<ClaimId, watch::Sender<Option<u64>>>>>);

impl Deadlines {
    /// Allows a task to run until `until_ms`.
    pub fn set(&self, claim: ClaimId, until_ms: u64) {
        self.with(claim, |sender| {
            sender.send_replace(Some(until_ms));
        });
    }

    /// Removes the deadline of a task that has ended.
    pub fn forget(&self, claim: &ClaimId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(claim);
    }

    /// Subscribes to a task's deadline. The value is `None` until a deadline is set.
    pub fn of(&self, claim: ClaimId) -> watch::Receiver<Option<u64>> {
        self.with(claim, |sender| sender.subscribe())
    }

    fn with<T>(&self, claim: ClaimId, act: impl FnOnce(&watch::Sender<Option<u64>>) -> T) -> T {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        act(all.entry(claim).or_default())
    }
}

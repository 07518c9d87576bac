//! The agent: this machine's side of scheduling. It bids for tasks, claims them and follows them to their end.
//!
//! - `claims`: bids, and turns awards into durable claims.
//! - `offers`: offers freed capacity to pending services in priority order.
//! - `tasks`: applies the executor's reports, recovers tasks after a restart and drops finished claims.
//! - `stop`: stops tasks, after a drain period where one is configured.
//! - `isolation`: stops the tasks that must not run on an isolated machine.
//! - `leases`: acquires leases from the lock group for the tasks that need one.

mod claims;
mod isolation;
mod leases;
mod offers;
mod stop;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{AppId, ClaimId};
use crate::market::bidder::Bidder;

/// The name of the image that is the machine itself.
pub(super) const HOST_IMAGE: &str = "host";

/// A claim of a gang waits so long for the word to start, ms.
const GANG_HOLD_MS: u64 = 30_000;

/// What the brain knows of its own machine beside the account.
#[derive(Debug, Default)]
pub(super) struct Agent {
    /// This machine's capacity, reservations and claims.
    bidder: Bidder,
    /// Images that are here.
    images: BTreeSet<String>,
    /// What is started here would fail, for want of room on the disk.
    disk_full: bool,
    null: bool,
    /// The executor has found everything that earlier lives left.
    found: bool,
    tidy_ms: u64,
    /// Containers for which no claim stands, being stopped: they take room that nobody accounts for.
    strays: BTreeSet<ClaimId>,
    /// Why this machine takes nothing, from its description.
    no_executor: Option<String>,
    /// Claims to be stopped to which nobody is sent any more, and when they are: monotonic, ms.
    draining: BTreeMap<ClaimId, u64>,
    /// Claims for which something was asked of the lock group, and not given up.
    leases: BTreeSet<ClaimId>,
    /// When the first task has run for as long as it may: monotonic, ms.
    overdue_ms: Option<u64>,
    /// Room has become free that may be what others wait for.
    room_freed: bool,
    /// Since when no other member is heard of: monotonic, ms.
    isolated_since_ms: Option<u64>,
    /// What was offered lately to stewards, and until when it is not offered again: monotonic, ms.
    offered: BTreeMap<(AppId, String), u64>,
}

impl Agent {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.draining.values().copied().chain([self.tidy_ms]).chain(self.overdue_ms).chain(self.bidder.deadline()).min()
    }

    pub(super) fn bidder(&self) -> &Bidder {
        &self.bidder
    }
}

#[cfg(test)]
impl Agent {
    pub(super) fn set_capacity(&mut self, capacity: crate::model::Resources) {
        self.bidder.capacity = capacity;
    }
}

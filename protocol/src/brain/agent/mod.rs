//! The agent: this machine's side of scheduling. It bids for tasks, claims them and follows them to their end.
//!
//! - `claims`: bids, and turns awards into durable claims.
//! - `policy`: applies the policies of namespaces to placement.
//! - `replicas`: gives each task its own volumes, variables and names, and each volume one writer per slot.
//! - `start_rate`: limits the rate at which tasks are accepted.
//! - `offers`: offers freed capacity to pending services in priority order.
//! - `turns`: divides free capacity among namespaces.
//! - `quota`: enforces limits and verifies plans to preempt other namespaces.
//! - `prepare`: gets ready for a replacement before the steward stops the old task.
//! - `tasks`: applies the executor's reports, and recovers tasks after a restart.
//! - `finished`: keeps finished claims, and drops them in time.
//! - `bundles`: stores the claims of frameworks, many in one record.
//! - `frameworks`: carries out the commands of a framework's leader.
//! - `cpu`: reports the CPU use of autoscaled tasks.
//! - `stop`: stops tasks, after a drain period where one is configured.
//! - `budget`, `permits`: keep voluntary stops within the disruption budgets of their services.
//! - `shared_network`: places and stops the tasks that join the network namespace of another.
//! - `repair`: derives the specs of running tasks that were lost with a damaged ledger.
//! - `rights`: draws and returns the rights that tasks need under a hard limit.
//! - `global`: stops the tasks of global services last when the machine drains.
//! - `isolation`: stops the tasks that must not run on an isolated machine.
//! - `leases`: acquires leases from the lock group for the tasks that need one.

mod budget;
mod bundles;
mod claims;
mod cpu;
mod finished;
mod frameworks;
mod global;
mod isolation;
mod leases;
mod offers;
mod permits;
mod policy;
mod prepare;
mod quota;
mod repair;
mod replicas;
mod rights;
mod shared_network;
mod start_rate;
mod stop;
mod tasks;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::ids::{AppId, ClaimId};
use crate::market::bidder::Bidder;
use crate::model::Claim;
use crate::wire::StopReason;

/// The image name that stands for the host's own file system.
pub(super) const HOST_IMAGE: &str = "host";

/// How long a gang's claim waits for the command to start, in ms.
const GANG_HOLD_MS: u64 = 30_000;

/// The state of this machine's tasks and of its executor.
#[derive(Debug, Default)]
pub(super) struct Agent {
    /// This machine's capacity, reservations and claims.
    bidder: Bidder,
    /// The ended claims that have left the bidder.
    finished: BTreeMap<ClaimId, Arc<Claim>>,
    start_rate: start_rate::StartRate,
    bundles: bundles::Bundles,
    quotas: quota::Quotas,
    turns: turns::Turns,
    /// The replacements that stewards have asked this machine to prepare.
    preparations: prepare::LocalPreparations,
    rights: rights::Rights,
    permits: permits::PermitState,
    /// Images that are present on this machine.
    images: BTreeSet<String>,
    /// The disk is full, so new tasks would fail.
    disk_full: bool,
    null: bool,
    /// The executor has reported all tasks left by earlier runs of this peer.
    found: bool,
    cleanup_ms: u64,
    /// Containers without a claim that are being stopped. They use capacity that is not accounted for.
    strays: BTreeSet<ClaimId>,
    /// The reason why this machine cannot run tasks, from its description.
    no_executor: Option<String>,
    /// Stopping claims that receive no new traffic, each with the monotonic end of its drain period in ms.
    draining: BTreeMap<ClaimId, u64>,
    /// Global tasks that stop once the other tasks of this draining machine have ended.
    deferred: BTreeMap<ClaimId, StopReason>,
    /// The monotonic time until which stop commands from a cancelled drain may still arrive, in ms.
    stale_stops_until_ms: u64,
    /// Claims with a lease that was requested and not yet released.
    leases: BTreeSet<ClaimId>,
    /// The earliest run-time deadline of any task, as monotonic time in ms.
    overdue_ms: Option<u64>,
    /// Capacity was freed, and pending services may fit now.
    capacity_freed: bool,
    /// The monotonic time since which this machine has been isolated, in ms.
    isolated_since_ms: Option<u64>,
    /// Services that recently got an offer, each with the monotonic time before which it gets no other, in ms.
    offered: BTreeMap<(AppId, String), u64>,
}

impl Agent {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.draining
            .values()
            .copied()
            .chain([self.cleanup_ms])
            .chain(self.overdue_ms)
            .chain(self.quotas.deadline())
            .chain(self.bundles.deadline())
            .chain(self.turns.again_ms)
            .chain(self.preparations.deadline())
            .chain(self.rights.deadline())
            .chain(self.permits.deadline())
            .chain(self.bidder.deadline())
            .min()
    }

    /// Records that pending services may be entitled to this machine's free capacity now.
    pub(super) fn offer_capacity_again(&mut self) {
        self.capacity_freed = true;
    }

    /// Accounts for a change in the size of one of this machine's volumes.
    pub(super) fn resize_volume(&mut self, before: u64, after: u64) {
        self.bidder.resize_volume(before, after);
        self.capacity_freed |= after < before;
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_full
    }

    /// Takes over an ended claim that another daemon of this identity wrote, so that it is dropped in time.
    pub(super) fn restore_finished(&mut self, claim: Claim) {
        self.bidder.restore(claim, None);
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

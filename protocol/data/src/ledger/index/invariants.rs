//! Checks in debug builds that the index's tables agree. Each check reads only the entries that one record has changed.

use super::LedgerIndex;
use crate::base::ids::{AppId, ClaimId, PeerId, TaskId};
use crate::model::Claim;

impl LedgerIndex {
    /// Checks a claim that has been added or changed.
    pub(super) fn assert_indexed(&self, owner: PeerId, id: &ClaimId, claim: &Claim) {
        // The account may have come from another peer in this process.
        let listed = self.claim_of(&owner, id).map(|listed| (listed.id, listed.state));
        debug_assert_eq!(listed, Some((claim.id, claim.state)), "a machine's account has the claim's latest state");
        debug_assert!(
            claim.state.has_ended() || self.used.contains_key(&owner),
            "a machine with an active claim has a total of its resources"
        );
        debug_assert!(
            !self.ended_runs.earlier.contains_key(&claim.task.app),
            "an app is either compacted or in the maps of claims"
        );
    }

    /// Checks the maps from which a claim of `task` has been removed.
    pub(super) fn assert_pruned(&self, task: &TaskId) {
        let Some(services) = self.claims.get(&task.app) else { return };
        debug_assert!(!services.is_empty(), "an app without claims has no entry");

        let Some(slots) = services.get(&task.service) else { return };
        debug_assert!(!slots.is_empty(), "a service without claims has no entry");

        let Some(entries) = slots.get(&task.slot) else { return };
        debug_assert!(!entries.is_empty(), "a slot without claims has no entry");
    }

    /// Checks the queue after a steward's record for `app` has changed.
    pub(super) fn assert_queued(&self, owner: PeerId, app: &AppId) {
        let Some(stewardship) = self.stewardships.get(app).and_then(|all| all.get(&owner)) else { return };
        for pending in &stewardship.pending {
            let entry = (pending.rank, app.clone(), pending.service.clone(), owner);
            debug_assert!(
                self.queue.contains(&entry) && self.queues.contains(&entry),
                "a pending service is in the cluster's queue and in that of its namespace"
            );
        }
    }

    /// Checks a peer that has a `machine` record or has departed.
    pub(super) fn assert_member(&self, peer: &PeerId) {
        debug_assert!(!self.strangers.contains(peer), "a stranger has neither a machine record nor a departure");

        let Some(subnet) = self.machines.get(peer).and_then(|machine| machine.network?.subnet) else { return };
        let is_listed = self.subnets.get(&subnet).is_some_and(|peers| peers.contains(peer));
        let has_departed = self.departed.contains_key(peer);
        debug_assert_ne!(is_listed, has_departed, "a machine claims its subnet until it departs");
    }
}

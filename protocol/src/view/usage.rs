//! The ledger's part of `rialto usage`: each namespace's allocation, and the machines that can measure its use.

use super::View;
use crate::api::{ClusterUsage, UsageRow};
use crate::base::ids::PeerId;
use crate::membership::State;
use crate::model::{ClaimState, Resources};

impl View<'_> {
    /// The usage of the namespaces that `is_meant` selects, without measurements.
    pub fn usage(&self, is_meant: impl Fn(&str) -> bool) -> ClusterUsage {
        let shares = self.shares().into_iter().filter(|share| is_meant(&share.namespace));
        let rows = shares.map(|share| {
            build!(UsageRow {
                namespace: share.namespace,
                allocated: share.allocated,
                spare: share.spare,
                used: Resources::default(),
                guaranteed: share.quota.guaranteed,
                limit: share.quota.limit,
                hard: share.quota.hard,
                weight: share.quota.weight,
                share: share.dominant_share,
                dominant_resource: share.dominant_resource,
                pending_tasks: share.pending_tasks,
            })
        });
        build!(ClusterUsage { capacity: self.shared_capacity(), namespaces: rows.collect(), unanswered: Vec::new() })
    }

    /// The members that run a task of a namespace that `is_meant` selects: those that are up, then those that are down.
    pub fn machines_running(&self, is_meant: impl Fn(&str) -> bool) -> (Vec<PeerId>, Vec<PeerId>) {
        let index = self.brain.index();
        let runs = |peer: &PeerId| {
            index.claims_of(peer).any(|claim| {
                matches!(claim.state, ClaimState::Running | ClaimState::Stopping) && is_meant(&claim.task.app.namespace)
            })
        };
        let machines = index.machines.keys().copied().filter(|peer| !self.has_departed(peer) && runs(peer));
        machines.partition(|peer| self.brain.members().state(peer) <= State::Suspect)
    }
}

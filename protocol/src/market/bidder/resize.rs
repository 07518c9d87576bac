//! The accounting of a claim that changes its size while it runs.

use super::Bidder;
use crate::base::ids::ClaimId;
use crate::model::Resources;

impl Bidder {
    /// Whether a running task can have this much more, beside everything that is claimed, promised or held.
    /// Memory that tasks use beyond their reservations does not count, because a larger reservation adds no use.
    pub(crate) fn has_room_to_grow(&self, growth: &Resources) -> bool {
        let mut taken = self.unavailable(growth);
        taken.sub(&self.withheld());
        self.held().iter().for_each(|held| taken.add(held));
        self.capacity.lacks(&taken, growth).is_none()
    }

    /// Whether an open bid or a waiting claim counts on the resources of this claim.
    pub(crate) fn is_victim(&self, id: &ClaimId) -> bool {
        let mut waiting = self.successors.iter().filter_map(|successor| self.claims.get(successor));
        waiting.any(|mine| mine.claim.takes_over.contains(id))
            || self.reservations.values().any(|one| one.victims.iter().flatten().any(|victim| victim == id))
    }

    /// Sets one dimension of a running claim that is no victim.
    pub(crate) fn resize(&mut self, id: &ClaimId, name: &str, amount: u64) {
        let Some(mine) = self.claims.get_mut(id) else { return };
        self.used.sub(&mine.claim.need);
        self.namespaces.remove(&mine.claim);
        mine.claim.need.set(name, amount);
        self.namespaces.insert(&mine.claim);
        self.used.add(&mine.claim.need);
    }
}

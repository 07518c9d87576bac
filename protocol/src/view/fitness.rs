//! The abilities that machines lack.

use super::View;
use crate::base::ids::PeerId;
use crate::model::fitness::Ability;

impl View<'_> {
    /// The abilities that a machine lacks, the most basic first. Each reason names the missing piece, then its cure.
    pub fn lacks(&self, peer: &PeerId) -> Vec<(Ability, String)> {
        let lacks = self.brain.index().lacks.get(peer).into_iter().flatten();
        lacks.map(|(ability, reason)| (*ability, reason.clone())).collect()
    }
}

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

    /// Why a machine cannot store copies of block volumes, if it cannot.
    #[doc(hidden)]
    pub fn lacks_block_volumes(&self, peer: &PeerId) -> Option<String> {
        self.brain.state().lacks_copy_support(peer).map(str::to_owned)
    }
}

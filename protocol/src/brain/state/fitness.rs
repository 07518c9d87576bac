//! The abilities that machines lack.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::model::fitness::Ability;
use crate::model::volume_move::bounded_reason;

impl State {
    pub(super) fn read_lack(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let ability = Ability::with_key(id)?;
        let reason = checked(cx, owner, value, |_: &String| true)?;

        let lacks = Arc::make_mut(&mut self.index.lacks);
        match reason {
            Some(reason) => drop(lacks.entry(owner).or_default().insert(ability, bounded_reason(&reason))),
            None => drop(lacks.get_mut(&owner)?.remove(&ability)),
        }
        lacks.retain(|_, abilities| !abilities.is_empty());
        Some(Applied::Fitness)
    }

    /// Why a machine lacks an ability, if it does.
    pub(crate) fn lack(&self, peer: &PeerId, ability: Ability) -> Option<&str> {
        self.index.lacks.get(peer)?.get(&ability).map(String::as_str)
    }
}

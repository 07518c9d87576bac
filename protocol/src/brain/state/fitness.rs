//! The abilities that machines lack.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::model::Executor;
use crate::model::app::NAMESPACE;
use crate::model::fitness::Ability;
use crate::model::policy::MACHINE_ADDRESSES;
use crate::model::volume_move::bounded_reason;
use crate::wire::PROTOCOL_V6;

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

    /// The abilities that a machine lacks, the most basic first, each with the reason.
    pub(crate) fn lacks<'a>(&'a self, peer: &PeerId) -> impl Iterator<Item = (Ability, &'a str)> + use<'a> {
        let recorded = self.index.lacks.get(peer);
        let machine = recorded.and_then(|_| self.index.machines.get(peer));

        // A record is left over if its machine no longer tries the ability: it has returned to a released version, or
        // its task network has been switched off.
        let is_older = machine.is_some_and(|machine| machine.protocol < PROTOCOL_V6);
        let is_on_host =
            machine.is_some_and(|machine| machine.network.is_none() && machine.executor == Executor::Container);
        let is_left_over = move |ability: Ability| {
            is_older || is_on_host && matches!(ability, Ability::TaskNetwork | Ability::Separation)
        };

        let all = recorded.into_iter().flatten().map(|(ability, reason)| (*ability, reason.as_str()));
        all.filter(move |(ability, _)| !is_left_over(*ability))
    }

    /// Why a machine lacks an ability, if it does.
    pub(crate) fn lack(&self, peer: &PeerId, ability: Ability) -> Option<&str> {
        self.lacks(peer).find(|(lacked, _)| *lacked == ability).map(|(_, reason)| reason)
    }

    /// Whether the task network needs the rules that separate namespaces.
    pub(crate) fn separates_namespaces(&self) -> bool {
        let namespaces = &self.index.namespaces;
        let has_confined = namespaces
            .iter()
            .any(|namespace| namespace.name != NAMESPACE || !namespace.policy.allows(MACHINE_ADDRESSES));
        has_confined || namespaces.records().any(|record| record.namespace.incarnation > 0)
    }
}

//! The ledger's part of the dashboard's picture: every machine with its tasks.

use std::collections::BTreeMap;

use super::{Reach, View};
use crate::api::{Overview, OverviewMachine};
use crate::base::ids::PeerId;
use crate::membership::State;
use crate::model::app::NAMESPACE;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{ClaimState, Machine};

/// The number of digits of a machine's ID in an overview.
pub(super) const ID_DIGITS: usize = 12;

impl View<'_> {
    /// The members with the tasks of the namespaces that `is_meant` selects. The caller adds the warnings and paths.
    pub fn overview(&self, is_meant: impl Fn(&str) -> bool) -> Overview {
        let mut tasks: BTreeMap<PeerId, BTreeMap<&str, Vec<String>>> = BTreeMap::new();
        let mut pending = BTreeMap::new();
        for view in self.everywhere().filter(|view| is_meant(view.namespace)) {
            let prefix = if view.namespace == NAMESPACE { String::new() } else { format!("{}/", view.namespace) };
            for entry in view.claims_within(Reach::Namespace).filter(|entry| !entry.claim.state.has_ended()) {
                let (claim, task) = (&entry.claim, &entry.claim.task);
                let is_unhealthy = claim.state == ClaimState::Running && claim.health.word() == Some("unhealthy");
                let state = if is_unhealthy { "unhealthy" } else { claim.state.word() };
                let name = format!("{prefix}{}.{}.{}", task.app.name, task.service, task.slot);
                tasks.entry(entry.owner).or_default().entry(state).or_default().push(name);
            }
            let count = view.pending(Reach::Namespace);
            if count > 0 {
                pending.insert(view.namespace.to_string(), count);
            }
        }
        let short = |peer: &PeerId| peer.hex()[..ID_DIGITS].to_string();
        let mut machines = BTreeMap::new();
        for (peer, machine) in self.brain.index().machines.iter() {
            let state = self.brain.members().state(peer);
            if state == State::Left {
                continue;
            }
            let amounts = |name: &str| {
                let capacity = machine.capacity.get(name);
                [capacity.saturating_sub(machine.capacity.free(self.brain.index().used(peer), name)), capacity]
            };
            let own = tasks.remove(peer).filter(|_| state <= State::Suspect).unwrap_or_default();
            let row = build!(OverviewMachine {
                name: machine.name.clone(),
                state: self.machine_state(peer, machine).into(),
                cpu: amounts(CPU_MILLIS),
                memory: amounts(MEMORY_BYTES).map(|bytes| bytes >> 20),
                tasks: own.into_iter().map(|(state, names)| (state.to_string(), names)).collect(),
                site: Some(machine.site()).filter(|site| *site != Machine::DEFAULT_SITE).map(String::from),
                path: None,
            });
            machines.insert(short(peer), row);
        }
        build!(Overview { this: short(&self.brain.me()), machines, pending, ..Overview::default() })
    }

    /// The members: those that are up, then those that are down.
    pub fn members_by_state(&self) -> (Vec<PeerId>, Vec<PeerId>) {
        let members = self.brain.index().machines.keys().copied().filter(|peer| !self.has_departed(peer));
        members.partition(|peer| self.brain.members().state(peer) <= State::Suspect)
    }
}

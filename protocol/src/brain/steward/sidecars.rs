//! Places each task of a sidecar on the machine where the same slot of its owner runs.

use std::collections::BTreeMap;

use crate::base::ids::{AppId, PeerId};
use crate::brain::Brain;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{ClaimState, Mode, ServiceSpec};
use crate::steward::reconcile::{ClusterState, Plan, Wait};
use crate::wire::market::Slot;

impl Brain {
    /// The machine of each slot, for a service whose slots are tied to machines: a global service or a sidecar.
    pub(super) fn fixed_machines(
        &self,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
    ) -> Option<BTreeMap<String, PeerId>> {
        match service.mode {
            Mode::Global => Some(self.machine_slots(app, name, service)),
            Mode::Replicated => service.sidecar_of().map(|owner| self.owner_machines(app, owner)),
        }
    }

    /// For each slot of `owner`, the machine of its latest running task, if that machine accepts tasks.
    fn owner_machines(&self, app: &AppId, owner: &str) -> BTreeMap<String, PeerId> {
        let can_host = |entry: &&ClaimEntry| {
            entry.claim.state == ClaimState::Running
                && self.cluster.members().state(&entry.owner) == State::Alive
                && !self.draining(&entry.owner)
        };
        let machine = |(slot, entries): (&String, &Vec<ClaimEntry>)| {
            Some((slot.clone(), entries.iter().filter(can_host).max_by_key(|entry| entry.claim.attempt)?.owner))
        };
        self.state.index().slots(app, owner).into_iter().flatten().filter_map(machine).collect()
    }

    /// Withholds the slots of a sidecar whose owner does not run yet.
    pub(super) fn await_owners(&self, app: &AppId, service: &ServiceSpec, plan: &mut Plan) {
        let Some(owner) = service.sidecar_of() else { return };
        let machines = self.owner_machines(app, owner);
        for slots in [&mut plan.missing, &mut plan.former.1] {
            for Slot { slot, .. } in slots.extract_if(.., |slot| !machines.contains_key(&slot.slot)) {
                let text = format!("waiting for its owner {}.{owner}.{slot} to run", app.name);
                plan.waits.insert(slot, Wait::Depends(text));
            }
        }
    }
}

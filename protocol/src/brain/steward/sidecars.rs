//! Places each task of a sidecar on the machine where the same slot of its owner runs.

use std::collections::BTreeMap;

use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{ClaimState, Mode, ServiceSpec};
use crate::steward::reconcile::{Plan, Wait};
use crate::wire::market::Slot;

/// The machine of each slot, for a service whose slots are tied to machines: a global service or a sidecar.
pub(super) fn fixed_machines(
    env: &Env,
    app: &AppId,
    name: &str,
    service: &ServiceSpec,
) -> Option<BTreeMap<String, PeerId>> {
    match service.mode {
        Mode::Global => Some(rules::machine_slots(env, app, name, service)),
        Mode::Replicated => service.sidecar_of().map(|owner| owner_machines(env, app, owner)),
    }
}

/// For each slot of `owner`, the machine of its latest running task, if that machine accepts tasks.
fn owner_machines(env: &Env, app: &AppId, owner: &str) -> BTreeMap<String, PeerId> {
    let can_host = |entry: &&ClaimEntry| {
        entry.claim.state == ClaimState::Running
            && env.peers.members().state(&entry.owner) == State::Alive
            && !env.state.is_draining(&entry.owner)
    };
    let machine = |(slot, entries): (&String, &Vec<ClaimEntry>)| {
        Some((slot.clone(), entries.iter().filter(can_host).max_by_key(|entry| entry.claim.attempt)?.owner))
    };
    env.state.index().slots(app, owner).into_iter().flatten().filter_map(machine).collect()
}

/// Withholds the slots of a sidecar whose owner does not run yet.
pub(super) fn await_owners(env: &Env, app: &AppId, service: &ServiceSpec, plan: &mut Plan) {
    let Some(owner) = service.sidecar_of() else { return };
    let machines = owner_machines(env, app, owner);
    for slots in [&mut plan.missing, &mut plan.former.1] {
        for Slot { slot, .. } in slots.extract_if(.., |slot| !machines.contains_key(&slot.slot)) {
            let text = format!("waiting for its owner {}.{owner}.{slot} to run", app.name);
            plan.waits.insert(slot, Wait::Depends(text));
        }
    }
}

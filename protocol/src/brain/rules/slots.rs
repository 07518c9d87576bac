//! The slots that a service needs, and the machines that global services and volumes tie them to.

use std::collections::{BTreeMap, BTreeSet};

use super::filter::{excluded, passed_over};
use super::terms::revision_of;
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::index::Slots;
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::{Mode, ServiceSpec};
use crate::steward::{global, graph};
use crate::wire::market::DeclineReason;

pub(in crate::brain) static NO_SLOTS: Slots = Slots::new();

/// A service's regular slots, without those of scheduled or on-demand runs. It has none while it sleeps.
pub(in crate::brain) fn wanted_slots(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<String> {
    let mut slots = match service.mode {
        Mode::Global => machine_slots(env, app, name, service).into_keys().collect(),
        Mode::Replicated if service.schedule.is_some() || env.state.sleeps(app, name) => Vec::new(),
        Mode::Replicated => graph::own_slots(service),
    };

    let ownerless = ownerless_slots(env, app, service);
    if !ownerless.is_empty() {
        slots.retain(|slot| !ownerless.contains(slot));
    }
    slots
}

/// The slots in which a sidecar needs no task, because its owner's task has ended and is not restarted.
pub(in crate::brain) fn ownerless_slots(env: &Env, app: &AppId, service: &ServiceSpec) -> BTreeSet<String> {
    let Some(name) = service.sidecar_of() else { return BTreeSet::new() };
    let Some(document) = env.state.documents().get(app) else { return BTreeSet::new() };
    let Some(owner) = document.spec.services.get(name).filter(|owner| owner.may_end()) else { return BTreeSet::new() };

    // A global service runs again in spite of an outcome if another machine has taken the slot's name.
    let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
    let has_task = |slot: &str| claims.get(slot).into_iter().flatten().any(|entry| !entry.claim.state.has_ended());

    let revision = revision_of(document, name, owner);
    let finished =
        document.outcomes_of(name).filter(|outcome| outcome.revision == revision && !has_task(&outcome.slot));
    finished.map(|outcome| outcome.slot.clone()).collect()
}

/// The slots of a global service, one for each eligible machine.
pub(in crate::brain) fn machine_slots(
    env: &Env,
    app: &AppId,
    name: &str,
    service: &ServiceSpec,
) -> BTreeMap<String, PeerId> {
    if service.replicas == 0 {
        // The service is stopped but still defined.
        return BTreeMap::new();
    }
    let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
    let has_task = |peer: PeerId| {
        let mut outcomes = env.state.documents().get(app).into_iter().flat_map(|document| document.outcomes_of(name));
        claims.values().flatten().any(|entry| entry.owner == peer && !entry.claim.state.has_ended())
            || outcomes.any(|outcome| outcome.machine == Some(peer))
    };
    let fit = |peer: PeerId| {
        let machine = env.state.index().machines.get(&peer)?;
        let fits = match passed_over(env, app, &peer, machine, service, 0) {
            // The machine is briefly unavailable, and its task stays there.
            None | Some(FilterReason::Suspect | FilterReason::Restarting) => true,
            // A machine that has lost an ability keeps the task that it has.
            Some(FilterReason::Unfit(DeclineReason::NoExecutor(_))) => {
                excluded(env, app, &peer, machine, service, 0).is_none() && has_task(peer)
            }
            Some(_) => false,
        };
        fits.then_some((peer, machine.name.as_str()))
    };
    let outcome = |slot: &str| env.state.documents().get(app)?.outcome(name, slot);
    // A finished slot also belongs to its machine. Another machine with the same name still has to run its own.
    let runs = |peer: &PeerId, slot: &str| {
        let of = claims.get(slot).into_iter().flatten();
        of.filter(|entry| entry.owner == *peer).any(|entry| !entry.claim.state.has_ended())
            || outcome(slot).is_some_and(|outcome| outcome.machine == Some(*peer))
    };
    global::slots(env.peers.members().live().filter_map(fit), runs)
}

/// The machine that has a slot's own volumes. `None` if it has none yet.
pub(in crate::brain) fn replica_home(env: &Env, service: (&AppId, &str, &ServiceSpec), slot: &str) -> Option<PeerId> {
    volumes_of(service, slot).iter().find_map(|(name, _)| Some(volumes::holder(env, name)?.0))
}

/// Whether the volumes of some slot without a task allow that task on this machine.
pub(in crate::brain) fn may_host_replica(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> bool {
    let claims = env.state.index().slots(app, name);
    let has_task = |slot: &str| {
        let mut entries = claims.and_then(|claims| claims.get(slot)).into_iter().flatten();
        entries.any(|entry| !entry.claim.state.has_ended() && env.peers.members().state(&entry.owner) <= State::Suspect)
    };
    wanted_slots(env, app, name, service).iter().any(|slot| {
        !has_task(slot) && replica_home(env, (app, name, service), slot).is_none_or(|home| home == env.cx.me())
    })
}

pub(in crate::brain) fn task_of(app: &AppId, service: &str, slot: &str) -> TaskId {
    TaskId { app: app.clone(), service: service.into(), slot: slot.into() }
}

/// The stored names of the volumes that tie a slot to a machine, each with whether it must already exist.
pub(in crate::brain) fn volumes_of(
    (app, name, service): (&AppId, &str, &ServiceSpec),
    slot: &str,
) -> Vec<(String, bool)> {
    service.container.mounts.replica_names(&task_of(app, name, slot), None)
}

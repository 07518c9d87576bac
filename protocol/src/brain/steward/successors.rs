//! Keeps the tasks of a removed service until the service that took over its published port can answer.
//!
//! This is how a renamed service stays available. The task network sends the port's traffic to the old tasks meanwhile.

use super::Steward;
use crate::brain::env::Env;
use crate::brain::rules::NO_SLOTS;
use crate::ledger::Document;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::State;
use crate::model::{ClaimState, PortSpec, Sequence, ServiceSpec};
use crate::steward::reconcile::Plan;
use crate::steward::slot::serves;

/// How long the room of a stopped task is left to the successor before another task stops, in ms.
const ROOM_MS: u64 = 5_000;

/// The ports that a service publishes on every machine.
fn ingress_ports(service: &ServiceSpec) -> impl Iterator<Item = &PortSpec> {
    service.ports.iter().filter(|port| port.host.is_some() && !service.takes(port))
}

/// Whether the tasks of two services may run at the same time.
fn may_coexist(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let (before, after) = (&old.container.mounts, &new.container.mounts);
    let mut named = before.volumes.iter().filter(|volume| volume.name.is_some());
    let shares_volume = named.any(|volume| after.volumes.iter().any(|other| other.name == volume.name));
    let mut written = before.binds.iter().filter(|bind| !bind.read_only);
    let shares_path = written.any(|bind| after.binds.iter().any(|other| other.host == bind.host && !other.read_only));
    let starts_first = new.rollout.pace(false).order == Sequence::StartFirst;
    !shares_volume && (!shares_path || starts_first) && old.guard().is_none() && new.guard().is_none()
}

impl Steward {
    /// Takes the tasks that must keep a port open out of the plan for a removed service.
    pub(super) fn await_successors(&self, env: &Env, document: &Document, name: &str, plan: &mut Plan) {
        let Some(service) = document.known_service(name).filter(|_| !document.deleted && !plan.stop.is_empty()) else {
            return;
        };
        // A task that joined the network of another may be the one that answers.
        let owner = service.container.network.shared_with.as_deref().unwrap_or(name);
        let Some(old) = document.known_service(owner).filter(|_| !document.spec.services.contains_key(owner)) else {
            return;
        };
        let claims = |name: &str| env.state.index().slots(&document.app, name).unwrap_or(&NO_SLOTS);
        let is_up = |entry: &&ClaimEntry| env.peers.members().state(&entry.owner) <= State::Suspect;
        let takes_port = |new: &ServiceSpec| {
            ingress_ports(new).any(|port| ingress_ports(old).any(|held| held.host_ports() == port.host_ports()))
        };
        let successors = document.spec.services.iter().filter(|(_, new)| new.replicas > 0 && takes_port(new));
        let awaited: Vec<(&String, &ServiceSpec)> = successors
            .filter(|(name, new)| !new.is_batch() && !claims(name).values().flatten().filter(is_up).any(serves))
            .collect();
        let is_safe = |(_, new): &(&String, &ServiceSpec)| may_coexist(old, new) && may_coexist(service, new);
        if awaited.is_empty() || !awaited.iter().all(is_safe) {
            return;
        }
        let lacks_room = |(name, _): &(&String, &ServiceSpec)| {
            self.stewarded.get(&document.app).is_some_and(|stewarded| stewarded.waiting.contains_key(*name))
                && claims(name).values().flatten().filter(is_up).all(|entry| entry.claim.state.has_ended())
        };
        let stays = |entry: &&ClaimEntry| {
            entry.claim.state == ClaimState::Running && is_up(entry) && !env.state.is_draining(&entry.owner)
        };
        let mut kept: Vec<_> = claims(name).values().flatten().filter(stays).map(|entry| entry.claim.id).collect();
        if owner == name && awaited.iter().any(lacks_room) {
            match room_due_ms(env, claims(name)) {
                Some(due_ms) if env.cx.now().ms < due_ms => plan.look(due_ms),
                Some(_) => drop(kept.pop()),
                None => {}
            }
        }
        kept.sort_unstable();
        plan.stop.retain(|(_, claim, _)| kept.binary_search(claim).is_err());
    }
}

/// The monotonic time from which another task may stop to make room, in ms. `None` while one is stopping.
fn room_due_ms(env: &Env, claims: &Slots) -> Option<u64> {
    let entries = claims.values().flatten().filter(|entry| env.peers.members().state(&entry.owner) <= State::Suspect);
    entries.map(|entry| (entry.claim.state, entry.ended_ms)).try_fold(0, |due_ms: u64, (state, ended_ms)| match state {
        ClaimState::Stopping => None,
        ClaimState::Stopped => Some(due_ms.max(ended_ms + env.wait_for_all_ms(ROOM_MS, 24))),
        _ => Some(due_ms),
    })
}

//! Finds the reason why a machine cannot take a task, whatever its free capacity.

use super::architecture::unmet_architecture;
use super::copies::{CopyGroup, unfit_for_copies};
use super::fitness::lack_for;
use super::policy::{forbidden_by_policy, unfit_for_namespace};
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::index::ClaimEntry;
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::container::unallowed;
use crate::model::{Claim, ClaimState, Container, Executor, Machine, Mode, ServiceSpec, constraint};
use crate::wire::market::DeclineReason;

/// Why a machine with `has` tasks of a service is not solicited for more. `None` if it is eligible.
pub(crate) fn passed_over(
    env: &Env,
    app: &AppId,
    peer: &PeerId,
    machine: &Machine,
    service: &ServiceSpec,
    has: u32,
) -> Option<FilterReason> {
    match env.peers.members().state(peer) {
        State::Alive => unfit(env, app, peer, machine, service, has),
        State::Suspect => Some(FilterReason::Suspect),
        State::Down | State::Left => Some(FilterReason::Down),
    }
}

/// Like [`passed_over`], for a machine that is assumed to be alive.
pub(crate) fn unfit(
    env: &Env,
    app: &AppId,
    peer: &PeerId,
    machine: &Machine,
    service: &ServiceSpec,
    has: u32,
) -> Option<FilterReason> {
    let excluded = excluded(env, app, peer, machine, service, has);

    // Callers overlook a drain or the place of a volume, which can change. Neither may hide a lack.
    let may_hide =
        matches!(excluded, None | Some(FilterReason::Unfit(DeclineReason::Draining | DeclineReason::Volume { .. })));
    if may_hide && let Some(lack) = lack_for(env, app, peer, service) {
        return Some(FilterReason::Unfit(lack.decline()));
    }
    excluded
}

/// Like [`unfit`], for a machine that is assumed to have every ability.
pub(super) fn excluded(
    env: &Env,
    app: &AppId,
    peer: &PeerId,
    machine: &Machine,
    service: &ServiceSpec,
    has: u32,
) -> Option<FilterReason> {
    if let Executor::None(reason) = &machine.executor {
        return Some(FilterReason::Unfit(DeclineReason::NoExecutor(reason.clone())));
    }
    if machine.draining && !ignores_drain(env, app, peer, service) {
        return Some(FilterReason::Unfit(DeclineReason::Draining));
    }
    if machine.restarting_until.is_some() {
        return Some(FilterReason::Restarting);
    }
    if let Some(unmet) = constraint::unmet(&service.constraints, &machine.name, &machine.labels) {
        return Some(FilterReason::Unfit(DeclineReason::Constraint(unmet.to_string())));
    }
    if let Some(unmet) = unmet_architecture(env, app, machine, service) {
        return Some(FilterReason::Unfit(DeclineReason::Constraint(unmet)));
    }
    if let Some(reason) = unfit_for_namespace(env, app, machine).or_else(|| forbidden_by_policy(env, app, service)) {
        return Some(FilterReason::Unfit(reason));
    }
    if let Some(ask) = unallowed(&service.container.asks(), &machine.allows) {
        return Some(FilterReason::Unfit(DeclineReason::Forbidden(ask.into())));
    }
    if let Some(reason) = volumes::astray(env, peer, service.container.mounts.names(app)) {
        return Some(FilterReason::Unfit(reason));
    }
    if let Some(reason) = unfit_for_copies(env, app, peer, service) {
        return Some(FilterReason::Unfit(reason));
    }
    if let Some(reason) = unfit_for_shared_network(env, app, peer, machine, service) {
        return Some(FilterReason::Unfit(reason));
    }
    let most = service.placement.max_per_machine;
    (most > 0 && has >= most).then_some(FilterReason::Unfit(DeclineReason::Crowded(most)))
}

/// Whether a service's tasks may start on a machine although it drains. restic must run where its volume is, and so must
/// a service whose mirror has not begun to switch over.
pub(in crate::brain) fn ignores_drain(env: &Env, app: &AppId, peer: &PeerId, service: &ServiceSpec) -> bool {
    let awaits_switch = |(name, _): (String, bool)| {
        volumes::block_named(env, &name).is_some_and(|(_, block)| {
            block.primary() == *peer
                && block.copy(peer).is_some_and(|record| record.switches_to.is_none())
                && CopyGroup::of(env, &volumes::ties_of(env, &name)).can_switch(block)
        })
    };
    let is_lasting = service.mode == Mode::Replicated && !service.is_batch() && !service.runs_once() && !app.is_drawn();
    let must_stay = || is_lasting && service.container.mounts.names(app).any(awaits_switch);
    !env.state.is_switched_off(peer) && (service.container.options().backup.is_some() || must_stay())
}

/// Why a machine cannot run a service because of a shared network namespace. A guest needs an owner there. An owner
/// with one replica needs a machine that suits its guests.
pub(in crate::brain) fn unfit_for_shared_network(
    env: &Env,
    app: &AppId,
    peer: &PeerId,
    machine: &Machine,
    service: &ServiceSpec,
) -> Option<DeclineReason> {
    if let Some(owner) = &service.container.network.shared_with {
        let is_absent = running_on(env, home_app(env, app, &service.container), owner, peer).next().is_none();
        return is_absent.then(|| DeclineReason::Constraint(format!("network_mode: service:{owner}")));
    }
    let is_single = service.replicas == 1 && service.mode == Mode::Replicated;
    let document = env.state.documents().get(app).filter(|_| is_single)?;
    let spec = &document.spec;
    let is_guest = |other: &&ServiceSpec| {
        other.container.network.shared_with.is_some() && other.replicas > 0 && spec.network_owner(other) == service
    };
    // The owner's own volumes take precedence. Otherwise a conflict would leave it without any machine.
    let mounts = &service.container.mounts;
    let is_free =
        || !mounts.has_per_replica() && mounts.names(app).all(|(name, _)| volumes::holder(env, &name).is_none());
    spec.services.values().filter(is_guest).filter(|_| is_free()).find_map(|guest| {
        let unmet = constraint::unmet(&guest.constraints, &machine.name, &machine.labels);
        let volumes = guest.container.mounts.names(app).filter(|(name, _)| volumes::holder(env, name).is_some());
        unmet.map(|unmet| DeclineReason::Constraint(unmet.to_string())).or_else(|| volumes::astray(env, peer, volumes))
    })
}

/// The app whose services a task refers to by their short names: that of its base service, or else its own.
pub(in crate::brain) fn home_app<'a>(env: &'a Env, app: &'a AppId, container: &Container) -> &'a AppId {
    container.base_service().and_then(|base| env.state.app_named(&app.namespace, &base.app)).unwrap_or(app)
}

/// The running claims of a service on one machine.
pub(in crate::brain) fn running_on<'a>(
    env: &'a Env,
    app: &AppId,
    service: &str,
    peer: &PeerId,
) -> impl Iterator<Item = &'a Claim> + use<'a> {
    let peer = *peer;
    let entries = env.state.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten();
    let runs = move |entry: &&ClaimEntry| entry.owner == peer && entry.claim.state == ClaimState::Running;
    entries.filter(runs).map(|entry| &*entry.claim)
}

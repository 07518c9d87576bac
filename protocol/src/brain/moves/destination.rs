//! Checks whether a machine can be the target of a move, and chooses the best one.

use std::collections::BTreeMap;

use super::blocks::new_copy_bytes;
use super::group::desired_service;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::steward::Steward;
use crate::brain::{rules, volumes};
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::resources::DISK_BYTES;
use crate::model::volume_move::VolumeMove;
use crate::model::{Executor, Machine, Resources, ServiceSpec, format};
use crate::wire::market::DeclineReason;

/// The maximum number of machines whose reasons an error lists.
const REASONS_MAX: usize = 3;

/// The services of a move's tasks, each with its app, its name and its number of tasks.
fn services_of<'a>(env: &'a Env, record: &'a VolumeMove) -> Vec<((&'a AppId, &'a str, &'a ServiceSpec), u32)> {
    let mut services = BTreeMap::new();
    for (task, service) in record.tasks.iter().filter_map(|task| Some((task, desired_service(env, task)?))) {
        let key = (&task.app, task.service.as_str());
        services.entry(key).or_insert(((key.0, key.1, service), 0)).1 += 1;
    }
    services.into_values().collect()
}

/// Why a machine cannot take the volumes and the tasks of a move. `None` if it can.
pub(super) fn unfit_as_target(env: &Env, steward: &Steward, record: &VolumeMove, peer: &PeerId) -> Option<String> {
    let index = env.state.index();
    let machine = index.machines.get(peer).filter(|_| env.peers.members().state(peer) == State::Alive);
    let Some(machine) = machine else { return Some("it is not reachable".into()) };
    let app = AppId { namespace: record.namespace().into(), ..AppId::default() };
    let closed = match &machine.executor {
        Executor::None(reason) => Some(DeclineReason::NoExecutor(reason.clone())),
        _ if machine.draining => Some(DeclineReason::Draining),
        _ => rules::unfit_for_namespace(env, &app, machine),
    };
    if let Some(reason) = closed {
        return Some(reason.to_string());
    }
    let free = machine.capacity.free(index.used(peer), DISK_BYTES).saturating_sub(volumes::expected_bytes(env, peer));
    let copy_bytes = new_copy_bytes(env, record, peer);
    if let Some(reason) = env.state.lacks_copy_support(peer).filter(|_| copy_bytes > 0) {
        return Some(format!("it cannot store a copy: {reason}"));
    }
    if let Some(reason) = env.state.mount_obstacle(peer)
        && record.volumes.iter().any(|volume| index.volumes.copies.get(&volume.id).is_some())
    {
        return Some(format!("it cannot mount its copy: {reason}"));
    }
    let size = record.size().saturating_add(copy_bytes);
    if size > free {
        let (size, free) = (format::amount(DISK_BYTES, size), format::amount(DISK_BYTES, free));
        return Some(format!("the move reserves {size} of disk, and {free} is unreserved"));
    }
    services_of(env, record).into_iter().find_map(|(service, count)| {
        let reason = unfit_for_moved(env, steward, service, count, peer, machine)?;
        Some(format!("it cannot run {}.{}: {reason}", service.0.name, service.1))
    })
}

/// Why a machine could not run `count` more tasks of a service, even if it had their volumes.
fn unfit_for_moved(
    env: &Env,
    steward: &Steward,
    (app, name, service): (&AppId, &str, &ServiceSpec),
    count: u32,
    peer: &PeerId,
    machine: &Machine,
) -> Option<String> {
    // A task that joins another's network namespace is eligible only once its owner runs there.
    let mut alone = service.clone();
    (alone.container.network.shared_with, alone.container.mounts.volumes) = (None, Vec::new());
    let expected = volumes::expected_on(env, peer).flat_map(|other| &other.tasks);
    let expected = expected.filter(|task| task.app == *app && task.service == name).count() as u32;
    let has = steward.replicas_by_machine(env, (app, name, service)).get(peer).copied().unwrap_or(0);
    match rules::passed_over(env, app, peer, machine, &alone, has + expected + count - 1)? {
        // This is the volume of a task that shares its network namespace, and it moves too.
        FilterReason::Unfit(DeclineReason::Volume { .. }) => None,
        FilterReason::Unfit(reason) => Some(reason.to_string()),
        _ => Some("it is not available now".into()),
    }
}

/// Chooses the machine that has room for the tasks and spreads their services best, in this site if possible.
///
/// # Errors
///
/// Fails with the reasons of some machines if none is eligible.
pub(super) fn choose_target(env: &Env, steward: &Steward, record: &VolumeMove) -> Result<PeerId, String> {
    let (index, me, services) = (env.state.index(), env.cx.me(), services_of(env, record));
    let mut need = Resources::default();
    let running = record.tasks.iter().filter_map(|task| desired_service(env, task)).filter(|one| !one.is_batch());
    running.for_each(|service| need.add(&service.need()));
    let spreads: Vec<_> = services.iter().map(|(service, _)| steward.spread_without(env, *service, &me)).collect();
    let (mut best, mut reasons) = (None, Vec::new());
    for peer in env.peers.members().live().filter(|peer| *peer != me) {
        let Some(machine) = index.machines.get(&peer) else { continue };
        if let Some(reason) = unfit_as_target(env, steward, record, &peer) {
            reasons.extend((reasons.len() < REASONS_MAX).then(|| format!("{}: {reason}", machine.name)));
            continue;
        }
        let is_full = machine.capacity.lacks(index.used(&peer), &need).is_some();
        let crowding: Vec<Vec<u32>> = spreads.iter().map(|spread| spread.at(&peer, &machine.labels)).collect();
        // A machine that has the copies already would only take over, and the source would keep its own.
        let has_copies = record.volumes.iter().any(|one| one.is_block) && new_copy_bytes(env, record, &peer) == 0;
        let rank = (
            is_full,
            has_copies,
            crowding,
            index.are_far(&me, &peer),
            index.volumes.of(&peer).count() + volumes::expected_on(env, &peer).count(),
            peer,
        );
        best = best.into_iter().chain([rank]).min();
    }
    match best {
        Some((.., peer)) => Ok(peer),
        None if reasons.is_empty() => Err("no other machine is up".into()),
        None => Err(reasons.join("; ")),
    }
}

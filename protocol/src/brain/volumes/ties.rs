//! Finds the tasks and the other volumes that must be on one machine with a volume.

use std::collections::BTreeSet;

use super::holder;
use crate::base::ids::{AppId, TaskId};
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::model::namespace::unqualify;
use crate::model::volume_move::{MOVED_TASKS_MAX, MOVED_VOLUMES_MAX};
use crate::model::{AppSpec, Mode, ServiceSpec};
use crate::steward::array;

/// What the deployed apps tie to a volume.
#[derive(Debug, Default)]
pub(crate) struct Ties {
    /// The stored names of the volume and of those tied to it, in order. Some may not exist.
    pub volumes: BTreeSet<String>,
    /// The tasks that should run with them.
    pub tasks: BTreeSet<TaskId>,
    /// One of those tasks for each service, with that service as if it had no volumes and its own network namespace.
    pub services: Vec<(TaskId, ServiceSpec)>,
    /// Whether the volume belongs to its machine: see [`is_bound`].
    pub is_bound: bool,
}

/// Follows the volume with this stored name to its tasks, and those to their other volumes.
pub(crate) fn ties_of(env: &Env, first: &str) -> Ties {
    let machine = holder(env, first).map(|(peer, _)| env.state.machine_name(&peer)).unwrap_or_default();
    let mut ties = Ties::default();
    let (mut queue, mut seen) = (vec![first.to_string()], BTreeSet::from([first.to_string()]));
    while let Some(name) = queue.pop() {
        let tied = tasks_tied_to(env, &name);
        if tied.iter().any(|(task, service)| is_bound(task, service, &name, &machine)) {
            if name == first {
                return Ties { volumes: seen, is_bound: true, ..ties };
            }
            continue;
        }
        ties.volumes.insert(name);
        for (task, service) in tied {
            let names = service.container.mounts.task_names(&task, &machine).into_iter().map(|(name, _)| name);
            queue.extend(names.filter(|name| seen.len() < MOVED_VOLUMES_MAX && seen.insert(name.clone())));
            if !array::is_own(&task.slot, service.replicas) {
                continue;
            }
            if ties.services.iter().all(|(known, _)| (&known.app, &known.service) != (&task.app, &task.service)) {
                let mut alone = service.clone();
                (alone.container.network.shared_with, alone.container.mounts.volumes) = (None, Vec::new());
                ties.services.push((task.clone(), alone));
            }
            ties.tasks.insert(task);
        }
    }
    ties
}

/// The services that share a network namespace with `service`, including itself.
pub(crate) fn family<'a>(
    spec: &'a AppSpec,
    service: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a String, &'a ServiceSpec)> {
    let owner = spec.network_owner(service);
    spec.services.iter().filter(move |(_, other)| std::ptr::eq(spec.network_owner(other), owner))
}

/// Whether a task has this volume only because it runs on `machine`. It gets another one on any other machine.
pub(crate) fn is_bound(task: &TaskId, service: &ServiceSpec, volume: &str, machine: &str) -> bool {
    let has = |machine| service.container.mounts.replica_names(task, machine).iter().any(|(name, _)| name == volume);
    has(Some(machine)) && (service.mode == Mode::Global || !has(None))
}

/// The tasks that mount a volume or share a network namespace with one that does. They include those that a
/// scale-down has removed, because a scale-up needs their volumes on one machine again.
pub(crate) fn tasks_tied_to<'a>(env: &'a Env, volume: &str) -> Vec<(TaskId, &'a ServiceSpec)> {
    // Single runs and the tasks of frameworks count only while they run.
    let is_deployed = |app: &AppId, document: &Document| {
        app.namespace == unqualify(volume).0 && !(app.is_framework() || document.deleted || document.spec.single_run)
    };
    let mut found = Vec::new();
    let documents = env.state.apps_naming_volume(volume).into_iter();
    for (app, document) in documents.filter(|(app, document)| is_deployed(app, document)) {
        for (name, service) in &document.spec.services {
            let slots: Vec<String> = match service.container.mounts.names(app).any(|(one, _)| one == volume) {
                true => array::slots(None, service.replicas.clamp(1, MOVED_TASKS_MAX as u32 + 1)).collect(),
                false => env.state.slots_mounting((app, name, service), u32::MAX, volume),
            };
            for slot in slots {
                let task = |name: &String| TaskId { app: app.clone(), service: name.clone(), slot: slot.clone() };
                found.extend(family(&document.spec, service).map(|(name, member)| (task(name), member)));
            }
        }
    }
    found
}

/// The stored names of a service's volumes, and of those that the other services of its app tie to them. It leaves out
/// the volumes of single replicas.
pub(in crate::brain) fn tied_in_app(app: &AppId, spec: &AppSpec, service: &ServiceSpec) -> BTreeSet<String> {
    let names = |service: &ServiceSpec| -> BTreeSet<String> {
        service.container.mounts.names(app).map(|(name, _)| name).collect()
    };
    let mut tied = names(service);
    let mut others: Vec<BTreeSet<String>> = spec.services.values().map(names).filter(|names| names.len() > 1).collect();
    while let Some(position) = others.iter().position(|names| !names.is_disjoint(&tied)) {
        tied.append(&mut others.swap_remove(position));
    }
    tied
}

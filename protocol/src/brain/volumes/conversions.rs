//! Decides when a volume is due for its conversion, and whose tasks that interrupts.
//!
//! The answers come from the ledger alone. A task that arrives together with the deploy therefore waits for the
//! conversion, although the component `copies` has not begun it yet.

use std::collections::BTreeSet;

use super::{Ties, holder, is_missing, move_of, tasks_tied_to};
use crate::base::ids::TaskId;
use crate::brain::env::Env;
use crate::model::copy_records::{Conversion, ConversionPhase};
use crate::model::{Mode, ServiceSpec};

/// The latest conversion of the current volume with this stored name. It may have failed.
pub(crate) fn conversion_of<'a>(env: &'a Env, name: &str) -> Option<&'a Conversion> {
    let (machine, volume) = holder(env, name)?;
    env.state.index().volumes.copies.conversion(&machine, &volume.id)
}

/// Whether this machine is converting one of the volumes with these stored names, or is about to.
pub(in crate::brain) fn is_converting(env: &Env, volumes: &[(String, bool)]) -> bool {
    volumes.iter().any(|(name, _)| is_conversion_due(env, name))
}

/// Whether this machine is converting the volume with this stored name, or is about to. No task may start on it then,
/// because the conversion would stop that task again.
pub(in crate::brain) fn is_conversion_due(env: &Env, name: &str) -> bool {
    let Some((_, volume)) = holder(env, name).filter(|(machine, _)| *machine == env.cx.me()) else { return false };
    let record = conversion_of(env, name);
    if record.is_some_and(Conversion::is_running) {
        return true;
    }

    let Some(declared) = env.state.declared_volume(name) else { return false };
    let is_block = env.state.index().volumes.copies.get(&volume.id).is_some();
    if (declared.options.copies > 0) == is_block || !can_convert(env, name) {
        return false;
    }

    let goal = (declared.options.copies, declared.size);
    let Some(record) = record.filter(|record| record.goal == goal) else { return true };
    let ConversionPhase::Failed { again_at, .. } = record.phase else { return false };
    match &record.spared {
        None => again_at <= env.cx.now().wall,
        Some(spared) => {
            let revisions = interrupted_revisions(env, name);
            !revisions.is_empty() && revisions.is_disjoint(spared)
        }
    }
}

/// Whether the data of the volume with this stored name is in place, and stays there.
pub(in crate::brain) fn can_convert(env: &Env, name: &str) -> bool {
    let is_moving = holder(env, name).is_some_and(|(_, volume)| move_of(env, &volume.id).is_some());
    !(is_moving || env.state.is_awaited(name) || is_missing(env, name))
}

/// The revisions of the services whose tasks a conversion stops. It lets a job finish, so jobs are left out.
pub(in crate::brain) fn interrupted_revisions(env: &Env, name: &str) -> BTreeSet<u64> {
    let mut revisions = BTreeSet::new();
    for (task, service) in mounting_tasks(env, name) {
        let has_tasks = service.replicas > 0 || service.mode == Mode::Global;
        if has_tasks && !service.is_batch() && !service.runs_once() {
            let document = env.state.documents().get(&task.app);
            revisions.extend(document.and_then(|document| document.revisions.get(&task.service)));
        }
    }
    revisions
}

/// The part of a volume's `ties` that mounts it. A conversion stays on the machine, so the other tasks keep running.
pub(in crate::brain) fn mounting_ties(env: &Env, name: &str, ties: &Ties) -> Ties {
    let mounting = mounting_tasks(env, name).into_iter().map(|(task, _)| task);
    let tasks: BTreeSet<TaskId> = mounting.filter(|task| ties.tasks.contains(task)).collect();

    let has_task = |first: &TaskId| tasks.iter().any(|task| task.app == first.app && task.service == first.service);
    let services = ties.services.iter().filter(|(first, _)| has_task(first)).cloned().collect();
    Ties { volumes: BTreeSet::from([name.to_string()]), tasks, services, is_bound: ties.is_bound }
}

fn mounting_tasks<'a>(env: &'a Env, name: &str) -> Vec<(TaskId, &'a ServiceSpec)> {
    let machine = holder(env, name).map(|(peer, _)| env.state.machine_name(&peer)).unwrap_or_default();
    let mut tasks = tasks_tied_to(env, name);
    tasks.retain(|(task, service)| {
        service.container.mounts.task_names(task, &machine).iter().any(|(mounted, _)| mounted == name)
    });
    tasks
}

//! Finds what must move together with a volume.
//!
//! A task runs on the machine of all its volumes, and tasks that share a network namespace run on one machine. The group
//! is the closure of both rules.

use std::collections::BTreeSet;

use crate::base::ids::{ClaimId, TaskId};
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::volumes::{self, is_bound, tasks_tied_to};
use crate::effect::RequestError;
use crate::market::bidder::LocalClaim;
use crate::model::ServiceSpec;
use crate::model::namespace::unqualify;
use crate::model::volume_move::{MOVED_TASKS_MAX, MOVED_VOLUMES_MAX, MovedVolume, VolumeMove};
use crate::steward::array;

/// The volumes and the desired tasks of a move.
pub(super) struct Group {
    pub volumes: Vec<MovedVolume>,
    pub tasks: Vec<TaskId>,
}

/// The group of one of this machine's volumes, by its stored name.
pub(super) fn group_of(env: &Env, agent: &Agent, first: &str) -> Result<Group, RequestError> {
    let (me, shown, machine) = (env.cx.me(), unqualify(first).1, env.state.machine_name(&env.cx.me()));
    let (mut queue, mut seen) = (vec![first.to_string()], BTreeSet::from([first.to_string()]));
    let (mut volumes, mut tasks) = (Vec::new(), BTreeSet::new());
    while let Some(name) = queue.pop() {
        let Some((_, volume)) = volumes::holder(env, &name).filter(|(holder, _)| *holder == me) else { continue };
        let tied = tasks_tied_to(env, &name);
        match tied.iter().find(|(task, service)| is_bound(task, service, &name, &machine)) {
            Some((task, _)) if name == first => {
                return Err(RequestError::Invalid(format!(
                    "volume {shown} belongs to its machine, because {}.{} has one on each machine",
                    task.app.name, task.service
                )));
            }
            Some(_) => continue,
            None => {}
        }
        // The copy of a block volume reserves its own space.
        let is_block = env.state.index().volumes.copies.get(&volume.id).is_some();
        let size = if is_block { 0 } else { env.state.index().volumes.size(&me, &volume.id) };
        volumes.push(MovedVolume { id: volume.id, name: name.clone(), made_at: volume.made_at, size, is_block });
        let mut related: Vec<String> = Vec::new();
        for (task, service) in tied {
            let names = service.container.mounts.task_names(&task, &machine);
            related.extend(names.into_iter().map(|(name, _)| name));
            if array::is_own(&task.slot, service.replicas) {
                tasks.insert(task);
            }
        }
        // A running task may be of an earlier revision, with other volumes.
        let specs = live_claims(agent).filter_map(|mine| mine.spec.as_ref());
        let specs = specs.filter(|spec| spec.volumes.values().any(|id| *id == volume.id));
        related.extend(specs.flat_map(|spec| spec.volumes.keys().cloned()));
        queue.extend(related.into_iter().filter(|name| seen.insert(name.clone())));
        if volumes.len() > MOVED_VOLUMES_MAX || tasks.len() > MOVED_TASKS_MAX {
            return Err(RequestError::Denied(format!(
                "volume {shown} is tied to more than {MOVED_VOLUMES_MAX} volumes or {MOVED_TASKS_MAX} tasks, which \
                 is the limit of one move"
            )));
        }
    }
    Ok(Group { volumes, tasks: tasks.into_iter().collect() })
}

/// The current specification of a task's service, unless it was removed.
pub(super) fn desired_service<'a>(env: &'a Env, task: &TaskId) -> Option<&'a ServiceSpec> {
    env.state.desired_service(&task.app, &task.service)
}

fn live_claims(agent: &Agent) -> impl Iterator<Item = &LocalClaim> {
    agent.bidder().claims.values().filter(|mine| !mine.claim.state.has_ended())
}

/// This machine's live claims that use a volume of the move, and those whose network namespace they have joined.
pub(super) fn users_of<'a>(agent: &'a Agent, record: &VolumeMove) -> Vec<&'a LocalClaim> {
    let uses = |mine: &LocalClaim| match &mine.spec {
        Some(spec) => spec.volumes.values().any(|id| record.has(id)),
        // The specification was lost with a damaged ledger.
        None => record.tasks.contains(&mine.claim.task),
    };
    let guests = live_claims(agent).filter(|mine| uses(mine));
    let owners: BTreeSet<ClaimId> = guests.filter_map(|mine| mine.claim.network_of).collect();
    live_claims(agent).filter(|mine| uses(mine) || owners.contains(&mine.claim.id)).collect()
}

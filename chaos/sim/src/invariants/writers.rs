//! No volume is written by two tasks of its slot, in any generation of their app. The exception is a service that asks
//! for `start-first` on volumes that all its replicas share.

use rialto_protocol::base::ids::{ClaimId, TaskId};
use rialto_protocol::model::{ServiceSpec, TaskSpec};

use super::settles;
use crate::World;

fn slot_of(task: &TaskId) -> [&str; 4] {
    [&task.app.namespace, &task.app.name, &task.service, &task.slot].map(String::as_str)
}

/// The stored names of the volumes that a task may write to.
fn written(spec: &TaskSpec) -> impl Iterator<Item = String> {
    let writable = spec.container.mounts.volumes.iter().filter(|volume| !volume.read_only);
    writable.filter_map(|volume| Some(volume.name.as_ref()?.stored(&spec.task.app)))
}

/// Checks a new container against the others on its machine.
pub(crate) fn made(world: &World, machine: usize, claim: ClaimId, spec: &TaskSpec) -> Result<(), String> {
    let (task, live) = (&spec.task, &world.machines[machine].executor.live);
    for name in written(spec) {
        let is_rival = |other: &TaskSpec| {
            slot_of(&other.task) == slot_of(task)
                && other.volumes.get(&name) == spec.volumes.get(&name)
                && written(other).any(|own| own == name)
        };
        let Some((_, rival)) = live.iter().find(|(id, other)| **id != claim && is_rival(&other.spec)) else { continue };
        let is_allowed = settles::look(world, machine).is_some_and(|view| {
            let view = view.in_namespace(&task.app.namespace);
            let service = view.services_of(&task.app.name).and_then(|app| app.services.get(&task.service));
            service.is_some_and(ServiceSpec::shares_volumes_in_rollouts)
        });
        if !is_allowed {
            let (old, new) = (rival.spec.attempt, spec.attempt);
            return Err(format!("attempts {old} and {new} of {task} both write to volume {name} on m{machine}"));
        }
    }
    Ok(())
}

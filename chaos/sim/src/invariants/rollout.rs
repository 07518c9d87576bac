//! A rollout never takes down more tasks than its policy allows, which is one batch.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::model::{RolloutPolicy, Sequence};

use crate::World;
use crate::executor::Phase;

/// Counts the slots of a service that have a running container.
pub fn running(world: &World, app: &str, service: &str) -> usize {
    running_with(world, app, service, &BTreeMap::new())
}

/// Counts the slots whose running container has all these environment variables.
pub fn running_with(world: &World, app: &str, service: &str, environment: &BTreeMap<String, String>) -> usize {
    let live = world.machines.iter().flat_map(|machine| machine.executor.live.values());
    let of = live.filter(|one| one.spec.task.app.name == app && one.spec.task.service == service);
    let of = of.filter(|one| environment.iter().all(|(key, value)| one.spec.environment.get(key) == Some(value)));
    let slots = of.filter(|one| one.phase == Phase::Running).map(|one| one.spec.task.slot.clone());
    slots.collect::<BTreeSet<String>>().len()
}

/// Returns how many of `wanted` tasks a rollout may take down at once. With `is_bad`, the new revision exits at once,
/// so starting it first does not help.
pub fn at_once(policy: &RolloutPolicy, wanted: usize, is_bad: bool) -> usize {
    let of = |back: bool| {
        let pace = policy.pace(back);
        match (pace.parallelism, pace.order) {
            (_, Sequence::StartFirst) if !is_bad => 0,
            (0, _) => wanted,
            (some, _) => (some as usize).min(wanted),
        }
    };
    match is_bad {
        // A task that exits at once has briefly counted as running, so the next batch starts before its exit is known.
        // A failed rollout may also be rolled back, at the rollback's own pace.
        true => (2 * of(false).max(of(true))).min(wanted),
        false => of(false),
    }
}

/// Returns an error if too few tasks are running.
pub fn too_few(world: &World, app: &str, service: &str, wanted: usize, at_once: usize) -> Result<(), String> {
    let running = running(world, app, service);
    match running + at_once < wanted {
        true => {
            Err(format!("{running} of {wanted} tasks of {app}.{service} run, and at most {at_once} may be missing"))
        }
        false => Ok(()),
    }
}

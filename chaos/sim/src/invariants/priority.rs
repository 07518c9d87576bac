//! Priority order: among pending tasks with the same need, none starts before all those with a higher priority.

use crate::World;

/// An app whose pending tasks compete for the same resources.
#[derive(Clone, Debug)]
pub struct Contender {
    pub app: String,
    pub priority: i32,
    pub tasks: usize,
}

impl Contender {
    /// The app's number of containers.
    pub fn has(&self, world: &World) -> usize {
        world.machines.iter().map(|machine| machine.executor.of_app(&self.app)).sum()
    }
}

/// Describes a contender that has containers while one with a higher priority still waits, if there is one.
pub fn out_of_turn(world: &World, contenders: &[Contender]) -> Option<String> {
    let waits = contenders.iter().filter(|one| one.has(world) < one.tasks).max_by_key(|one| one.priority)?;
    let other = contenders.iter().find(|other| other.priority < waits.priority && other.has(world) > 0)?;
    Some(format!(
        "{} of priority {} has {} of {} tasks while {} of priority {} has {} of {}",
        other.app,
        other.priority,
        other.has(world),
        other.tasks,
        waits.app,
        waits.priority,
        waits.has(world),
        waits.tasks
    ))
}

//! P4: finished work stays finished. Once all peers can know that a task completed, no restart makes it run again.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::TaskId;

use super::settles;
use crate::World;

/// The exit codes of a task that was stopped: by a drain, a machine removal or a hostile member. It is killed if it
/// outlasts its grace period. Such a task must run again.
const STOPPED: [i32; 2] = [128 + 15, 128 + 9];

/// The finished tasks, each with its number of starts.
#[derive(Debug)]
pub struct Finished(BTreeMap<TaskId, usize>);

impl Finished {
    /// Collects the batch tasks that had finished by `until_ms`, in the view of a serving machine.
    pub fn look(world: &World, until_ms: u64) -> Option<Self> {
        let view = settles::reader(world)?;
        let mut finished = BTreeMap::new();
        for (task, service) in settles::batch_tasks(&view) {
            let runs = world.promises.history.of(&task);
            let done = |ended: Option<(u64, Option<i32>)>| {
                ended.is_some_and(|(at, code)| {
                    at <= until_ms && code.is_some_and(|code| !STOPPED.contains(&code)) && service.finishes(code)
                })
            };
            if runs.iter().any(|run| done(run.ended)) {
                finished.insert(task, runs.len());
            }
        }
        Some(Self(finished))
    }

    /// Describes a finished task that was started again, if there is one.
    pub fn again(&self, world: &World) -> Option<String> {
        let more = |(task, before): (&TaskId, &usize)| {
            let runs = world.promises.history.of(task).len();
            (runs > *before).then(|| format!("{task} had finished, but was started {} more times", runs - before))
        };
        self.0.iter().find_map(more)
    }
}

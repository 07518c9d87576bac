//! P4: finished work stays finished. Once all peers can know that a task completed, no restart makes it run again.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::TaskId;
use rialto_protocol::view::TaskFilter;

use super::history::Run;
use super::settles;
use crate::World;

/// The finished tasks, each with its number of starts.
#[derive(Debug)]
pub struct Finished(BTreeMap<TaskId, usize>);

impl Finished {
    /// Collects the batch tasks that had finished by `until_ms`, in the view of a serving machine.
    pub fn look(world: &World, until_ms: u64) -> Option<Self> {
        let view = settles::reader(world)?;
        // An interrupted task must run again, unless the stop is its outcome, as at a deadline or a disk limit.
        let rows = view.tasks(&TaskFilter { all: true, ..TaskFilter::default() });
        let outcomes: BTreeSet<String> =
            rows.into_iter().filter(|row| row.done && row.state == "exited").filter_map(|row| row.claim).collect();
        let counts = |run: &Run| !world.promises.history.was_interrupted(run) || outcomes.contains(&run.claim.hex());
        let mut finished = BTreeMap::new();
        for (task, service) in settles::batch_tasks(&view) {
            let runs = world.promises.history.of(&task);
            let done = |ended: Option<(u64, Option<i32>)>| {
                ended.is_some_and(|(at, code)| at <= until_ms && code.is_some() && service.finishes(code))
            };
            if runs.iter().any(|run| done(run.ended) && counts(run)) {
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

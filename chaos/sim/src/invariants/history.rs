//! The record of every container run. It is the ground truth for the P4 checks.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::{ClaimId, TaskId};

/// One run of a container.
#[derive(Clone, Debug)]
pub struct Run {
    pub claim: ClaimId,
    pub machine: usize,
    pub attempt: u32,
    pub made_ms: u64,
    /// The end time and the exit code. A container that died with its machine has no code.
    pub ended: Option<(u64, Option<i32>)>,
}

/// All containers that were ever created.
#[derive(Debug, Default)]
pub struct History {
    runs: BTreeMap<TaskId, Vec<Run>>,
    tasks: BTreeMap<ClaimId, TaskId>,
    /// The machines whose disks were rolled back. They may not know that a claim already had a container.
    forked: BTreeSet<usize>,
    /// The claims whose container was ended by a stop, an expired lease or an eviction.
    interrupted: BTreeSet<ClaimId>,
}

impl History {
    /// Records a new container. A claim may get a second one only if its machine lost power before it could record the
    /// first.
    pub fn made(
        &mut self,
        at_ms: u64,
        machine: usize,
        claim: ClaimId,
        task: TaskId,
        attempt: u32,
    ) -> Result<(), String> {
        if self.tasks.insert(claim, task.clone()).is_some() {
            let runs = self.runs.entry(task.clone()).or_default();
            let before = runs.iter().rposition(|run| run.claim == claim && matches!(run.ended, Some((_, None))));
            let Some(before) = before else {
                if self.forked.contains(&machine) {
                    runs.push(Run { claim, machine, attempt, made_ms: at_ms, ended: None });
                    return Ok(());
                }
                return Err(format!("m{machine} created a second container for a claim of {task}"));
            };
            runs.remove(before);
        }
        self.runs.entry(task).or_default().push(Run { claim, machine, attempt, made_ms: at_ms, ended: None });
        Ok(())
    }

    /// Records that a machine's disk was rolled back.
    pub fn forked(&mut self, machine: usize) {
        self.forked.insert(machine);
    }

    /// Records a container's exit.
    pub fn ended(&mut self, claim: ClaimId, at_ms: u64, code: i32) {
        self.end(claim, at_ms, Some(code));
    }

    /// Records that a stop, an expired lease or an eviction caused a container's exit.
    pub(crate) fn interrupted(&mut self, claim: ClaimId) {
        self.interrupted.insert(claim);
    }

    pub(crate) fn was_interrupted(&self, run: &Run) -> bool {
        self.interrupted.contains(&run.claim)
    }

    /// Records that a container died with its machine.
    pub fn vanished(&mut self, claim: ClaimId, at_ms: u64) {
        self.end(claim, at_ms, None);
    }

    fn end(&mut self, claim: ClaimId, at_ms: u64, code: Option<i32>) {
        let Some(runs) = self.tasks.get(&claim).and_then(|task| self.runs.get_mut(task)) else { return };
        if let Some(run) = runs.iter_mut().rev().find(|run| run.claim == claim) {
            run.ended = Some((at_ms, code));
        }
    }

    /// The runs of a task, oldest first.
    pub fn of(&self, task: &TaskId) -> &[Run] {
        self.runs.get(task).map_or(&[], Vec::as_slice)
    }

    /// Every task that ever ran.
    pub fn all(&self) -> impl Iterator<Item = (&TaskId, &[Run])> {
        self.runs.iter().map(|(task, runs)| (task, runs.as_slice()))
    }
}

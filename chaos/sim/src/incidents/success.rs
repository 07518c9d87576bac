//! What must be true of the containers when a result says "succeeded".
//!
//! Without faults, the result is checked as it is defined. Under faults, a judge may not have heard that a task has
//! ended, so it cannot know how long the task was ready. It still must not count a task that never was.

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_protocol::api::plan::{Change, plan};
use rialto_protocol::base::ids::TaskId;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::releases::{APP, VERSION};
use super::stops::LAG_MS;
use super::truth::{Task, Truth};

/// Without faults, the observer reads a result within this many ms after the state that was judged.
const READ_MS: u64 = 1_000;

/// What a change has asked for.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    /// A deploy or a rollback. `is_whole` is false for the rollback of one service.
    Definition { before: Option<Arc<AppSpec>>, after: Arc<AppSpec>, is_whole: bool },
    /// A restart of the services whose restart count differs.
    Restart { before: Arc<AppSpec>, after: Arc<AppSpec> },
    /// A change of the numbers of replicas.
    Size { before: Arc<AppSpec>, after: Arc<AppSpec> },
    /// A drain, with the tasks that served on the machine and their time to become stable, in ms.
    Drain { machine: usize, served: Vec<(TaskId, u64)> },
}

/// The facts against which a success is checked.
pub(super) struct Evidence<'a> {
    pub truth: &'a Truth,
    /// The definition that each command has left, with the time of the command.
    pub definitions: &'a [(u64, Arc<AppSpec>)],
    pub asked_ms: u64,
    pub now_ms: u64,
}

impl Evidence<'_> {
    pub fn check(&self, goal: &Goal) -> Result<(), String> {
        match goal {
            Goal::Definition { before, after, is_whole } => self.check_definition(before.as_deref(), after, *is_whole),
            Goal::Restart { before, after } => self.check_restart(before, after),
            Goal::Size { before, after } => self.check_size(before, after),
            Goal::Drain { machine, served } => self.check_drain(*machine, served),
        }
    }

    fn check_definition(&self, before: Option<&AppSpec>, after: &AppSpec, is_whole: bool) -> Result<(), String> {
        for change in plan(APP, before, after).services {
            let name = &change.service;
            let Some(spec) = after.services.get(name) else { continue };
            if spec.replicas == 0 {
                continue;
            }

            if change.change != Change::Unchanged {
                self.check_service(after, name, spec, 0)?;
            } else if is_whole && (!spec.is_batch() || is_awaited(after, name)) {
                // A change must not succeed over a service that an earlier one has left broken. The earlier failure of
                // a job that nothing waits for is only a warning.
                let mut tasks = self.truth.tasks_of(name).filter(|task| has_version(task, spec));
                if !tasks.any(|task| has_done_its_part(after, spec, task)) {
                    return Err(format!("no task of the unchanged service {name} has ever worked"));
                }
            }
        }
        Ok(())
    }

    fn check_restart(&self, before: &AppSpec, after: &AppSpec) -> Result<(), String> {
        for (name, spec) in &after.services {
            let is_restarted = before.services.get(name).is_some_and(|earlier| earlier.restarts != spec.restarts);
            if is_restarted && spec.replicas > 0 {
                self.check_service(after, name, spec, self.asked_ms)?;
            }
        }
        Ok(())
    }

    /// Checks one changed service. Only tasks that were made at `made_ms` or later count.
    fn check_service(&self, app: &AppSpec, name: &str, spec: &ServiceSpec, made_ms: u64) -> Result<(), String> {
        let mut tasks = self.truth.tasks_of(name).filter(|task| has_version(task, spec) && task.made_ms >= made_ms);
        if spec.is_batch() {
            if tasks.any(|task| has_done_its_part(app, spec, task)) {
                return Ok(());
            }
            return Err(format!("the job {name} has not started, or another service still waits for its success"));
        }

        let stable = count_slots(tasks.filter(|task| self.is_stable(task, spec.stable_after_ms())));
        let wanted = self.fewest_replicas(name, spec);
        if stable < wanted {
            return Err(format!("only {stable} of {wanted} replicas of {name} are new, ready and stable"));
        }
        Ok(())
    }

    /// A service that grows must have its replicas. They may have any version, because a rollout may be held up.
    fn check_size(&self, before: &AppSpec, after: &AppSpec) -> Result<(), String> {
        for (name, spec) in &after.services {
            let has_grown = before.services.get(name).is_some_and(|earlier| earlier.replicas < spec.replicas);
            if !has_grown || spec.is_batch() {
                continue;
            }

            let ready = count_slots(self.truth.tasks_of(name).filter(|task| self.is_stable(task, 0)));
            let wanted = self.fewest_replicas(name, spec);
            if ready < wanted {
                return Err(format!("only {ready} of {wanted} replicas of {name} are ready"));
            }
        }
        Ok(())
    }

    fn check_drain(&self, machine: usize, served: &[(TaskId, u64)]) -> Result<(), String> {
        let stays = |task: &&Task| task.machine == machine && task.made_ms <= self.asked_ms && !task.is_gone;
        if let Some(task) = self.truth.tasks.iter().find(stays) {
            return Err(format!("{} is still on m{machine}", task.id));
        }

        // A fault can end a task before its handover, or leave no machine that could take it.
        if !self.truth.is_calm_since(self.asked_ms) {
            return Ok(());
        }

        for (id, stable_ms) in served {
            // One successor may crash again while the drain waits for another.
            let mut successors = self.truth.tasks.iter().filter(|task| task.id == *id && task.machine != machine);
            if !successors.any(|task| task.was_ready(stable_ms.saturating_sub(LAG_MS), self.asked_ms, self.now_ms)) {
                return Err(format!("{id} has no successor that is ready and stable"));
            }
        }
        Ok(())
    }

    fn is_stable(&self, task: &Task, stable_ms: u64) -> bool {
        if !self.truth.is_calm_since(self.asked_ms) {
            return task.ready_ms.is_some();
        }
        task.was_ready(stable_ms.saturating_sub(LAG_MS), self.now_ms.saturating_sub(READ_MS), self.now_ms)
    }

    /// The replicas that a service must have. Another command may have scaled it down, but a stop is no success.
    fn fewest_replicas(&self, name: &str, spec: &ServiceSpec) -> usize {
        // Under faults, an earlier command may take effect later.
        let since_ms = if self.truth.is_calm_since(self.asked_ms) { self.asked_ms } else { 0 };
        let later = self.definitions.iter().filter(|(at_ms, _)| *at_ms >= since_ms);
        let sizes = later.filter_map(|(_, app)| app.services.get(name)).map(|service| service.replicas);
        sizes.filter(|replicas| *replicas > 0).fold(spec.replicas, u32::min) as usize
    }
}

/// Whether a task has become ready, or is a job that has got as far as a deploy waits for.
fn has_done_its_part(app: &AppSpec, spec: &ServiceSpec, task: &Task) -> bool {
    if !spec.is_batch() {
        return task.ready_ms.is_some();
    }
    task.has_succeeded || !is_awaited(app, &task.id.service)
}

fn is_awaited(app: &AppSpec, name: &str) -> bool {
    app.services.values().any(|other| other.depends_on.contains_key(name))
}

fn has_version(task: &Task, spec: &ServiceSpec) -> bool {
    spec.environment.get(VERSION) == Some(&task.version)
}

fn count_slots<'a>(tasks: impl Iterator<Item = &'a Task>) -> usize {
    tasks.map(Task::slot).collect::<BTreeSet<u32>>().len()
}

//! Selects the tasks that a retry runs again.

use std::collections::BTreeMap;

use super::View;
use crate::api::{JobRun, JobState, JobTask, TaskCounts};
use crate::effect::RequestError;
use crate::model::{AppSpec, Guard, Overlap, ServiceSpec};
use crate::steward::retry::{TASKS_MAX, last_attempt};

/// What a retry concerns.
#[derive(Debug, Default)]
pub struct RetrySelection {
    /// The IDs of the runs whose results show whether the retry has succeeded.
    pub runs: Vec<String>,
    /// See [`Retry::tasks`](crate::event::Retry::tasks).
    pub tasks: BTreeMap<String, BTreeMap<String, u32>>,
}

fn has_failures(run: &JobRun) -> bool {
    run.counts.failed + run.counts.cancelled > 0
}

impl View<'_> {
    /// Selects the failed and cancelled tasks of the runs that a name means, or `with_succeeded` all that have ended.
    ///
    /// # Errors
    ///
    /// Fails if the name means no run, or if the settings of a job rule the retry out.
    pub fn tasks_to_retry(&self, name: &str, with_succeeded: bool) -> Result<RetrySelection, RequestError> {
        let runs = self.runs_to_retry(name);
        let document = runs.first().and_then(|run| self.living_of(Some(run.app.as_str())).next());
        let Some((_, document)) = document else {
            return Err(RequestError::NotFound(format!("run or task {name}")));
        };

        let is_meant =
            |task: &&JobTask| task.state.has_ended() && (with_succeeded || task.state != JobState::Succeeded);
        let mut selection = RetrySelection::default();
        let mut room = TASKS_MAX;
        for run in &runs {
            let mut tasks: Vec<JobTask> = run.tasks.iter().filter(is_meant).take(room).cloned().collect();
            let Some(spec) = document.spec.services.get(&run.service) else { continue };
            if tasks.is_empty() {
                continue;
            }

            let siblings = self.runs_under(&format!("{}.{}", run.app, run.service));
            let whole = siblings.iter().find(|other| other.id == run.id).unwrap_or(run);
            let refused = refusal(spec, whole, &siblings, run.counts).or_else(|| self.step_refusal(document, run));
            if let Some(refusal) = refused.or_else(|| unsized_refusal(&document.spec, run, &tasks)) {
                return Err(RequestError::Invalid(format!("cannot retry {}: {refusal}", run.name)));
            }

            // The members of a gang are useless without each other.
            if spec.gang {
                tasks.clone_from(&whole.tasks);
            }
            room = room.saturating_sub(tasks.len());
            for task in tasks {
                // The tasks of a run can belong to several jobs.
                let service = task.task.split('.').nth(1).unwrap_or(&run.service);
                let entries = self.brain.index().slots(&document.app, service).and_then(|slots| slots.get(&task.slot));
                let attempt = last_attempt(entries, document.outcome(service, &task.slot));
                selection.tasks.entry(service.into()).or_default().insert(task.slot.clone(), attempt);
            }
            selection.runs.push(run.id.clone());
        }

        // The jobs that depend on a retried one go on after it. Without a retry, the runs have their results anyway.
        let others = runs.iter().filter(|run| selection.runs.is_empty() || run.state == JobState::Queued);
        let others: Vec<String> = others.map(|run| run.id.clone()).collect();
        selection.runs.extend(others);
        Ok(selection)
    }

    /// The runs that a retry of `name` means.
    fn runs_to_retry(&self, name: &str) -> Vec<JobRun> {
        let latest = self.runs_named(name);
        if latest.iter().any(has_failures) {
            return latest;
        }

        // `APP.SERVICE` is also the only name of the run that a deploy starts, which a requested run may have followed.
        let own = self.runs_under(name).into_iter().find(|run| run.name == name && has_failures(run));
        own.map_or(latest, |own| vec![own])
    }
}

/// Refuses the tasks of a stopped schedule that have never started. Without replicas, an array would run as one task.
fn unsized_refusal(spec: &AppSpec, run: &JobRun, tasks: &[JobTask]) -> Option<String> {
    let is_stopped =
        |name: &str| spec.services.get(name).is_some_and(|job| job.replicas == 0 && job.schedule.is_some());
    let step = tasks.iter().find(|task| task.machine.is_none() && is_stopped(task.service()))?.service();
    Some(format!("{step} is stopped; run `rialto start {}` first", run.app))
}

/// Why a part of `run` with the counts `named` cannot run again. `siblings` are all runs of its job, oldest first.
fn refusal(spec: &ServiceSpec, run: &JobRun, siblings: &[JobRun], named: TaskCounts) -> Option<String> {
    let job = format!("{}.{}", run.app, run.service);
    if spec.guard() == Some(Guard::Once) {
        return Some(format!("with exactly_once, a run never starts twice; start another with `rialto job run {job}`"));
    }
    if spec.gang && !run.state.has_ended() {
        return Some(format!("other members of its gang have not ended; run `rialto job cancel {job}` first"));
    }

    // Replicas would start every task that the stop has cancelled.
    let is_stopped = spec.replicas == 0 && run.run.is_none();
    if is_stopped && !spec.gang && named.cancelled + named.running < run.counts.cancelled + run.counts.running {
        return Some(format!("the job is stopped; retry its whole run with `rialto job retry {job}`"));
    }

    let mut others = siblings.iter().filter(|other| other.id != run.id);
    match spec.schedule.as_ref()?.overlap {
        Overlap::Allow => None,
        Overlap::Forbid => {
            let active = others.find(|other| other.counts.queued + other.counts.running > 0)?;
            Some(format!("its schedule forbids overlaps; wait until {} has ended, or cancel it", active.name))
        }
        Overlap::Replace => {
            let later = others.rfind(|other| other.submitted_at_ms > run.submitted_at_ms)?;
            Some(format!("the later run {} has replaced it", later.name))
        }
    }
}

//! Shows each run of a pipeline as one run of its first step, with the tasks of all steps.

use super::View;
use super::runs::sum_up;
use crate::api::{FailedRun, JobRun, JobState, JobTask, RunResult};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::pipeline_of;
use crate::ledger::Document;
use crate::membership::State;
use crate::model::ServiceSpec;
use crate::model::schedule::instant_of;
use crate::steward::pipeline::{Pipeline, Stage};
use crate::steward::run::Job;
use crate::steward::{array, cron};

impl View<'_> {
    /// Like [`View::runs_of`]. The first step of a pipeline has its whole runs, and the others have no part of them.
    pub(super) fn whole_runs_of(&self, document: &Document, name: &str, spec: &ServiceSpec) -> Vec<JobRun> {
        let mut runs = self.runs_of(document, name, spec);
        let Some(pipeline) = pipeline_of(&self.brain.env, document, name) else { return runs };

        let needed = pipeline.needed_runs();
        runs.retain_mut(|found| {
            let Some(run) = found.run.clone() else { return true };
            let is_scheduled = instant_of(&run).is_some();
            if !is_scheduled && !pipeline.knows(&run) {
                // A user has requested only this later step.
                return true;
            }

            // An old run may have lost the claims of some steps, and would then show a wrong result.
            let is_complete = !is_scheduled || !pipeline.knows(&run) || needed.contains(&run);
            let is_shown = spec.first_step().is_none() && is_complete;
            if is_shown {
                self.add_steps(document, &pipeline, &run, found);
            }
            is_shown
        });
        runs
    }

    /// Like [`View::runs_of`], for a later step. It includes the runs in which the step still waits for its turn.
    /// A run in which an earlier step is broken is blocked and has no tasks, so that no older run stands in for it.
    pub(super) fn step_runs_of(&self, document: &Document, name: &str, spec: &ServiceSpec) -> Vec<JobRun> {
        let mut runs = self.runs_of(document, name, spec);
        let first = spec.first_step().and_then(|first| document.spec.services.get_key_value(first));
        let Some((first, first_spec)) = first else { return runs };

        let pipeline = pipeline_of(&self.brain.env, document, name);
        for mut part in self.whole_runs_of(document, first, first_spec) {
            let Some(run) = part.run.clone() else { continue };
            part.tasks.retain(|task| task.service() == name);
            let broken = pipeline.as_ref().and_then(|pipeline| pipeline.broken_before(name, &run));
            if part.tasks.is_empty() && broken.is_none() {
                continue;
            }

            part.name = format!("{}.{name}.{run}", part.app);
            part.id = cron::run_id(&document.app, name, &run);
            part.service = name.into();
            sum_up(&mut part);
            if let Some(step) = broken.filter(|_| part.tasks.is_empty()) {
                part.state = JobState::Queued;
                part.blocked = true;
                part.reason = Some(format!("{step} has not succeeded in that run"));
            }

            runs.retain(|other| other.run != part.run);
            runs.push(part);
        }
        runs.order_by_key(|run| run.submitted_at_ms);
        runs
    }

    /// Gives `found` the tasks of all steps of a run. A step that a failure keeps from starting has none.
    fn add_steps(&self, document: &Document, pipeline: &Pipeline<'_>, run: &str, found: &mut JobRun) {
        let is_away = |machine: &PeerId| self.brain.members().state(machine) > State::Suspect;
        let mut placement = Vec::new();

        found.tasks.clear();
        for (step, stage) in pipeline.steps.iter().zip(pipeline.stages(run)) {
            if matches!(stage, Stage::Absent | Stage::Forgotten | Stage::Blocked) {
                continue;
            }
            if matches!(stage, Stage::Due | Stage::Active) {
                placement.extend(self.reasons(&document.app, step.name));
            }

            let outcomes = document.outcomes_by_slot(step.name);
            let job = Job {
                spec: step.spec,
                revision: 0,
                claims: step.claims,
                outcomes: outcomes.as_deref(),
                is_away: &is_away,
            };
            for (index, slot) in (1..).zip(array::slots(Some(run), step.size(run))) {
                let verdict = job.task(&slot, stage.is_open());
                let name = format!("{}.{}.{slot}", document.app.name, step.name);

                let mut task = self.job_task(name, (index, slot), &verdict);
                if task.state == JobState::Cancelled && task.reason.is_none() {
                    task.reason = Some(format!("cancelled before the end of {}", step.name));
                }
                found.tasks.push(task);
            }
        }

        found.reason = placement.into_iter().next();
        sum_up(found);
    }

    /// Why a later step cannot run again alone in `run`, which is its part of a pipeline's run.
    pub(super) fn step_refusal(&self, document: &Document, run: &JobRun) -> Option<String> {
        let name = run.run.as_deref()?;
        let pipeline = pipeline_of(&self.brain.env, document, &run.service)?;
        let broken = pipeline.broken_before(&run.service, name)?;

        let whole = format!("{}.{}.{name}", run.app, pipeline.steps.first()?.name);
        Some(format!("{broken} has not succeeded in that run; retry all its steps with `rialto job retry {whole}`"))
    }

    /// The latest run with a result, if the service `name` is the first step of a pipeline.
    fn last_whole_run(&self, document: &Document, name: &str) -> Option<JobRun> {
        document.spec.services.get(name)?.own_schedule()?;
        let pipeline = pipeline_of(&self.brain.env, document, name)?;

        let mut found = JobRun::default();
        self.add_steps(document, &pipeline, pipeline.last_ended(false)?, &mut found);
        Some(found)
    }

    /// The result of the latest run of the pipeline that begins with `name`.
    pub(super) fn pipeline_result(&self, document: &Document, name: &str) -> Option<RunResult> {
        let run = self.last_whole_run(document, name)?;
        let task = deciding_task(&run)?;
        Some(build!(RunResult {
            task: task.task.clone(),
            succeeded: run.state == JobState::Succeeded,
            cancelled: run.state == JobState::Cancelled,
            exit_code: task.exit_code,
            reason: cause(task),
            ended_at: run.ended_at_ms.map(rfc3339),
        }))
    }

    /// The latest run of the pipeline that begins with `name`, if it has failed.
    pub(super) fn failed_pipeline(&self, document: &Document, name: &str) -> Option<FailedRun> {
        let run = self.last_whole_run(document, name).filter(|run| run.state == JobState::Failed)?;
        let task = deciding_task(&run)?;
        Some(build!(FailedRun {
            app: document.app.name.clone(),
            service: name.into(),
            task: task.task.clone(),
            reason: cause(task).unwrap_or_default(),
        }))
    }
}

/// The last task of a run that has succeeded, and else the first one that explains its result.
fn deciding_task(run: &JobRun) -> Option<&JobTask> {
    match run.state {
        JobState::Succeeded => run.tasks.last(),
        state => run.tasks.iter().find(|task| task.state == state),
    }
}

/// Why a task has not succeeded, with the name of the step that has failed.
fn cause(task: &JobTask) -> Option<String> {
    let reason = task.reason.as_ref()?;
    Some(if task.state == JobState::Failed { format!("{reason} in {}", task.service()) } else { reason.clone() })
}

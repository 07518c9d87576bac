//! Reports schedules whose latest run has failed, and failed jobs that other services depend on.

use crate::api::{AppList, Apps, FailedRun};
use crate::brain::revision_of;
use crate::ledger::Document;
use crate::model::namespace::cli_for;
use crate::model::{Claim, Condition, Outcome};
use crate::steward::last_run::last_result;
use crate::view::{Reach, View, is_apart};

/// Maximum number of jobs with their own warning.
const WARNINGS_MAX: usize = 10;

impl View<'_> {
    /// Like [`View::apps`], with the failed runs of their schedules.
    pub fn app_list(&self) -> AppList {
        build!(AppList { list: Apps { apps: self.apps() }, failed_runs: self.failed_runs(None) })
    }

    /// The active schedules of the named app, or of all apps, whose latest run has failed.
    pub fn failed_runs(&self, app: Option<&str>) -> Vec<FailedRun> {
        let apps = self.living_of(app).map(|(_, document)| document);
        let services = apps.flat_map(|document| document.spec.services.keys().map(move |name| (document, name)));
        services.filter_map(|(document, name)| self.failed_run(document, name)).collect()
    }

    /// The latest run of an active schedule, if it has failed and no dispatched run has succeeded since.
    pub(super) fn failed_run(&self, document: &Document, service: &str) -> Option<FailedRun> {
        let spec = document.spec.services.get(service).filter(|spec| spec.schedule.is_some() && spec.replicas > 0)?;
        let slots = self.brain.index().slots(&document.app, service)?;
        let claim: &Claim = &last_result(spec, slots, self.brain.env.majority_now().wall)?.claim;
        let is_repeat = |outcome: &Outcome| outcome.exit_code == Some(0) && outcome.ended_at > claim.ended_at;
        if claim.exit_code == Some(0) || document.outcomes_of(service).any(is_repeat) {
            return None;
        }
        let reason = match claim.oom_killed {
            true => "out of memory".into(),
            false => ending(claim.exit_code, claim.reason.as_deref()),
        };
        Some(build!(FailedRun {
            app: document.app.name.clone(),
            service: service.into(),
            task: claim.task.to_string(),
            reason,
        }))
    }

    /// One warning for each failed schedule, and for each failed job whose success another service depends on.
    pub(super) fn job_warnings(&self, reach: Reach) -> Vec<String> {
        let mut warnings = self.services_within(reach).filter_map(|(document, name)| {
            let app = &document.app;
            let (subject, reason, task) = match self.failed_run(document, name) {
                Some(run) => ("the last scheduled run of", run.reason, run.task),
                None => {
                    let outcome = failed_dependency(document, name)?;
                    let task = format!("{}.{name}.{}", app.name, outcome.slot);
                    ("the dependency", ending(outcome.exit_code, outcome.reason.as_deref()), task)
                }
            };
            let (job, cli) = (self.titled(&app.namespace, format!("{}.{name}", app.name)), cli_for(&app.namespace));
            Some(format!("{subject} {job} failed ({reason}); see `{cli} logs {task}`"))
        });
        let mut shown: Vec<String> = warnings.by_ref().take(WARNINGS_MAX).collect();
        if let more @ 1.. = warnings.count() {
            shown.push(format!("further jobs that have failed: {more}; see `rialto ps -A --all`"));
        }
        shown
    }
}

/// A failed outcome of a job's current revision, if a service with replicas depends on the job's success.
fn failed_dependency<'a>(document: &'a Document, job: &str) -> Option<&'a Outcome> {
    let services = &document.spec.services;
    let spec = services.get(job).filter(|spec| spec.is_batch() && spec.replicas > 0 && services.len() > 1)?;
    let failed = document.outcomes_of(job).find(|outcome| {
        outcome.exit_code != Some(0) && !is_apart(&outcome.slot) && outcome.revision == revision_of(document, job, spec)
    })?;
    let mut conditions = services.values().filter(|one| one.replicas > 0).filter_map(|one| one.depends_on.get(job));
    conditions.any(|condition| *condition == Condition::ServiceCompletedSuccessfully).then_some(failed)
}

pub(super) fn ending(exit_code: Option<i32>, reason: Option<&str>) -> String {
    exit_code.map_or_else(|| reason.unwrap_or("it did not finish").into(), |code| format!("exit code {code}"))
}

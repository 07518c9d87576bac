//! Reports schedules whose latest run has failed, and failed jobs.

use crate::api::{AppList, Apps, FailedRun};
use crate::brain::{revision_of, steward};
use crate::ledger::Document;
use crate::model::namespace::cli_for;
use crate::model::{Claim, Condition, Outcome};
use crate::steward::last_run::last_result;
use crate::steward::{array, retry};
use crate::view::findings::of_service;
use crate::view::{Finding, View, is_apart};

impl View<'_> {
    /// Like [`View::apps`], with the failed runs of their schedules.
    pub fn app_list(&self) -> AppList {
        let failed_runs = self.failed_runs(None);
        build!(AppList { list: Apps { apps: self.apps() }, failed_runs, unsuccessful_runs: self.unsuccessful_runs() })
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
        if let Some(failed) = self.failed_pipeline(document, service) {
            return Some(failed);
        }

        // A pipeline has one result. But a step that is retried without a limit keeps its run from having any.
        let is_step = spec.first_step().is_some() || !document.spec.steps_of(service).is_empty();
        if is_step && spec.retries_max().is_some() {
            return None;
        }

        let slots = self.brain.index().slots(&document.app, service)?;
        let claim: &Claim = &last_result(spec, slots, self.brain.env.majority_now().wall)?.claim;
        // The retry of one scheduled task says nothing about the others.
        let is_repeat = |outcome: &Outcome| {
            let is_requested = array::instant(&outcome.slot).is_none();
            is_requested && outcome.exit_code == Some(0) && outcome.ended_at > claim.ended_at
        };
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

    /// A job that has failed, or whose latest scheduled or requested run has.
    pub(super) fn job_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let app = &document.app;
        let spec = &document.spec.services[name];
        let failure = |what: &str, reason: &str, task: &str| {
            of_service(Finding::JOB_FAILED, app, name, |job| format!("{what} {job} failed ({reason})"))
                .cured_by(format!("see `{} logs {task}`", cli_for(&app.namespace)))
        };
        if spec.schedule.is_some() {
            let run = self.failed_run(document, name)?;
            return Some(failure("the last scheduled run of", &run.reason, &run.task));
        }
        let needed = failed_dependency(document, name);
        let revision = revision_of(document, name, spec);
        let outcomes = || document.outcomes_of(name).filter(|outcome| !retry::is_retry(outcome));
        let run_of = |outcome: &Outcome| array::parts(&outcome.slot).0.map(String::from);
        let latest = outcomes().filter(|outcome| is_apart(&outcome.slot)).max_by_key(|outcome| outcome.ended_at);
        let latest = latest.and_then(run_of);
        let counts = |outcome: &Outcome| match is_apart(&outcome.slot) {
            true => run_of(outcome) == latest,
            // A later requested run replaces the result of the job's own tasks.
            false => latest.is_none() && spec.replicas > 0,
        };
        let failed =
            outcomes().filter(|outcome| outcome.exit_code != Some(0) && !outcome.is_cancelled() && counts(outcome));
        let outcome = needed.or(failed.max_by_key(|outcome| outcome.revision == revision))?;
        let is_outdated = !is_apart(&outcome.slot) && outcome.revision != revision;
        // The new revision runs the slot again, and its outcome then replaces this one.
        let runs_again = || {
            let wanted = steward::shown_slots(&self.brain.env, app, document, name, spec);
            spec.is_batch() && wanted.contains(&outcome.slot)
        };
        if is_outdated && !runs_again() {
            return None;
        }
        let reason = ending(outcome.exit_code, outcome.reason.as_deref());
        let what = if needed.is_some() { "the dependency" } else { "the job" };
        let mut finding = failure(what, &reason, &format!("{}.{name}.{}", app.name, outcome.slot));
        finding.stage = outcome.revision;
        finding.is_uncertain = is_outdated;
        Some(finding)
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

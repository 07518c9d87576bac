//! Lists the scheduled services with their latest results and their next runs.

use super::View;
use super::failed_jobs::ending;
use crate::api::{RunResult, ScheduleList, ScheduleRow};
use crate::base::time::rfc3339;
use crate::ledger::Document;
use crate::membership::State;
use crate::model::{ClaimState, Outcome, ServiceSpec};
use crate::steward::last_run::last_result;
use crate::steward::{array, retry};

impl View<'_> {
    /// The scheduled services of the view's namespace.
    pub fn schedules(&self) -> ScheduleList {
        let rows = self.living_of(None).flat_map(|(_, document)| {
            let services = document.spec.services.iter();
            services.filter_map(move |(name, service)| self.schedule_row(document, name, service))
        });
        build!(ScheduleList { schedules: rows.collect() })
    }

    fn schedule_row(&self, document: &Document, name: &str, service: &ServiceSpec) -> Option<ScheduleRow> {
        let schedule = service.own_schedule()?;
        let steps = document.spec.steps_of(name);
        let (stopped, now) = (service.replicas == 0, self.brain.env.majority_now().wall);
        let jobs = std::iter::once(name).chain(steps.iter().skip(1).copied());
        let claims =
            jobs.filter_map(|job| self.brain.index().slots(&document.app, job)).flat_map(|slots| slots.values());
        let last_run = if steps.is_empty() {
            self.last_run(document, name, service, now)
        } else {
            self.pipeline_result(document, name)
        };
        let running = claims.flatten().filter(|entry| {
            entry.claim.state == ClaimState::Running && self.brain.members().state(&entry.owner) <= State::Suspect
        });
        Some(build!(ScheduleRow {
            app: document.app.name.clone(),
            service: name.into(),
            cron: schedule.cron.clone(),
            time_zone: if schedule.time_zone.is_empty() { "UTC".into() } else { schedule.time_zone.clone() },
            stopped,
            running: running.count() as u32,
            last_run,
            next_run: schedule.instants().filter(|_| !stopped).and_then(|times| times.after(now)).map(rfc3339),
        }))
    }

    fn last_run(&self, document: &Document, name: &str, service: &ServiceSpec, now: u64) -> Option<RunResult> {
        let result = |slot: &str, exit_code: Option<i32>, reason: String, ended_at: Option<u64>| {
            let (task, succeeded) = (format!("{}.{name}.{slot}", document.app.name), exit_code == Some(0));
            let reason = Some(reason).filter(|_| !succeeded);
            let at = ended_at.map(rfc3339);
            (ended_at, build!(RunResult { task, succeeded, cancelled: false, exit_code, reason, ended_at: at }))
        };
        let slots = self.brain.index().slots(&document.app, name);
        let recorded = last_dispatched(document, name);

        // An outcome of the same run is a cancellation or a failed retry, which no success of another task makes good.
        let recorded_run = recorded.and_then(|outcome| array::instant(&outcome.slot));
        let deciding = slots.and_then(|slots| last_result(service, slots, now));
        let scheduled = deciding.filter(|entry| array::instant(&entry.claim.task.slot) != recorded_run).map(|entry| {
            let claim = &entry.claim;
            let reason = if claim.oom_killed {
                "out of memory".into()
            } else {
                ending(claim.exit_code, claim.reason.as_deref())
            };
            result(&claim.task.slot, claim.exit_code, reason, claim.ended_at)
        });
        let dispatched = recorded.map(|one| {
            let reason = ending(one.exit_code, one.reason.as_deref());
            let (ended_at, mut found) = result(&one.slot, one.exit_code, reason, one.ended_at);
            found.cancelled = !found.succeeded && one.is_cancelled();
            (ended_at, found)
        });
        scheduled.into_iter().chain(dispatched).max_by_key(|(ended_at, _)| *ended_at).map(|(_, result)| result)
    }
}

/// The outcome that decides the dispatched run which ended last: a cancellation or else a failure, if it has one.
fn last_dispatched<'a>(document: &'a Document, service: &'a str) -> Option<&'a Outcome> {
    // A scheduled task that has succeeded in a retry says nothing about the others of its run.
    let is_partial = |outcome: &Outcome| array::instant(&outcome.slot).is_some() && outcome.has_succeeded();
    let counts = |outcome: &&Outcome| {
        array::parts(&outcome.slot).0.is_some() && !retry::is_retry(outcome) && !is_partial(outcome)
    };
    let dispatched = || document.outcomes_of(service).filter(counts);
    let run = array::parts(&dispatched().max_by_key(|outcome| outcome.ended_at)?.slot).0;
    let of_run = dispatched().filter(|outcome| array::parts(&outcome.slot).0 == run);
    of_run.max_by_key(|outcome| (outcome.is_cancelled(), outcome.exit_code != Some(0), outcome.ended_at))
}

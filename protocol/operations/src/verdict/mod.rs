//! Whether a deploy has succeeded. `watch` reads the result for sources and followed images. A client applies the
//! [`Rules`] only if its peer is too old to have results.

pub(crate) mod watch;

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::TaskRow;
use rialto_protocol::model::{AppSpec, Condition, Restart, ServiceSpec};
use rialto_protocol::steward::array;

/// A task that has exited this many times is in a crash loop.
const CRASHES: usize = 3;
/// The same for a job with unlimited retries. It often retries on purpose, until another service has started.
pub const JOB_CRASHES: usize = 8;

/// Which ends of an app's tasks fail its deploy.
pub struct Rules {
    /// The long-running services.
    lasting: BTreeSet<String>,
    /// The jobs without a schedule.
    jobs: BTreeMap<String, Job>,
}

/// The treatment of a job's failures.
struct Job {
    /// Whether its first failure is final.
    runs_once: bool,
    /// Whether it is retried without a limit, and no service waits for its success.
    may_loop: bool,
}

impl Rules {
    pub fn new(spec: &AppSpec) -> Self {
        let lasting = spec.services.iter().filter(|(_, service)| !service.is_batch()).map(|(name, _)| name.clone());
        let dependencies = spec.services.values().flat_map(|service| &service.depends_on);
        let awaited = dependencies.filter(|(_, condition)| **condition == Condition::ServiceCompletedSuccessfully);
        let awaited: BTreeSet<&String> = awaited.map(|(name, _)| name).collect();
        let job = |(name, service): (&String, &ServiceSpec)| {
            // Only its steward can tell whether a failure in a gang that restarts together is final.
            let is_judged = service.restart == Restart::No && service.restarts_together();
            let has_limit = service.batch.retries.is_some() || is_judged;
            let runs_once = service.restart == Restart::No && !has_limit;
            (name.clone(), Job { runs_once, may_loop: !runs_once && !has_limit && !awaited.contains(name) })
        };
        let jobs = spec.services.iter().filter(|(_, service)| service.is_batch() && service.schedule.is_none());
        Self { lasting: lasting.collect(), jobs: jobs.map(job).collect() }
    }

    pub fn is_lasting(&self, row: &TaskRow) -> bool {
        self.lasting.contains(&row.service)
    }

    pub fn is_job(&self, row: &TaskRow) -> bool {
        self.job_of(row).is_some()
    }

    /// Returns whether this is the last attempt of a job's task, and has failed.
    pub fn is_failed_job(&self, row: &TaskRow) -> bool {
        let Some(job) = self.job_of(row) else { return false };
        // The steward may repeat a task that its machine has interrupted.
        let is_own_fault = row.state == "exited" || row.state == "failed" && row.started_at.is_none();
        !row.outdated && row.exit_code != Some(0) && (row.done || job.runs_once && is_own_fault)
    }

    /// The job of a task. A dispatched run is not part of a deploy.
    fn job_of(&self, row: &TaskRow) -> Option<&Job> {
        self.jobs.get(&row.service).filter(|_| array::parts(&row.slot).0.is_none())
    }

    /// Returns the ends of the first task that is in a crash loop. `rows` are the attempts since the deploy.
    pub fn crash_loop<'a>(&self, rows: impl Iterator<Item = &'a TaskRow>) -> Option<Vec<&'a TaskRow>> {
        let mut ends: BTreeMap<&str, Vec<&TaskRow>> = BTreeMap::new();
        for row in rows.filter(|row| !row.outdated && matches!(row.state.as_str(), "exited" | "failed")) {
            ends.entry(&row.task).or_default().push(row);
        }
        ends.into_values().find(|rows| match self.job_of(rows[0]) {
            // A job that has succeeded at last is not in a loop.
            Some(job) => job.may_loop && rows.len() >= JOB_CRASHES && rows.iter().all(|row| row.exit_code != Some(0)),
            None => self.is_lasting(rows[0]) && rows.len() >= CRASHES,
        })
    }
}

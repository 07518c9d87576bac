//! Decides when deployed tasks are ready, and detects crash loops and failed jobs.
//!
//! A task with a health check is ready when it is healthy. Any other task is ready once it has run for [`SETTLED`]. A
//! job is ready when one of its tasks is, or has succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use rialto_operations::verdict::Rules;
use rialto_protocol::api::{TaskRow, has_ended};
use rialto_protocol::model::AppSpec;

use super::progress::is_up;
use crate::commands::ps::state;

/// A program that cannot run usually exits within this time.
const SETTLED: Duration = Duration::from_secs(1);

/// Tracks the readiness of a deploy's tasks.
pub struct Readiness {
    rules: Rules,
    /// The claims that existed before the change.
    before: BTreeSet<String>,
    /// The claims and the [`attempt`]s that had ended before the change.
    ended_before: BTreeSet<String>,
    /// When each running claim was first seen.
    seen: BTreeMap<String, Instant>,
}

/// A task in a crash loop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    pub task: String,
    times: usize,
    state: String,
    /// Whether it exited with code 0 every time.
    pub succeeds: bool,
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.succeeds {
            return write!(f, "{} keeps exiting with code 0: it ended {} times", self.task, self.times);
        }
        write!(f, "{} keeps crashing: it ended {} times; last state: {}", self.task, self.times, self.state)
    }
}

impl Readiness {
    pub fn new(spec: &AppSpec) -> Self {
        Self { rules: Rules::new(spec), before: BTreeSet::new(), ended_before: BTreeSet::new(), seen: BTreeMap::new() }
    }

    /// Ignores the claims that existed before the change.
    pub fn ignore_existing(&mut self, rows: &[TaskRow]) {
        self.before = rows.iter().filter_map(|row| row.claim.clone()).collect();
        let ended = rows.iter().filter(|row| has_ended(row));
        self.ended_before = ended.flat_map(|row| row.claim.clone().into_iter().chain([attempt(row)])).collect();
    }

    /// Returns whether an attempt had ended before the change.
    pub fn is_old(&self, row: &TaskRow) -> bool {
        has_ended(row) && self.ended_before.contains(&row.claim.clone().unwrap_or_else(|| attempt(row)))
    }

    /// Returns whether an attempt has ended without success, and belongs to an earlier change or revision.
    pub fn is_old_failure(&self, row: &TaskRow) -> bool {
        has_ended(row) && row.exit_code != Some(0) && (row.outdated || self.is_old(row))
    }

    pub fn is_failed_job(&self, row: &TaskRow) -> bool {
        self.rules.is_failed_job(row)
    }

    /// Returns the time until the new tasks have run for [`SETTLED`], or `None` if they have.
    pub fn left(&mut self, rows: &[TaskRow], now: Instant) -> Option<Duration> {
        let is_new = |row: &&TaskRow| row.claim.as_ref().is_some_and(|claim| !self.before.contains(claim));
        let new: Vec<&TaskRow> = rows.iter().filter(is_new).collect();
        let succeeded = new.iter().filter(|row| row.state == "exited" && row.exit_code == Some(0));
        let succeeded: BTreeSet<&String> = succeeded.map(|row| &row.service).collect();
        let mut seen = BTreeMap::new();
        let (mut lasting, mut jobs) = (None, BTreeMap::new());
        for row in new.into_iter().filter(|row| row.state == "running" && row.health.is_none()) {
            let claim = row.claim.clone().unwrap_or_default();
            let since = self.seen.get(&claim).copied().unwrap_or(now);
            seen.insert(claim, since);
            if self.rules.is_lasting(row) {
                lasting = lasting.max(Some(since));
            } else if self.rules.is_job(row) && !succeeded.contains(&row.service) {
                let first = jobs.entry(&row.service).or_insert(since);
                *first = since.min(*first);
            }
        }
        self.seen = seen;
        let since = jobs.into_values().chain(lasting).max()?;
        SETTLED.checked_sub(now.saturating_duration_since(since)).filter(|left| !left.is_zero())
    }

    /// Returns whether all updated tasks of `APP.SERVICE` are ready.
    pub fn has_canaries(&mut self, service: &str, rows: &[TaskRow], now: Instant) -> bool {
        let is_meant = |row: &&TaskRow| row.task.strip_prefix(service).is_some_and(|rest| rest.starts_with('.'));
        let live = rows.iter().filter(is_meant).filter(|row| !row.outdated && !row.lost && !has_ended(row));
        let changed: Vec<TaskRow> = live.cloned().collect();
        !changed.is_empty() && changed.iter().all(is_up) && self.left(&changed, now).is_none()
    }

    /// Returns the first task that is in a crash loop.
    pub fn crash(&self, rows: &[TaskRow]) -> Option<Crash> {
        let is_new = |row: &TaskRow| row.claim.as_ref().is_none_or(|claim| !self.before.contains(claim));
        let is_success = |row: &TaskRow| self.rules.is_job(row) && row.exit_code == Some(0) && !self.is_old(row);
        let rows = self.rules.crash_loop(rows.iter().filter(|row| is_new(row) || is_success(row)))?;
        let last = rows.iter().max_by_key(|row| row.attempt)?;
        let why = last.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        let succeeds = rows.iter().all(|row| row.exit_code == Some(0));
        Some(Crash { task: last.task.clone(), times: rows.len(), state: format!("{}{why}", state(last)), succeeds })
    }
}

/// Identifies an attempt whose claim may have been garbage-collected.
fn attempt(row: &TaskRow) -> String {
    format!("{}#{}", row.task, row.attempt)
}

#[cfg(test)]
mod tests {
    use rialto_operations::verdict::JOB_CRASHES;
    use rialto_protocol::model::{Restart, ServiceSpec};

    use super::*;

    fn row(claim: &str, state: &str) -> TaskRow {
        let row = serde_json::json!({
            "task": "shop.web.1", "app": "shop", "service": "web", "slot": "1", "machine": null, "state": state,
            "address": null, "ports": [], "attempt": 1, "started_at": null, "claim": claim,
            "exit_code": (state == "exited").then_some(1),
        });
        serde_json::from_value(row).unwrap()
    }

    fn readiness() -> Readiness {
        let service = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
        Readiness::new(&AppSpec { services: BTreeMap::from([("web".to_string(), service)]), single_run: false })
    }

    #[test]
    fn a_task_is_ready_after_running_briefly() {
        let mut readiness = readiness();
        let now = Instant::now();
        assert_eq!(readiness.left(&[row("a", "running")], now), Some(SETTLED));
        assert_eq!(readiness.left(&[row("a", "running")], now + SETTLED), None);
        assert_eq!(
            readiness.left(&[row("b", "running")], now + SETTLED),
            Some(SETTLED),
            "a new claim restarts the timer"
        );
        let healthy = TaskRow { health: Some("healthy".into()), ..row("c", "running") };
        assert_eq!(readiness.left(&[healthy], now), None);
        readiness.ignore_existing(&[row("old", "running")]);
        assert_eq!(readiness.left(&[row("old", "running")], now), None);
    }

    #[test]
    fn canaries_are_ready_after_running_briefly() {
        let old = TaskRow { outdated: true, ..row("old", "running") };
        let sick = TaskRow { health: Some("starting".into()), ..row("new", "running") };
        let now = Instant::now();
        for (new, are_there) in [
            (None, false),
            (Some(row("new", "accepted")), false),
            (Some(row("new", "exited")), false),
            (Some(sick), false),
            (Some(row("new", "running")), true),
        ] {
            let mut readiness = readiness();
            readiness.ignore_existing(std::slice::from_ref(&old));
            let rows: Vec<TaskRow> = [old.clone()].into_iter().chain(new).collect();
            assert!(!readiness.has_canaries("shop.web", &rows, now), "{rows:?}");
            assert_eq!(readiness.has_canaries("shop.web", &rows, now + SETTLED), are_there, "{rows:?}");
        }
    }

    fn job(restart: Restart) -> Readiness {
        let service = ServiceSpec { replicas: 1, restart, ..ServiceSpec::default() };
        Readiness::new(&AppSpec { services: BTreeMap::from([("web".to_string(), service)]), single_run: false })
    }

    #[test]
    fn only_the_last_attempt_fails_a_job() {
        let interrupted = TaskRow { started_at: Some("2026-01-01T00:00:00Z".into()), ..row("a", "failed") };
        for (restart, row, expected) in [
            (Restart::No, row("a", "exited"), true),
            (Restart::No, row("a", "failed"), true),
            (Restart::No, interrupted, false),
            (Restart::No, row("a", "stopped"), false),
            (Restart::No, TaskRow { outdated: true, ..row("a", "exited") }, false),
            (Restart::No, TaskRow { slot: "r1234567".into(), ..row("a", "exited") }, false),
            (Restart::No, TaskRow { exit_code: Some(0), done: true, ..row("a", "exited") }, false),
            (Restart::OnFailure, row("a", "exited"), false),
            (Restart::OnFailure, TaskRow { done: true, ..row("a", "exited") }, true),
        ] {
            assert_eq!(job(restart).is_failed_job(&row), expected, "{restart:?} {row:?}");
        }
    }

    #[test]
    fn a_job_is_ready_once_one_task_has_run_briefly_and_may_retry_longer() {
        let (mut readiness, now) = (job(Restart::OnFailure), Instant::now());
        assert_eq!(readiness.left(&[row("a", "running")], now), Some(SETTLED));
        assert_eq!(readiness.left(&[row("a", "running"), row("b", "running")], now + SETTLED), None);
        let mut exits: Vec<TaskRow> = (0..JOB_CRASHES).map(|claim| row(&claim.to_string(), "exited")).collect();
        assert!(readiness.crash(&exits[1..]).is_none() && readiness.crash(&exits).is_some());
        exits.push(TaskRow { exit_code: Some(0), ..row("last", "exited") });
        assert_eq!(readiness.crash(&exits), None);
    }

    #[test]
    fn an_attempt_stays_old_after_its_claim_is_collected() {
        let mut readiness = job(Restart::No);
        readiness.ignore_existing(&[row("a", "exited"), row("b", "running")]);
        assert!(
            readiness.is_old(&row("a", "exited")) && readiness.is_old(&TaskRow { claim: None, ..row("a", "exited") })
        );
        assert!(!readiness.is_old(&row("b", "exited")) && !readiness.is_old(&row("c", "exited")));
    }

    #[test]
    fn three_exits_are_a_crash_loop() {
        let mut readiness = readiness();
        let rows = [row("a", "exited"), row("b", "exited"), row("c", "exited"), row("d", "running")];
        let crash = readiness.crash(&rows).unwrap();
        assert_eq!(crash.to_string(), "shop.web.1 keeps crashing: it ended 3 times; last state: exited (1)");
        readiness.ignore_existing(&rows[..1]);
        assert_eq!(readiness.crash(&rows), None);
    }
}

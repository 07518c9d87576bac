//! Decides when deployed tasks are ready, and detects crash loops.
//!
//! A task with a health check is ready when it is healthy. Any other task is ready once it has run for [`SETTLED`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use rialto_protocol::api::{TaskRow, has_ended};
use rialto_protocol::model::AppSpec;

use super::progress::is_up;
use crate::commands::ps::state;

/// A program that cannot run usually exits within this time.
const SETTLED: Duration = Duration::from_secs(1);
/// A task that has exited this many times is in a crash loop.
const CRASHES: usize = 3;

/// Tracks the readiness of a deploy's tasks.
pub struct Readiness {
    /// The long-running services.
    lasting: BTreeSet<String>,
    /// The claims that existed before the change.
    before: BTreeSet<String>,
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
        let lasting = spec.services.iter().filter(|(_, service)| !service.is_batch()).map(|(name, _)| name.clone());
        Self { lasting: lasting.collect(), before: BTreeSet::new(), seen: BTreeMap::new() }
    }

    /// Ignores the claims that existed before the change.
    pub fn ignore_existing(&mut self, rows: &[TaskRow]) {
        self.before = rows.iter().filter_map(|row| row.claim.clone()).collect();
    }

    /// Returns the time until every new task has run for [`SETTLED`], or `None` if all have.
    pub fn left(&mut self, rows: &[TaskRow], now: Instant) -> Option<Duration> {
        let lasting = |row: &&TaskRow| row.state == "running" && self.lasting.contains(&row.service);
        let unchecked = rows.iter().filter(lasting).filter(|row| row.health.is_none());
        let new: Vec<String> =
            unchecked.filter_map(|row| row.claim.clone()).filter(|claim| !self.before.contains(claim)).collect();
        self.seen.retain(|claim, _| new.contains(claim));
        let since = new.into_iter().map(|claim| *self.seen.entry(claim).or_insert(now)).max()?;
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
        let mut ended: BTreeMap<&str, Vec<&TaskRow>> = BTreeMap::new();
        for row in rows.iter().filter(|row| self.lasting.contains(&row.service) && !row.outdated) {
            let is_new = row.claim.as_ref().is_none_or(|claim| !self.before.contains(claim));
            if is_new && matches!(row.state.as_str(), "exited" | "failed") {
                ended.entry(&row.task).or_default().push(row);
            }
        }
        let (task, rows) = ended.into_iter().find(|(_, rows)| rows.len() >= CRASHES)?;
        let last = rows.iter().max_by_key(|row| row.attempt)?;
        let why = last.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        let succeeds = rows.iter().all(|row| row.exit_code == Some(0));
        Some(Crash { task: task.into(), times: rows.len(), state: format!("{}{why}", state(last)), succeeds })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::model::ServiceSpec;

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

//! Selects the latest runs among those that several files and machines name.
//!
//! A run can have many lines: a retry ends it again, and a new steward or a restarted one repeats the last. The line with
//! the latest end counts. The others only add what its writer no longer knew.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::facts::RunFact;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{RUNS_MAX, RunHistory, RunHistoryQuery, RunHistoryRow};

const LIMIT_DEFAULT: usize = 100;

/// What one machine knows of the ended runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MachineRuns {
    pub runs: Vec<RunFact>,
    /// The reasons why runs may be missing.
    pub gaps: BTreeSet<String>,
}

/// A run's name and its serial.
type RunId = (String, String);

/// The latest runs that match a query. It holds one more than the limit, which shows that another page exists.
#[derive(Debug)]
pub struct RunSelection {
    query: RunHistoryQuery,
    since: u64,
    limit: usize,
    /// The runs that have not ended, each with its place in the queue.
    open: BTreeMap<RunId, (RunFact, Option<u32>)>,
    /// The ended runs by their cursors, and the cursor of each.
    ended: BTreeMap<String, RunFact>,
    cursors: BTreeMap<RunId, String>,
}

fn id_of(run: &RunFact) -> RunId {
    (run.run.clone(), run.serial.clone())
}

/// A text that sorts by the time of the run's end.
fn cursor_of(run: &RunFact) -> String {
    format!("{:016x}.{}.{}", run.ended_at.unwrap_or(0), run.run, run.serial)
}

impl RunSelection {
    /// No run that ended before `horizon` is selected.
    pub fn new(query: RunHistoryQuery, horizon: u64) -> Self {
        let since = query.since.unwrap_or(0).max(horizon);
        let limit = query.limit.unwrap_or(LIMIT_DEFAULT).clamp(1, RUNS_MAX);
        Self { query, since, limit, open: BTreeMap::new(), ended: BTreeMap::new(), cursors: BTreeMap::new() }
    }

    /// The earliest end that can still be selected.
    pub fn earliest(&self) -> u64 {
        let oldest = self.ended.values().next().filter(|_| self.ended.len() > self.limit);
        oldest.and_then(|run| run.ended_at).unwrap_or(self.since)
    }

    fn is_meant(&self, run: &RunFact) -> bool {
        let mut parts = run.run.split('.');
        let app = parts.next();
        let service = parts.next();
        let allows = |wanted: &Option<String>, found: Option<&str>| wanted.is_none() || wanted.as_deref() == found;
        allows(&self.query.app, app)
            && allows(&self.query.service, service)
            && allows(&self.query.user, run.user.as_deref())
    }

    /// Offers a run that has not ended. It hides its earlier results, so call this before [`RunSelection::offer`].
    pub fn offer_open(&mut self, run: RunFact, queue_position: Option<u32>) {
        if self.is_meant(&run) {
            self.open.insert(id_of(&run), (run, queue_position));
        }
    }

    /// Offers a run that has ended.
    pub fn offer(&mut self, mut run: RunFact) {
        if run.ended_at < Some(self.earliest()) || !self.is_meant(&run) {
            return;
        }
        if self.query.before.as_ref().is_some_and(|before| cursor_of(&run) >= *before) {
            return;
        }

        let id = id_of(&run);
        if let Some(known) = self.cursors.get(&id).and_then(|cursor| self.ended.remove(cursor)) {
            run = merged(known, run);
        }
        let cursor = cursor_of(&run);
        self.cursors.insert(id, cursor.clone());
        self.ended.insert(cursor, run);

        if self.ended.len() > self.limit + 1
            && let Some((_, oldest)) = self.ended.pop_first()
        {
            self.cursors.remove(&id_of(&oldest));
        }
    }

    /// The ended runs, for the machine that merges all answers.
    pub fn into_ended(self) -> Vec<RunFact> {
        self.ended.into_values().collect()
    }

    /// The response, without its gaps.
    pub fn into_history(mut self, now: u64) -> RunHistory {
        let mut next = None;
        if self.ended.len() > self.limit {
            self.ended.pop_first();
            next = self.ended.keys().next().cloned();
        }

        let ended = self.ended.into_values().rev().filter(|run| !self.open.contains_key(&id_of(run)));
        let ended: Vec<RunHistoryRow> = ended.map(|run| row(run, None, now)).collect();

        let mut open: Vec<(RunFact, Option<u32>)> = Vec::new();
        if self.query.before.is_none() {
            open.extend(self.open.into_values());
        }
        open.sort_by_key(|(run, _)| std::cmp::Reverse(run.requested_at));

        let open = open.into_iter().map(|(run, position)| row(run, position, now));
        RunHistory { runs: open.chain(ended).collect(), next, gaps: Vec::new() }
    }
}

/// Combines two lines about one run.
fn merged(one: RunFact, other: RunFact) -> RunFact {
    let rank = |run: &RunFact| (!run.is_inferred, run.ended_at, run.succeeded, run.tasks);
    let (later, earlier) = if rank(&one) >= rank(&other) { (one, other) } else { (other, one) };
    let first = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
    RunFact {
        user: later.user.clone().or(earlier.user),
        requested_at: first(later.requested_at, earlier.requested_at),
        started_at: first(later.started_at, earlier.started_at),
        ..later
    }
}

fn row(run: RunFact, queue_position: Option<u32>, now: u64) -> RunHistoryRow {
    let until = run.ended_at.unwrap_or(now);

    // If a task has finished but its start is no longer known, neither is the wait.
    let has_run = run.succeeded + run.failed > 0;
    let waited_until = run.started_at.or((!has_run).then_some(until));

    RunHistoryRow {
        run: run.run,
        serial: run.serial,
        user: run.user,
        state: run.state,
        reason: run.reason,
        queue_position,
        tasks: run.tasks,
        succeeded: run.succeeded,
        failed: run.failed,
        requested_at: run.requested_at.map(rfc3339),
        started_at: run.started_at.map(rfc3339),
        ended_at: run.ended_at.map(rfc3339),
        waited_ms: run.requested_at.zip(waited_until).map(|(from, to)| to.saturating_sub(from)),
        duration_ms: run.started_at.map(|from| until.saturating_sub(from)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(name: &str, state: &str, ended_at: Option<u64>) -> RunFact {
        RunFact { run: name.into(), state: state.into(), requested_at: Some(1), ended_at, ..RunFact::default() }
    }

    fn history(query: RunHistoryQuery, runs: &[RunFact]) -> RunHistory {
        let mut selection = RunSelection::new(query, 5);
        runs.iter().for_each(|run| selection.offer(run.clone()));
        selection.into_history(100)
    }

    fn names(history: &RunHistory) -> Vec<&str> {
        history.runs.iter().map(|row| row.run.as_str()).collect()
    }

    #[test]
    fn a_retried_run_has_its_latest_result_and_its_first_start() {
        let failed = RunFact { started_at: Some(4), ..run("sweep", "failed", Some(10)) };
        let succeeded = RunFact { started_at: Some(15), ..run("sweep", "succeeded", Some(20)) };
        for lines in [[failed.clone(), succeeded.clone()], [succeeded, failed]] {
            let rows = history(RunHistoryQuery::default(), &lines).runs;
            assert_eq!((rows.len(), rows[0].state.as_str()), (1, "succeeded"));
            assert_eq!((rows[0].waited_ms, rows[0].duration_ms), (Some(3), Some(16)));
        }
    }

    #[test]
    fn an_inferred_end_replaces_no_result() {
        let inferred = RunFact { is_inferred: true, ..run("short", "cancelled", Some(20)) };
        let rows = history(RunHistoryQuery::default(), &[run("short", "succeeded", Some(10)), inferred]).runs;
        assert_eq!((rows.len(), rows[0].state.as_str()), (1, "succeeded"));
    }

    #[test]
    fn a_run_that_waits_again_hides_its_result() {
        let mut selection = RunSelection::new(RunHistoryQuery::default(), 0);
        selection.offer_open(run("sweep", "queued", None), Some(2));
        selection.offer(run("sweep", "failed", Some(10)));
        let rows = selection.into_history(100).runs;
        assert_eq!((rows.len(), rows[0].queue_position, rows[0].waited_ms), (1, Some(2), Some(99)));
    }

    #[test]
    fn pages_lead_to_the_horizon() {
        let runs: Vec<RunFact> = (1..=9).map(|at| run(&format!("r{at}"), "succeeded", Some(at))).collect();
        let query = RunHistoryQuery { limit: Some(3), ..RunHistoryQuery::default() };
        let first = history(query.clone(), &runs);
        let second = history(RunHistoryQuery { before: first.next.clone(), ..query }, &runs);
        assert_eq!((names(&first), names(&second)), (vec!["r9", "r8", "r7"], vec!["r6", "r5"]));
        assert_eq!(second.next, None);
    }

    #[test]
    fn a_name_selects_whole_parts() {
        let runs = ["shop.report.r1", "shop.reports", "shopping.report"].map(|name| run(name, "failed", Some(9)));
        let query =
            RunHistoryQuery { app: Some("shop".into()), service: Some("report".into()), ..RunHistoryQuery::default() };
        assert_eq!(names(&history(query, &runs)), ["shop.report.r1"]);
    }
}

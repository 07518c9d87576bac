//! Notices the ends of the runs that this peer stewards. It looks only at apps that have changed.
//!
//! Reporting an end twice only costs a line, so the watch may forget what it has reported.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::Now;
use rialto_protocol::api::JobState;
use rialto_protocol::base::ids::{AppId, ring};
use rialto_protocol::model::facts::{AppRuns, Fact, RunFact};
use rialto_protocol::view::View;

/// The time from a change of stewards to the review of all apps. The new steward gets their claims meanwhile.
const SWEEP_DELAY_MS: u64 = 15_000;
/// The maximum number of apps in one review, which blocks the brain.
const REVIEWED_MAX: usize = 2_000;
/// An app rests for a millisecond for each task after its review, but no longer than this. A removed app must be
/// reviewed within [`CLAIMS_STAY_MS`].
const REST_MS_MAX: u64 = 10_000;
/// How long after an app's removal its claims are sure to exist, so that a task without one has never run.
const CLAIMS_STAY_MS: u64 = 15_000;
/// How long after an app's removal its runs are reviewed, unless one is still open.
const REMOVED_REVIEWED_MS: u64 = 600_000;
/// The number of reported ends of single runs and removed apps that are remembered at least.
const RECENT_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub struct RunWatch {
    /// The apps to review, each with the earliest time, in monotonic ms.
    due: BTreeMap<AppId, u64>,
    /// The deployed apps with runs, and the others while a run is open.
    watched: BTreeMap<AppId, Watched>,
    /// The marks of the reported ends of all other apps, in two generations.
    recent: [BTreeSet<u64>; 2],
    steward_count: usize,
    sweep_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct Watched {
    /// The runs that have not ended, by serial.
    open: BTreeMap<String, RunFact>,
    /// The marks of the reported ends.
    reported: BTreeSet<u64>,
    rests_until_ms: u64,
}

/// Identifies one end of one run. An inferred end moves with each change of the app, but remains the same end.
fn mark_of(run: &RunFact) -> u64 {
    let at = run.ended_at.filter(|_| !run.is_inferred).unwrap_or(0);
    let mut hash = blake3::Hasher::new();
    hash.update(run.serial.as_bytes()).update(run.state.as_bytes()).update(&at.to_le_bytes());
    ring(hash.finalize().as_bytes())
}

impl RunWatch {
    /// When the next review is due without further changes, in monotonic ms.
    pub fn deadline(&self) -> Option<u64> {
        self.due.values().copied().chain(self.sweep_ms).min()
    }

    /// Has all apps reviewed soon.
    pub fn sweep(&mut self, now: Now) {
        self.sweep_ms.get_or_insert(now.ms + SWEEP_DELAY_MS);
    }

    /// Returns the ends that it has not reported yet.
    pub fn review(&mut self, view: &View<'_>, mut changed: BTreeSet<AppId>, now: Now) -> Vec<Fact> {
        // An earlier steward, or this peer before its restart, may have stopped before it wrote an end.
        let steward_count = view.steward_count();
        if std::mem::replace(&mut self.steward_count, steward_count) != steward_count {
            self.sweep(now);
        }
        if self.sweep_ms.take_if(|sweep_ms| *sweep_ms <= now.ms).is_some() {
            changed.extend(view.known_apps());
            changed.extend(self.watched.keys().cloned());
        }

        for app in changed {
            let due_ms = self.watched.get(&app).map_or(0, |watched| watched.rests_until_ms);
            self.due.insert(app, due_ms);
        }
        let ready = self.due.iter().filter(|(_, due_ms)| **due_ms <= now.ms);
        let ready: Vec<AppId> = ready.map(|(app, _)| app.clone()).take(REVIEWED_MAX).collect();

        let mut facts = Vec::new();
        for app in ready {
            self.due.remove(&app);
            let before = self.watched.remove(&app).unwrap_or_default();
            if let Some(found) = view.stewarded_runs(&app) {
                let owner = found.owner.clone();
                facts
                    .extend(self.compare(app, before, found, now).into_iter().map(|run| Fact::Run(owner.clone(), run)));
            }
        }
        facts
    }

    /// Compares an app's runs with those of its last review, and returns the new ends.
    fn compare(&mut self, app: AppId, mut before: Watched, found: AppRuns, now: Now) -> Vec<RunFact> {
        let removed_ms = found.removed_at.map_or(0, |at| now.wall.saturating_sub(at));
        let is_lasting = !app.is_drawn() && found.removed_at.is_none();
        let task_count: u64 = found.runs.iter().map(|run| u64::from(run.tasks)).sum();

        let mut after = Watched { rests_until_ms: now.ms + task_count.min(REST_MS_MAX), ..Watched::default() };
        let mut ends = Vec::new();
        for mut run in found.runs {
            // The claim of a long run's first task may be gone by now.
            let earlier = before.open.remove(&run.serial);
            let was_open = earlier.is_some();
            run.started_at = run.started_at.into_iter().chain(earlier.and_then(|earlier| earlier.started_at)).min();
            if run.ended_at.is_none() {
                after.open.insert(run.serial.clone(), run);
                continue;
            }

            // A removed app gets no outcomes, so its runs look unfinished once their claims are gone.
            let trusted_ms = if run.is_inferred { CLAIMS_STAY_MS } else { REMOVED_REVIEWED_MS };
            if removed_ms > trusted_ms && !was_open {
                continue;
            }

            let mark = mark_of(&run);
            let is_reported = before.reported.contains(&mark) || self.recent.iter().any(|marks| marks.contains(&mark));
            if is_lasting {
                after.reported.insert(mark);
            } else {
                self.remember(mark);
            }
            if !is_reported {
                ends.push(run);
            }
        }
        ends.extend(before.open.into_values().filter_map(|run| end_of_vanished(run, now)));

        if !after.open.is_empty() || !after.reported.is_empty() {
            self.watched.insert(app, after);
        }
        ends
    }

    fn remember(&mut self, mark: u64) {
        if self.recent[0].len() >= RECENT_MAX {
            self.recent[1] = std::mem::take(&mut self.recent[0]);
        }
        self.recent[0].insert(mark);
    }
}

/// The end of an open run that the ledger no longer shows. `None` for a time of a schedule that was skipped.
fn end_of_vanished(mut run: RunFact, now: Now) -> Option<RunFact> {
    let is_of_deploy = run.run.split('.').count() < 3;
    if !is_of_deploy && run.started_at.is_none() {
        return None;
    }

    let (state, reason) = if is_of_deploy {
        (JobState::Cancelled, "a deploy replaced or removed its job")
    } else {
        (JobState::Unknown, "its tasks were removed before their results were seen")
    };
    run.state = state.name().into();
    run.reason = Some(reason.into());
    run.ended_at = Some(now.wall);
    run.is_inferred = true;
    Some(run)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(serial: &str, state: &str, ended_at: Option<u64>) -> RunFact {
        RunFact { run: "etl.load".into(), serial: serial.into(), state: state.into(), ended_at, ..RunFact::default() }
    }

    /// Reviews one app at 100 s, and returns the states of the new ends.
    fn review(watch: &mut RunWatch, removed_at: Option<u64>, runs: Vec<RunFact>) -> Vec<String> {
        let app = AppId { namespace: "lab".into(), name: "etl".into(), generation: 1 };
        let before = watch.watched.remove(&app).unwrap_or_default();
        let found = AppRuns { removed_at, runs, ..AppRuns::default() };
        let ends = watch.compare(app, before, found, Now { ms: 0, wall: 100_000 });
        ends.into_iter().map(|run| run.state).collect()
    }

    #[test]
    fn each_end_is_reported_once() {
        let mut watch = RunWatch::default();
        assert_eq!(review(&mut watch, None, vec![run("a", "failed", Some(1))]), ["failed"]);
        assert!(review(&mut watch, None, vec![run("a", "failed", Some(1))]).is_empty());
        assert_eq!(review(&mut watch, None, vec![run("a", "failed", Some(2))]), ["failed"]);
        assert!(review(&mut watch, Some(99_000), vec![run("a", "failed", Some(2))]).is_empty());
        assert!(watch.watched.is_empty());
    }

    #[test]
    fn a_run_that_a_deploy_replaces_is_cancelled() {
        let mut watch = RunWatch::default();
        assert!(review(&mut watch, None, vec![run("a", "running", None)]).is_empty());
        assert_eq!(review(&mut watch, None, vec![run("b", "queued", None)]), ["cancelled"]);
    }

    #[test]
    fn only_a_recent_removal_shows_that_a_run_never_started() {
        let inferred = || vec![RunFact { is_inferred: true, ..run("a", "cancelled", Some(1)) }];
        assert!(review(&mut RunWatch::default(), Some(1), inferred()).is_empty());
        assert_eq!(review(&mut RunWatch::default(), Some(99_000), inferred()), ["cancelled"]);
    }
}

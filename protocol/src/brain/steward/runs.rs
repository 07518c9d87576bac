//! Selects the finished single runs that are too old or exceed the limit.

use crate::base::ids::AppId;
use crate::brain::Brain;
use crate::ledger::Document;
use crate::model::pool::sort_for_eviction;

/// A single run is removed this long after it has finished, in ms.
const SINGLE_RUN_MS: u64 = 3_600_000;
/// Maximum number of finished single runs kept.
const SINGLE_RUNS_MAX: usize = 1_000;
/// How long runs may exceed that number, so that they are removed in batches, in ms.
const GATHER_MS: u64 = 500;
/// The outcomes of single runs are recorded together, at most this often, in ms. Nobody waits for them.
const OUTCOMES_MS: u64 = 100;

/// Tracks when the finished runs of this steward exceed their limit.
#[derive(Debug, Default)]
pub(super) struct FinishedRuns {
    /// The number after the last removal, plus the runs that have had an outcome since.
    count: usize,
    /// The monotonic time of the next removal, in ms.
    due_ms: Option<u64>,
    /// The monotonic time at which outcomes were last recorded, in ms.
    recorded_ms: u64,
}

impl FinishedRuns {
    /// Counts a run that may have finished.
    pub(super) fn count(&mut self, now_ms: u64) {
        self.count += 1;
        self.recorded_ms = now_ms;
        if self.count > SINGLE_RUNS_MAX {
            self.due_ms.get_or_insert(now_ms + GATHER_MS);
        }
    }

    /// The earliest monotonic time at which a run's outcomes may be recorded, in ms.
    pub(super) fn outcomes_due_ms(&self, now_ms: u64) -> u64 {
        if now_ms == self.recorded_ms { now_ms } else { self.recorded_ms + OUTCOMES_MS }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.due_ms
    }
}

/// When the last task of a single run ended, in ms since the Unix epoch. `None` for other apps and unfinished runs.
pub(super) fn ended_at(document: &Document) -> Option<u64> {
    if !document.spec.single_run || document.deleted || document.spec.services.is_empty() {
        return None;
    }
    document.spec.services.iter().try_fold(0, |latest, (name, service)| {
        let slots = document.outcomes.get(name).filter(|slots| slots.len() >= service.replicas as usize)?;
        Some(slots.values().filter_map(|outcome| outcome.ended_at).fold(latest, u64::max))
    })
}

impl Brain {
    /// Removes the single runs that finished long ago or exceed the limit.
    pub(super) fn remove_old_runs(&mut self) {
        // Use this peer's own clock for the age, because the machine's may be wrong.
        let (now, kept_ms) = (self.cx.now().ms, SINGLE_RUN_MS.min(self.cx.config().forget_after_ms));
        let mut finished: Vec<(u64, &AppId, bool)> = Vec::new();
        for (app, stewarded) in &mut self.steward.stewarded {
            let Some(last) = stewarded.ended_at else { continue };
            finished.push((last, app, now.saturating_sub(*stewarded.finished_ms.get_or_insert(now)) > kept_ms));
        }
        finished.sort_unstable();
        let surplus = finished.len().saturating_sub(SINGLE_RUNS_MAX);
        if surplus > 0 && !self.state.index().namespaces.is_single() {
            sort_for_eviction(&mut finished, |(_, app, _)| &app.namespace);
        }
        let due = finished.iter().enumerate().filter(|(at, (.., is_old))| *at < surplus || *is_old);
        // A run may have changed since its last reconciliation.
        let has_ended = |app: &&AppId| self.state.documents().get(app).is_some_and(|run| ended_at(run).is_some());
        let due: Vec<AppId> = due.map(|(_, (_, app, _))| *app).filter(has_ended).cloned().collect();
        self.steward.runs = FinishedRuns { count: finished.len() - due.len(), due_ms: None, ..self.steward.runs };
        self.remove_runs(&due, surplus > 0);
    }
}

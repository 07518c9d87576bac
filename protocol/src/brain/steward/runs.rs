//! Selects the finished single runs that are too old or exceed the limit.
//!
//! A busy steward evicts a run within seconds of its end. Recording the outcome first would cost a fifth of the run's
//! CPU time on every peer, so the steward postpones that. The task's machine keeps its claim until the run has an outcome
//! or is evicted, and the claim keeps the task from running again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{Steward, StewardedApp};
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::brain::retention::Retention;
use crate::ledger::Document;
use crate::model::pool::sort_for_eviction;
use crate::model::{AppSpec, Mode, Outcome};
use crate::steward::{array, retry};

/// A single run is removed this long after it has finished, in ms.
const SINGLE_RUN_MS: u64 = 3_600_000;
/// The same while the cluster confines runs. It still replicates two a second, and each takes 35 kB on every peer.
const BUSY_SINGLE_RUN_MS: u64 = 900_000;
/// Maximum number of finished single runs kept.
const SINGLE_RUNS_MAX: usize = 1_000;
/// A detached run that has not succeeded is kept this long for a retry, in ms.
const RETRYABLE_MS: u64 = 7 * 86_400_000;
/// The maximum number of such runs that are kept longer. They count towards [`SINGLE_RUNS_MAX`].
const RETRYABLE_MAX: usize = 200;
/// How long runs may exceed that number, so that they are removed in batches, in ms.
const GATHER_MS: u64 = 250;
/// The outcomes of single runs are recorded together, at most this often, in ms. Nobody waits for them.
const OUTCOMES_MS: u64 = 100;
/// How long a busy steward postpones an outcome, in ms.
const POSTPONE_MS: u64 = 15_000;
/// A steward is busy while this many runs finish within [`BUSY_MS`]. At that rate, it evicts each within [`POSTPONE_MS`].
const BUSY_RUNS: usize = SINGLE_RUNS_MAX / 10;
const BUSY_MS: u64 = POSTPONE_MS / 10;

/// A finished single run whose outcome is not recorded yet.
#[derive(Debug)]
pub(super) struct Postponed {
    /// The spec whose only task has finished.
    spec: Arc<AppSpec>,
    /// When that task ended, in ms since the Unix epoch.
    ended_at: u64,
    /// The monotonic time at which the outcome is recorded, in ms.
    until_ms: u64,
}

/// Tracks when the finished runs of this steward exceed their limit.
#[derive(Debug, Default)]
pub(super) struct FinishedRuns {
    /// The number after the last removal, plus the runs that have had an outcome since.
    count: usize,
    /// The monotonic time of the next removal, in ms.
    due_ms: Option<u64>,
    /// The monotonic time at which outcomes were last recorded, in ms.
    recorded_ms: u64,
    /// The monotonic times at which the latest [`BUSY_RUNS`] runs were counted, in ms.
    latest_ms: VecDeque<u64>,
}

impl FinishedRuns {
    /// Counts a run that has got an outcome, and so may have finished.
    pub(super) fn recorded(&mut self, now_ms: u64, was_postponed: bool) {
        self.recorded_ms = now_ms;
        if !was_postponed {
            self.count(now_ms);
        }
    }

    fn is_busy(&self, now_ms: u64) -> bool {
        self.latest_ms.len() == BUSY_RUNS && now_ms < self.latest_ms[0] + BUSY_MS
    }

    fn count(&mut self, now_ms: u64) {
        self.count += 1;
        if self.latest_ms.len() == BUSY_RUNS {
            self.latest_ms.pop_front();
        }
        self.latest_ms.push_back(now_ms);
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
fn ended_at(document: &Document) -> Option<u64> {
    if !document.spec.single_run || document.deleted || document.spec.services.is_empty() {
        return None;
    }
    document.spec.services.iter().try_fold(0, |latest, (name, service)| {
        let results = document.outcomes_of(name).filter(|outcome| !retry::is_retry(outcome));
        let has_ended = results.count() >= service.replicas.max(1) as usize;
        has_ended.then(|| document.outcomes_of(name).filter_map(|outcome| outcome.ended_at).fold(latest, u64::max))
    })
}

/// Whether a finished single run has tasks to retry, and nobody has followed it to its end.
pub(super) fn awaits_retry(document: &Document) -> bool {
    document.spec.services.iter().any(|(name, service)| {
        let is_unattended = service.options().detached || service.replicas > 1;
        is_unattended && document.outcomes_of(name).any(|outcome| !outcome.has_succeeded())
    })
}

/// A finished run: when it ended, whether it is too old, and its state.
type Finished<'a> = (u64, &'a AppId, bool, &'a StewardedApp);

impl StewardedApp {
    /// Like [`ended_at`], and also for a run whose outcome is postponed.
    pub(super) fn run_ended_at(&self, document: &Document) -> Option<u64> {
        let is_current = |run: &&Postponed| Arc::ptr_eq(&run.spec, &document.spec) && is_plain(document);
        ended_at(document).or_else(|| Some(self.postponed.as_ref().filter(is_current)?.ended_at))
    }
}

/// Whether an app is a single run of exactly one task.
fn is_plain(document: &Document) -> bool {
    let mut services = document.spec.services.values();
    let has_one_task = services.len() == 1
        && services
            .all(|service| service.mode == Mode::Replicated && service.replicas == 1 && service.schedule.is_none());
    has_one_task && document.spec.single_run && !document.deleted && document.runs.is_empty()
}

impl Steward {
    /// Decides whether the unrecorded `outcomes` of an app wait, because an eviction will probably replace them.
    pub(super) fn postpone_outcome(
        &mut self,
        env: &Env,
        app: &AppId,
        spec: &Arc<AppSpec>,
        outcomes: &BTreeMap<String, Vec<Outcome>>,
    ) -> bool {
        let now = env.cx.now().ms;
        let (Some(stewarded), true) = (self.stewarded.get_mut(app), app.is_drawn() && !env.state.is_confined(app))
        else {
            return false;
        };
        let mut all = outcomes.values().flatten();
        // Only the steward knows that a task was lost, so that outcome cannot wait.
        let only = all.next().filter(|only| !only.lost && only.exit_code.is_some() && array::is_own(&only.slot, 1));
        let is_plain =
            |_: &u64| all.next().is_none() && env.state.documents().get(app).is_some_and(|run| is_plain(run));
        let Some(ended_at) = only.and_then(|only| only.ended_at).filter(is_plain) else {
            stewarded.postponed = None;
            return false;
        };
        let until_ms = match &stewarded.postponed {
            Some(postponed) => postponed.until_ms,
            None if self.runs.is_busy(now) => {
                self.runs.count(now);
                now + POSTPONE_MS
            }
            None => return false,
        };
        stewarded.postponed = Some(Postponed { spec: spec.clone(), ended_at, until_ms });
        if now < until_ms {
            self.timers.schedule(app, until_ms);
        }
        now < until_ms
    }

    /// Removes the single runs that finished long ago or exceed the limit.
    pub(super) fn remove_old_runs(&mut self, env: &mut Env, retention: &mut Retention) {
        // Use this peer's own clock for the age, because the machine's may be wrong.
        let kept_ms = if env.confines_runs() { BUSY_SINGLE_RUN_MS } else { SINGLE_RUN_MS };
        let (now, kept_ms) = (env.cx.now().ms, kept_ms.min(env.cx.config().forget_after_ms));
        let retryable_ms = RETRYABLE_MS.min(env.cx.config().forget_after_ms);
        let mut finished: Vec<Finished<'_>> = Vec::new();
        let mut retryable: Vec<Finished<'_>> = Vec::new();
        for (app, stewarded) in &mut self.stewarded {
            let Some(last) = stewarded.ended_at else { continue };
            let age_ms = now.saturating_sub(*stewarded.finished_ms.get_or_insert(now));
            let runs = if stewarded.awaits_retry && age_ms <= retryable_ms { &mut retryable } else { &mut finished };
            runs.push((last, app, age_ms > kept_ms, stewarded));
        }

        // A flood of failures gets no more room than other runs, and displaces its own namespace's first.
        if retryable.len() > RETRYABLE_MAX {
            retryable.sort_unstable_by_key(|(last, app, ..)| (*last, *app));
            sort_for_eviction(&mut retryable, |(_, app, ..)| &app.namespace);
            let excess = retryable.len() - RETRYABLE_MAX;
            finished.extend(retryable.drain(..excess));
        }

        finished.sort_unstable_by_key(|(last, app, ..)| (*last, *app));
        let surplus = finished.len().saturating_sub(SINGLE_RUNS_MAX - retryable.len());
        if surplus > 0 && !env.state.index().namespaces.is_single() {
            sort_for_eviction(&mut finished, |(_, app, ..)| &app.namespace);
        }
        let due = finished.iter().enumerate().filter(|(at, (_, _, is_old, _))| *at < surplus || *is_old);
        // A run may have changed since its last reconciliation.
        let if_ended = |(_, app, _, stewarded): &(u64, &AppId, bool, &StewardedApp)| {
            stewarded.run_ended_at(env.state.documents().get(app)?).map(|_| AppId::clone(app))
        };
        let due: Vec<AppId> = due.filter_map(|(_, run)| if_ended(run)).collect();
        (self.runs.count, self.runs.due_ms) = (finished.len() + retryable.len() - due.len(), None);
        retention.remove_runs(env, &due, surplus > 0);
    }
}

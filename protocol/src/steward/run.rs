//! Judges the runs of a job. Dependencies, waits and listings all take the state of a task from here.
//!
//! The outcomes of a run's tasks are its record, so a result needs no further write. A task without an outcome is
//! judged by its claims. If it has not finished and nothing wants it any more, it was stopped, and so is cancelled.

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use super::reopen::WITHDRAWN;
use super::{array, reopen, slot};
use crate::base::ids::PeerId;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::ledger::results::ResultLog;
use crate::model::job_state::{JobState, TaskCounts};
use crate::model::{ClaimState, Mode, Outcome, ServiceSpec};

/// What the judge knows about one job.
pub(crate) struct Job<'a> {
    pub spec: &'a ServiceSpec,
    /// The revision of the job's own run. Scheduled and requested runs keep the revision that they began with.
    pub revision: u64,
    pub claims: &'a Slots,
    pub outcomes: Option<&'a BTreeMap<String, Outcome>>,
    /// Whether a machine is down, in which case its claims are out of date.
    pub is_away: &'a dyn Fn(&PeerId) -> bool,
}

/// The state of a task, with the evidence for it.
pub(crate) struct Verdict<'a> {
    pub state: JobState,
    /// The outcome that counts for this run.
    pub outcome: Option<&'a Outcome>,
    /// The claim that has finished the task, or else its latest.
    pub claim: Option<&'a ClaimEntry>,
    /// When its first attempt started, in ms since the Unix epoch.
    pub started_at: Option<u64>,
}

impl<'a> Job<'a> {
    /// Judges one task. `is_wanted` says whether the steward would start it if it were missing.
    pub(crate) fn task(&self, slot: &str, is_wanted: bool) -> Verdict<'a> {
        let entries: &'a [ClaimEntry] = self.claims.get(slot).map_or(&[][..], Vec::as_slice);
        let is_apart = array::parts(slot).0.is_some();

        let held: Option<&'a Outcome> = self.outcomes.and_then(|all| all.get(slot));
        let outcome = held.filter(|held| match is_apart {
            true => held.revision != WITHDRAWN,
            false => held.revision == self.revision && reopen::withdrawal(self.spec, held, entries).is_none(),
        });

        // The attempts up to an outcome that no longer counts belong to an earlier run in this slot.
        let floor = held.filter(|_| outcome.is_none()).map_or(0, |earlier| earlier.attempt);
        let is_of_run =
            |entry: &&ClaimEntry| (is_apart || entry.claim.revision == self.revision) && entry.claim.attempt > floor;
        let attempts = || entries.iter().filter(is_of_run);
        let stands = |entry: &&ClaimEntry| entry.claim.state.has_ended() || !(self.is_away)(&entry.owner);
        let is_live = attempts().filter(stands).any(|entry| !entry.claim.state.has_ended());

        // A task that has ended runs again if its gang restarts, so only the outcomes of such a gang count.
        let last = array::last(self.spec, attempts().filter(stands)).filter(|_| !self.spec.restarts_together());
        let state = match (outcome, last) {
            (Some(outcome), _) if outcome.has_succeeded() => JobState::Succeeded,
            (Some(outcome), _) if !outcome.is_cancelled() => JobState::Failed,
            (None, Some(last)) if has_succeeded(last) => JobState::Succeeded,
            (None, Some(_)) => JobState::Failed,
            _ if is_live => JobState::Running,
            (None, None) if is_wanted => JobState::Queued,
            _ => JobState::Cancelled,
        };

        let claim = last.or_else(|| attempts().max_by_key(|entry| (entry.claim.attempt, entry.owner)));
        let started_at = attempts().filter_map(|entry| entry.claim.started_at).min();
        Verdict { state, outcome, claim, started_at }
    }

    /// The outcome with which `user` cancels a task at the time `at`. `None` if the task has finished or is cancelled.
    pub(crate) fn cancellation(&self, slot: &str, user: &str, at: u64) -> Option<Outcome> {
        let verdict = self.task(slot, true);
        if verdict.outcome.is_some() || verdict.state.has_ended() {
            return None;
        }

        // Among the outcomes of a slot, that of the highest attempt counts.
        let claimed = self.claims.get(slot).into_iter().flatten().map(|entry| entry.claim.attempt);
        let held = self.outcomes.and_then(|all| all.get(slot)).map(|held| held.attempt.saturating_add(1));
        Some(Outcome {
            slot: slot.into(),
            revision: self.revision,
            attempt: claimed.chain(held).max().unwrap_or(0),
            exit_code: None,
            lost: false,
            reason: Some(Outcome::cancellation_reason(user)),
            ended_at: Some(at),
            machine: verdict.claim.map(|entry| entry.owner),
        })
    }

    /// The outcomes of the own run's tasks that have finished, and have none yet. A stop takes their slots away, and
    /// their results must outlast their claims.
    pub(super) fn unrecorded_outcomes(&self) -> Vec<Outcome> {
        let own = self.claims.keys().filter(|name| array::parts(name).0.is_none());
        let outcomes = own.filter_map(|name| {
            let verdict = self.task(name, false);
            let is_new = verdict.outcome.is_none() && matches!(verdict.state, JobState::Succeeded | JobState::Failed);
            let is_lost = false;
            verdict.claim.filter(|_| is_new).map(|last| slot::outcome(name, last, self.revision, is_lost))
        });
        outcomes.collect()
    }

    /// The slots of the job's own run that have a claim or an outcome.
    fn known_slots(&self) -> BTreeSet<&'a String> {
        let is_of_run = |entries: &[ClaimEntry]| entries.iter().any(|entry| entry.claim.revision == self.revision);
        let claimed = self.claims.iter().filter(|(_, entries)| is_of_run(entries)).map(|(slot, _)| slot);
        let recorded = self.outcomes.into_iter().flatten().filter(|(_, outcome)| outcome.revision == self.revision);
        claimed.chain(recorded.map(|(slot, _)| slot)).filter(|slot| array::parts(slot).0.is_none()).collect()
    }

    /// Finds the own run of a job that has no replicas, and returns its slots. `self.revision` becomes that of the
    /// run. There are no slots if the job was deployed without replicas, and so has never been asked to run.
    pub(crate) fn find_stopped_run(&mut self, name: &str, changes: &ResultLog) -> Vec<String> {
        let mut was_stopped = false;
        let mut is_empty_definition = false;
        let mut size = None;
        for (_, request) in changes.requests().rev() {
            let Some(target) = request.targets.get(name) else { continue };
            if target.replicas > 0 {
                self.revision = target.revision.unwrap_or(self.revision);
                size = Some(target.replicas);
                break;
            }

            // An earlier job of this name was removed, and its run does not count.
            if target.revision.is_none() {
                return Vec::new();
            }

            // A deploy that changes the job is a stop too, unless no earlier change has asked for tasks.
            let is_definition = target.is_revised && request.kind == "deploy";
            is_empty_definition |= is_definition;
            was_stopped |= target.is_scaled;
        }
        if size.is_none() && is_empty_definition {
            return Vec::new();
        }

        if let Some(size) = size.filter(|_| self.spec.mode == Mode::Replicated) {
            return array::slots(None, size).collect();
        }

        // The slots of a global job depend on the machines, and an older peer's change does not state its size.
        let known: Vec<String> = self.known_slots().into_iter().cloned().collect();
        if known.is_empty() && (was_stopped || size.is_some()) { array::slots(None, 1).collect() } else { known }
    }
}

fn has_succeeded(entry: &ClaimEntry) -> bool {
    entry.claim.state == ClaimState::Exited && entry.claim.exit_code == Some(0)
}

/// The state of a run. It has a result only once all its tasks have one.
pub(crate) fn state_of(counts: TaskCounts) -> JobState {
    let has_begun = counts.running + counts.succeeded + counts.failed > 0;
    if counts.queued + counts.running > 0 {
        if has_begun { JobState::Running } else { JobState::Queued }
    } else if counts.cancelled > 0 {
        JobState::Cancelled
    } else if counts.failed > 0 {
        JobState::Failed
    } else {
        JobState::Succeeded
    }
}

//! Retries: a user has ended tasks of a run start again, without the others.
//!
//! A retry withdraws the result of a slot, as `reopen` does: it records the slot's last attempt under a revision that no
//! service has. The slot then gets a later attempt, whose outcome replaces the retry's. A task of a scheduled run thereby
//! gets an outcome too, although the schedule's cursor may have passed it.
//!
//! # Invariants
//!
//! - A retry names the attempt that it withdraws, so a repeated or late one loses against the outcome of a later attempt.

use std::collections::BTreeMap;

use super::{array, reopen};
use crate::base::ids::PeerId;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::{Outcome, RequestedRun};

/// The reason that marks a retry. It is stored in documents, so it must not change.
const RETRIED: &str = "it runs again";
/// The maximum number of tasks in one retry. Its change must fit into a record.
pub(crate) const TASKS_MAX: usize = 10_000;

/// The outcome that makes a slot run again after `attempt`. `machine` keeps the slot of a global job on its machine.
pub(crate) fn outcome(slot: &str, attempt: u32, machine: Option<PeerId>) -> Outcome {
    Outcome {
        slot: slot.into(),
        revision: reopen::WITHDRAWN,
        attempt,
        exit_code: None,
        lost: false,
        reason: Some(RETRIED.into()),
        ended_at: None,
        machine,
    }
}

/// Whether an outcome is no result, because its slot is to run again.
pub(crate) fn is_retry(outcome: &Outcome) -> bool {
    outcome.revision == reopen::WITHDRAWN && outcome.reason.as_deref() == Some(RETRIED)
}

/// Splits the claims of a slot into those that a retry has withdrawn, and the later ones.
pub(super) fn split(retry: &Outcome, entries: &[ClaimEntry]) -> (Vec<ClaimEntry>, Vec<ClaimEntry>) {
    entries.iter().cloned().partition(|entry| entry.claim.attempt <= retry.attempt)
}

/// A service's claims without those that a retry has withdrawn. `None` if it has no retry.
pub(super) fn without_withdrawn(claims: &Slots, outcomes: &BTreeMap<String, Outcome>) -> Option<Slots> {
    let mut retries = outcomes.values().filter(|outcome| is_retry(outcome)).peekable();
    retries.peek()?;

    let mut claims = claims.clone();
    for retry in retries {
        if let Some(entries) = claims.get_mut(&retry.slot) {
            entries.retain(|entry| entry.claim.attempt > retry.attempt);
        }
    }
    Some(claims)
}

/// When the run of a slot was due or requested, in ms since the Unix epoch. `None` for a slot of the service itself,
/// and for a requested run that is no longer known.
pub(super) fn run_time(slot: &str, requested: Option<&BTreeMap<String, RequestedRun>>) -> Option<u64> {
    let run = array::parts(slot).0?;
    array::instant(slot).or_else(|| Some(requested?.get(run)?.at))
}

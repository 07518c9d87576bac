//! Ends a gang whose tasks restart alone, once one of them has failed for good. `rounds` ends the other gangs.
//!
//! The other members would wait for that task for ever. They are stopped, and get outcomes that *follow* its own.
//! Those are withdrawn with it, for example when the job gets more retries, so that the gang starts again as a whole.
//!
//! A task that is added to a finished gang would wait for ever too. It follows the gang's failure. After the success of
//! a gang that ends with its first task, all tasks run again.

use super::array;
use super::reconcile::{Plan, Work};
use super::reopen::WITHDRAWN;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{ClaimState, Outcome};
use crate::wire::{GANG_BROKEN, GANG_ENDED, GANG_SUCCEEDED, StopReason};

/// Whether another member of its gang has decided a task's outcome. Such a task is not to blame for a failure.
pub(crate) fn follows_gang(outcome: &Outcome) -> bool {
    outcome.reason.as_deref().is_some_and(is_follower_reason)
}

/// Whether this is the stored reason of such an outcome.
pub(crate) fn is_follower_reason(reason: &str) -> bool {
    matches!(reason, GANG_BROKEN | GANG_ENDED | GANG_SUCCEEDED)
}

/// Adapts a plan for individual tasks to a gang that has failed, or no longer has. Returns whether it is such a gang.
/// The gang must not be running in rounds.
pub(super) fn plan(work: &Work<'_>, claims: &Slots, loss: impl Fn(&ClaimEntry) -> Loss, plan: &mut Plan) -> bool {
    if !work.spec.is_batch() {
        return false;
    }

    // The plan may add an outcome, or withdraw one.
    let mut unfinished = Vec::new();
    let mut followers = Vec::new();
    let mut failure = None;
    for slot in array::slots(None, work.spec.replicas) {
        let planned = plan.outcomes.iter().rfind(|outcome| outcome.slot == slot);
        match planned.or_else(|| work.outcomes.get(&slot)).filter(|outcome| outcome.revision == work.revision) {
            None => unfinished.push(slot),
            Some(outcome) if follows_gang(outcome) => followers.push(outcome.clone()),
            Some(outcome) if outcome.exit_code != Some(0) => failure = Some(outcome.clone()),
            Some(_) => {}
        }
    }
    if work.spec.restarts_together() && (failure.is_none() || unfinished.is_empty()) {
        let has_grown = work.spec.ends_with_first() && !unfinished.is_empty();
        if has_grown {
            withdraw_all(work, plan);
        }
        return has_grown;
    }
    if failure.is_none() && followers.is_empty() {
        return false;
    }

    plan.missing.clear();
    let Some(failure) = failure else {
        plan.outcomes.extend(followers.into_iter().map(|outcome| Outcome { revision: WITHDRAWN, ..outcome }));
        return true;
    };

    for slot in unfinished {
        let entries = claims.get(&slot).map_or(&[][..], Vec::as_slice);
        let mut may_run = work.given.contains(&slot);
        for entry in entries.iter().filter(|entry| !entry.claim.state.has_ended()) {
            let loss = loss(entry);
            may_run |= loss != Loss::Lost;
            if loss == Loss::No && entry.claim.state < ClaimState::Stopping {
                plan.stop.push((entry.owner, entry.claim.id, StopReason::Ungathered));
            }
        }

        // A task may still finish by itself before the order to stop arrives.
        if !may_run {
            plan.waits.remove(&slot);
            let recorded = work.outcomes.get(&slot);
            plan.outcomes.push(following(&failure, recorded, entries, slot));
        }
    }
    true
}

/// Withdraws the outcomes of all members, so that the next pass starts a round.
fn withdraw_all(work: &Work<'_>, plan: &mut Plan) {
    plan.missing.clear();
    for slot in array::slots(None, work.spec.replicas) {
        if let Some(outcome) = work.outcomes.get(&slot).filter(|outcome| outcome.revision == work.revision) {
            plan.outcomes.push(Outcome { revision: WITHDRAWN, ..outcome.clone() });
        }
    }
}

/// The outcome of a slot that ends because of `failure`. It must win over the `recorded` one of an earlier run.
fn following(failure: &Outcome, recorded: Option<&Outcome>, entries: &[ClaimEntry], slot: String) -> Outcome {
    let floor = recorded.map_or(0, |outcome| outcome.attempt);
    let last = entries.iter().filter(|entry| entry.claim.attempt > floor).max_by_key(|entry| entry.claim.attempt);
    Outcome {
        slot,
        revision: failure.revision,
        attempt: last.map_or(floor.saturating_add(1), |entry| entry.claim.attempt),
        exit_code: None,
        lost: false,
        reason: Some(GANG_BROKEN.into()),
        ended_at: last.and_then(|entry| entry.claim.ended_at).max(failure.ended_at),
        machine: last.map(|entry| entry.owner),
    }
}

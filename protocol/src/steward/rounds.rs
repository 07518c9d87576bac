//! Gangs that restart together.
//!
//! Such a gang runs in *rounds*. The claims of one round share an attempt number, so every steward derives the rounds
//! from the ledger. A round is intact while each slot has exactly one claim that goes on or has succeeded. Otherwise
//! the steward stops all its members, waits for their end, and auctions the next round.
//!
//! A job records its outcomes all at once: when a round has succeeded in every slot, or has failed without a retry left.
//! With `ends_with: first`, the success of the first slot is enough.

use std::collections::BTreeMap;

use super::array;
use super::reconcile::{Plan, Wait, Work};
use super::slot::{back_off, outcome};
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{Claim, ClaimState, Outcome, Restart, ServiceSpec};
use crate::wire::{GANG_BROKEN, GANG_SUCCEEDED, StopReason};

/// The claims with one attempt number, each with its slot and the status of its machine.
#[derive(Default)]
struct Round<'a>(Vec<(&'a str, &'a ClaimEntry, Loss)>);

/// The highest attempt number so far, if the service runs in rounds. The next round takes the number after it.
///
/// Slots that are added to a finished job have no round to join. They run as in any other gang, unless `gang_end`
/// decides otherwise.
pub(super) fn last_attempt(work: &Work<'_>, claims: &Slots) -> Option<u32> {
    // A retry does not withdraw the outcomes of slots that the job no longer has.
    let is_result =
        |outcome: &Outcome| outcome.revision == work.revision && array::is_own(&outcome.slot, work.spec.replicas);
    if !work.spec.restarts_together() || work.outcomes.values().any(is_result) {
        return None;
    }
    let claimed = claims.values().flatten().map(|entry| entry.claim.attempt);
    Some(claimed.chain(work.outcomes.values().map(|outcome| outcome.attempt)).max().unwrap_or(0))
}

/// Adapts a plan for individual tasks, in which no ended claim counts, to a gang that runs in rounds.
pub(super) fn plan(now: Now, work: &Work<'_>, claims: &Slots, loss: impl Fn(&ClaimEntry) -> Loss, plan: &mut Plan) {
    let spec = work.spec;
    let rounds = rounds(work, claims, loss);
    let mut missing = std::mem::take(&mut plan.missing);
    plan.together = true;
    // The choice between duplicates is made slot by slot, and could mix two rounds.
    plan.stop.retain(|(.., why)| *why != StopReason::Duplicate);
    if spec.ends_with_first() && end_with_first(work, &rounds, plan) {
        return;
    }
    if let Some(outcomes) = outcomes(work, &rounds) {
        plan.outcomes = outcomes;
        return;
    }
    if let Some((latest, earlier)) = rounds.split_last() {
        earlier.iter().for_each(|round| round.stop(spec, plan));
        if latest.is_intact(spec) {
            return latest.start(plan);
        }
        // Awards in progress may still complete the round.
        if work.given.is_empty() {
            latest.stop(spec, plan);
        }
    }
    if !work.given.is_empty() || missing.len() < spec.replicas as usize {
        return;
    }
    let failures: Vec<&ClaimEntry> = rounds.iter().rev().map_while(|round| round.failure(spec)).collect();
    let (times, until_ms) = back_off(&failures);
    if now.ms < until_ms {
        plan.look(until_ms);
        plan.waits.extend(missing.drain(..).map(|slot| (slot.slot, Wait::BackOff { times, until_ms })));
    }
    plan.missing = missing;
}

/// The rounds of the current revision, oldest first.
fn rounds<'a>(work: &Work<'_>, claims: &'a Slots, loss: impl Fn(&ClaimEntry) -> Loss) -> Vec<Round<'a>> {
    // Earlier attempts belong to an earlier deploy of the same specification.
    let floor = work.outcomes.values().map(|outcome| outcome.attempt).max().unwrap_or(0);
    // A claim that was released before it started has had no effect on the other members.
    let was_released = |claim: &Claim| claim.state >= ClaimState::Stopped && claim.started_at.is_none();
    let mut rounds: BTreeMap<u32, Round<'_>> = BTreeMap::new();
    for (slot, entries) in claims {
        for entry in entries.iter().filter(|entry| entry.claim.revision == work.revision) {
            if entry.claim.attempt > floor && !was_released(&entry.claim) {
                let loss = if entry.claim.state.has_ended() { Loss::No } else { loss(entry) };
                rounds.entry(entry.claim.attempt).or_default().0.push((slot.as_str(), entry, loss));
            }
        }
    }
    rounds.into_values().collect()
}

/// Ends the job if its first member has succeeded, and returns whether it has. The others then succeed with it.
fn end_with_first(work: &Work<'_>, rounds: &[Round<'_>], plan: &mut Plan) -> bool {
    let spec = work.spec;
    let found = rounds.iter().find_map(|round| {
        let successes = round.by_slot(|claim| has_succeeded(spec, claim));
        let first = successes.get("1").copied()?;
        Some((round, successes, first))
    });
    let Some((round, successes, first)) = found else { return false };

    // The job's dependents must not start beside its members.
    for round in rounds {
        round.stop(spec, plan);
    }
    let mut members = rounds.iter().flat_map(|round| &round.0);
    if members.any(|(_, entry, loss)| !entry.claim.state.has_ended() && *loss != Loss::Lost) {
        return true;
    }

    let members = round.by_slot(|_| true);
    for slot in array::slots(None, spec.replicas) {
        let member = members.get(slot.as_str()).copied();
        let mut result = outcome(&slot, member.unwrap_or(first), work.revision, false);
        if !successes.contains_key(slot.as_str()) {
            result.exit_code = Some(0);
            result.reason = Some(GANG_SUCCEEDED.into());
            result.ended_at = result.ended_at.or(first.claim.ended_at);
            result.machine = member.map(|entry| entry.owner);
        }
        plan.outcomes.push(result);
    }
    true
}

/// The outcome of every slot, once the job has finished.
fn outcomes(work: &Work<'_>, rounds: &[Round<'_>]) -> Option<Vec<Outcome>> {
    let (spec, slots) = (work.spec, || array::slots(None, work.spec.replicas));
    let of_success = |round: &Round<'_>| -> Option<Vec<Outcome>> {
        let successes = round.by_slot(|claim| has_succeeded(spec, claim));
        slots().map(|slot| Some(outcome(&slot, successes.get(slot.as_str())?, work.revision, false))).collect()
    };
    if let Some(outcomes) = rounds.iter().find_map(of_success) {
        return Some(outcomes);
    }
    let retries = spec.batch.retries.or((spec.restart == Restart::No).then_some(0))? as usize;
    // Until every member has ended, a loss may still turn out to be the cause.
    let latest = rounds.last().filter(|round| round.claims().all(|claim| claim.state.has_ended()))?;
    let failure = latest.failure(spec)?;
    if rounds.iter().filter_map(|round| round.failure(spec)).count() <= retries {
        return None;
    }
    let members = latest.by_slot(|_| true);
    let of_slot = |slot: String| match members.get(slot.as_str()) {
        // A task that exits with 0 when it is stopped has not finished its work.
        Some(entry) if entry.claim.exit_code == Some(0) && !has_succeeded(spec, &entry.claim) => {
            Outcome { exit_code: None, ..outcome(&slot, entry, work.revision, false) }
        }
        Some(entry) => outcome(&slot, entry, work.revision, false),
        // The task was released before it started.
        None => {
            let reason = Some(GANG_BROKEN.into());
            Outcome { reason, exit_code: None, machine: None, ..outcome(&slot, failure, work.revision, false) }
        }
    };
    Some(slots().map(of_slot).collect())
}

impl<'a> Round<'a> {
    fn claims(&self) -> impl Iterator<Item = &Claim> {
        self.0.iter().map(|(_, entry, _)| &*entry.claim)
    }

    fn by_slot(&self, keep: impl Fn(&Claim) -> bool) -> BTreeMap<&'a str, &'a ClaimEntry> {
        self.0.iter().filter(|(_, entry, _)| keep(&entry.claim)).map(|(slot, entry, _)| (*slot, *entry)).collect()
    }

    /// A second claim in a slot comes from the other side of a partition, and a further slot from another size.
    fn is_intact(&self, spec: &ServiceSpec) -> bool {
        let goes_on = self.by_slot(|claim| claim.state < ClaimState::Stopping || has_succeeded(spec, claim));
        [self.0.len(), goes_on.len()] == [spec.replicas as usize; 2]
            && self.0.iter().all(|(slot, _, loss)| array::is_own(slot, spec.replicas) && *loss != Loss::Lost)
    }

    /// The member whose failure ended the round. If a member was lost or stopped from outside, the others often fail
    /// because of that, so such a round has no failure and uses no retry.
    fn failure(&self, spec: &ServiceSpec) -> Option<&'a ClaimEntry> {
        if self.0.iter().any(|(_, entry, loss)| *loss != Loss::No || was_interrupted(&entry.claim)) {
            return None;
        }
        let failed = self.0.iter().map(|(_, entry, _)| *entry).filter(|entry| has_failed(spec, &entry.claim));
        failed.min_by_key(|entry| entry.claim.ended_at)
    }

    fn start(&self, plan: &mut Plan) {
        if self.0.iter().all(|(.., loss)| *loss == Loss::No) {
            let held = self.0.iter().filter(|(_, entry, _)| entry.claim.state == ClaimState::Accepted);
            plan.go = held.map(|(_, entry, _)| (entry.owner, entry.claim.id)).collect();
        }
    }

    /// Stops the members in the service's slots. The others are stopped as surplus.
    fn stop(&self, spec: &ServiceSpec, plan: &mut Plan) {
        for (slot, entry, loss) in &self.0 {
            if entry.claim.state < ClaimState::Stopping && *loss == Loss::No && array::is_own(slot, spec.replicas) {
                plan.stop.push((entry.owner, entry.claim.id, StopReason::Ungathered));
            }
        }
    }
}

fn has_succeeded(spec: &ServiceSpec, claim: &Claim) -> bool {
    spec.is_batch() && claim.state == ClaimState::Exited && claim.exit_code == Some(0)
}

/// Whether a task could not start, or exited without having finished its work.
fn has_failed(spec: &ServiceSpec, claim: &Claim) -> bool {
    match claim.state {
        ClaimState::Exited => !has_succeeded(spec, claim),
        state => state == ClaimState::Failed && claim.started_at.is_none(),
    }
}

/// Whether a task went down with its machine, or was stopped for another reason than the end of its round.
fn was_interrupted(claim: &Claim) -> bool {
    claim.state > ClaimState::Exited
        && claim.started_at.is_some()
        && StopReason::of_claim(claim) != Some(StopReason::Ungathered)
}

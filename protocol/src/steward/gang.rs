//! Gang scheduling: tasks that start together or not at all.
//!
//! A gang is auctioned as a whole, and its claims wait in the `accepted` state. Once every task has a durable claim,
//! the steward tells each to start. An incomplete gang is released and auctioned again, so that two gangs cannot
//! deadlock on each other's capacity. After it has started, a gang is like any other service: lost tasks are replaced
//! individually. `rounds` handles the gangs that restart together instead.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{ClaimId, PeerId};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{ClaimState, Outcome, ServiceSpec};
use crate::wire::StopReason;

use super::reconcile::Plan;

/// Stops all of `outdated` if one has an old revision, because a new revision is a new gang. Returns whether it did.
pub(super) fn stop_outdated(outdated: &mut Vec<(PeerId, ClaimId, StopReason)>, plan: &mut Plan) -> bool {
    let has_old = outdated.iter().any(|(.., why)| *why == StopReason::Outdated);
    if has_old {
        plan.stop.append(outdated);
        plan.missing.clear();
    }
    has_old
}

/// Adapts a plan for individual tasks to a gang. `loss` returns the status of a claim's machine.
pub(super) fn plan_gang(
    spec: &ServiceSpec,
    claims: &Slots,
    given: &BTreeSet<String>,
    outcomes: &BTreeMap<String, Outcome>,
    loss: impl Fn(&ClaimEntry) -> Loss,
    outdated: &mut Vec<(PeerId, ClaimId, StopReason)>,
    plan: &mut Plan,
) {
    if stop_outdated(outdated, plan) {
        return;
    }
    let revision = spec.revision();
    let (mut whole, mut begun, mut busy) = (true, false, false);
    let mut held: Vec<(PeerId, ClaimId)> = Vec::new();
    for number in 1..=spec.replicas {
        let slot = number.to_string();
        let outcome = outcomes.get(&slot);
        let done = outcome.is_some_and(|outcome| outcome.revision == revision);
        // The attempts up to a withdrawn outcome belong to an earlier run of the gang.
        let floor = outcome.map_or(0, |outcome| outcome.attempt);
        begun |= done;
        let mut covered = done;
        let of_slot = || claims.get(&slot).into_iter().flatten();
        let last = of_slot().map(|entry| entry.claim.attempt).max();
        for entry in of_slot() {
            let claim = &entry.claim;
            let waits = claim.gang && claim.state == ClaimState::Accepted;
            let loss = loss(entry);
            // A lost machine's claim stays `running` forever. A gang that was lost completely must be assembled again.
            let live = !claim.state.has_ended() && loss != Loss::Lost;
            busy |= live && !(waits && claim.revision == revision);
            if claim.revision != revision {
                continue;
            }
            // A gang that was stopped or preempted as a whole must be assembled again.
            let ended_itself = matches!(claim.state, ClaimState::Exited | ClaimState::Failed)
                && claim.started_at.is_some()
                && claim.attempt > floor
                && Some(claim.attempt) == last;
            begun |= ended_itself || (live && !waits && claim.state < ClaimState::Stopping);
            if claim.state < ClaimState::Stopping && loss == Loss::No {
                covered = true;
                if waits {
                    held.push((entry.owner, claim.id));
                }
            }
        }
        whole &= covered;
    }
    if whole || begun {
        plan.go = held;
        return;
    }
    plan.together = true;
    let is_given = (1..=spec.replicas).any(|number| given.contains(&number.to_string()));
    if is_given {
        plan.missing.clear();
    } else if !held.is_empty() {
        plan.missing.clear();
        plan.stop.extend(held.into_iter().map(|(owner, claim)| (owner, claim, StopReason::Ungathered)));
    } else if busy || plan.missing.len() < spec.replicas as usize {
        plan.missing.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Claim;
    use crate::wire::market::Slot;

    #[test]
    fn a_claim_on_a_lost_machine_does_not_mark_a_stopped_gang_as_started() {
        let spec = ServiceSpec { replicas: 2, gang: true, ..ServiceSpec::default() };
        let (revision, first) = (spec.revision(), PeerId([1; 32]));
        let entry = |owner: PeerId, attempt: u32, state: ClaimState| {
            let claim = Claim { attempt, revision, state, started_at: Some(1), ..Claim::default() };
            ClaimEntry { owner, claim: claim.into(), ended_ms: 0 }
        };
        let (runs, stopped) = (ClaimState::Running, ClaimState::Stopped);
        let other = PeerId([2; 32]);
        let claims = Slots::from([
            ("1".into(), vec![entry(first, 1, runs), entry(other, 2, stopped)]),
            ("2".into(), vec![entry(other, 1, stopped)]),
        ]);
        for (of_first, together) in [(Loss::Lost, true), (Loss::Held { until_ms: None }, false)] {
            let missing = ["1", "2"].map(|slot| Slot { slot: slot.into(), attempt: 3, of: 0 }).into();
            let mut plan = Plan { missing, ..Plan::default() };
            let loss = |entry: &ClaimEntry| if entry.owner == first { of_first } else { Loss::No };
            plan_gang(&spec, &claims, &BTreeSet::new(), &BTreeMap::new(), loss, &mut Vec::new(), &mut plan);
            assert_eq!((plan.together, plan.missing.len()), (together, 2), "{of_first:?}");
        }
    }
}

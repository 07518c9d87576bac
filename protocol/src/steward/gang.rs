//! Gangs: tasks that start together or not at all.
//!
//! A gang is asked for as a whole, and its claims wait in `accepted`. Once there is one for every task, durable, each is
//! told to start. A gang that does not come together is let go and asked for again, so that no two gangs hold each
//! other's room. One that has begun is like any service: what it loses is replaced one by one.

use std::collections::BTreeSet;

use crate::base::ids::{ClaimId, PeerId};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{ClaimState, ServiceSpec};
use crate::wire::StopReason;

use super::reconcile::Plan;

/// Makes a plan for single tasks one for a gang. `finished`: whether a slot's work is done; `loss`: what has become of the
/// machine of a claim.
pub(super) fn gather(
    spec: &ServiceSpec,
    claims: &Slots,
    given: &BTreeSet<String>,
    finished: impl Fn(&str) -> bool,
    loss: impl Fn(&ClaimEntry) -> Loss,
    outdated: &mut Vec<(PeerId, ClaimId, StopReason)>,
    plan: &mut Plan,
) {
    // A new revision is a new gang: the old one makes room as a whole.
    if outdated.iter().any(|(.., why)| *why == StopReason::Outdated) {
        plan.stop.append(outdated);
        plan.missing.clear();
        return;
    }
    let revision = spec.revision();
    let (mut whole, mut begun, mut busy) = (true, false, false);
    let mut held: Vec<(PeerId, ClaimId)> = Vec::new();
    for number in 1..=spec.replicas {
        let slot = number.to_string();
        let done = finished(&slot);
        begun |= done;
        let mut covered = done;
        let of_slot = || claims.get(&slot).into_iter().flatten();
        let last = of_slot().map(|entry| entry.claim.attempt).max();
        for entry in of_slot() {
            let claim = &entry.claim;
            let waits = claim.gang && claim.state == ClaimState::Accepted;
            let loss = loss(entry);
            // The claim of a lost machine says for ever that it runs. What was lost whole comes together anew.
            let live = !claim.state.has_ended() && loss != Loss::Lost;
            busy |= live && !(waits && claim.revision == revision);
            if claim.revision != revision {
                continue;
            }
            // A gang that was stopped as a whole, or had to leave its room, has to come together anew.
            let ended_itself = matches!(claim.state, ClaimState::Exited | ClaimState::Failed)
                && claim.started_at.is_some()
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
    fn a_gang_that_was_stopped_is_not_begun_by_what_a_lost_machine_ran() {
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
            gather(&spec, &claims, &BTreeSet::new(), |_| false, loss, &mut Vec::new(), &mut plan);
            assert_eq!((plan.together, plan.missing.len()), (together, 2), "{of_first:?}");
        }
    }
}

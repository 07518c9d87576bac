//! Checks in debug builds what holds for every plan, whatever the claims are. It costs no more than the pass itself.

use std::collections::BTreeSet;

use super::{Plan, Work, room};
use crate::base::ids::{ClaimId, PeerId};
use crate::ledger::index::Slots;
use crate::model::ClaimState;
use crate::model::rollout::Phase;

/// Checks the finished plan of a service.
pub(super) fn assert_plan(work: &Work<'_>, claims: &Slots, plan: &Plan) {
    assert_orders(claims, plan);
    assert_auctions(work, claims, plan);

    if let Some(former) = plan.revert {
        let phase = plan.progress.as_ref().map(|progress| progress.phase);
        debug_assert_ne!(former, work.revision, "a rollback leads to another revision");
        debug_assert!(phase == Some(Phase::Reverting), "a rollback is recorded, so that it is requested only once");
    }
}

/// Checks the claims that the plan stops or starts.
fn assert_orders(claims: &Slots, plan: &Plan) {
    let claims_before = |state: ClaimState| -> BTreeSet<(PeerId, ClaimId)> {
        let entries = claims.values().flatten().filter(|entry| entry.claim.state < state);
        entries.map(|entry| (entry.owner, entry.claim.id)).collect()
    };

    if !plan.stop.is_empty() {
        let stoppable = claims_before(ClaimState::Stopping);
        debug_assert!(
            plan.stop.iter().all(|(owner, claim, _)| stoppable.contains(&(*owner, *claim))),
            "a plan stops only the service's claims that have not begun to stop"
        );
    }
    if !plan.go.is_empty() {
        let accepted = claims_before(ClaimState::Starting);
        debug_assert!(
            plan.go.iter().all(|member| accepted.contains(member)),
            "only a gang member that waits gets the start signal"
        );
    }
}

/// Checks the slots that the plan auctions, at the current revision or at an earlier one.
fn assert_auctions(work: &Work<'_>, claims: &Slots, plan: &Plan) {
    let restored = &plan.former.1;
    if !plan.missing.is_empty() {
        debug_assert!(work.gate.is_none(), "a revision starts only after its dependencies");
        debug_assert!(
            plan.missing.len() + restored.len() <= room(work.spec, 0),
            "a plan starts no more tasks than the parallelism limit allows"
        );
    }

    for slot in plan.missing.iter().chain(restored) {
        debug_assert!(!work.given.contains(&slot.slot), "a slot that is being placed gets no second auction");

        // A faulty member may have exhausted the attempt numbers.
        let last_attempt = claims.get(&slot.slot).into_iter().flatten().map(|entry| entry.claim.attempt).max();
        debug_assert!(
            last_attempt < Some(slot.attempt) || slot.attempt == u32::MAX,
            "a new task has a higher attempt number than every claim of its slot"
        );
    }
}

//! Counts how often a task was started again after it had ended by itself or become unhealthy. The attempts that a
//! deploy, a move or a user causes do not count. Preemptions have a count of their own.
//!
//! Ended claims are dropped after an hour, so the record of each claim carries the counts as further fields.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::codec::{decode, encode, is_default};
use crate::base::ids::{PeerId, TaskId};
use crate::brain::env::Env;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::{Claim, ClaimState};
use crate::wire::StopReason;

#[derive(Serialize)]
struct CountedClaim<'a> {
    #[serde(flatten)]
    claim: &'a Claim,
    #[serde(skip_serializing_if = "is_default")]
    restarts: u32,
    #[serde(skip_serializing_if = "is_default")]
    preemptions: u32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Counts {
    restarts: u32,
    preemptions: u32,
}

/// Encodes the record of one of this machine's claims.
pub(crate) fn encode_claim(env: &Env, claim: &Claim) -> Vec<u8> {
    let me = env.cx.me();
    match (restarts(env, &me, claim), earlier_preemptions(env, &me, claim)) {
        (0, 0) => encode(claim),
        (restarts, preemptions) => encode(&CountedClaim { claim, restarts, preemptions }),
    }
}

/// The number of restarts of a task up to this claim.
pub(crate) fn restarts(env: &Env, owner: &PeerId, claim: &Claim) -> u32 {
    if claim.attempt <= 1 {
        return 0;
    }
    let TaskId { app, service, slot } = &claim.task;
    let entries = env.state.index().slots(app, service).and_then(|slots| slots.get(slot));
    let earlier = || entries.into_iter().flatten().filter(|entry| entry.claim.attempt < claim.attempt);
    let failures = earlier().map(|entry| &*entry.claim).filter(|claim| has_failed(claim));
    let failures: BTreeSet<(u32, u64)> = failures.map(|claim| (claim.attempt, claim.revision)).collect();
    let is_restart = |claim: &Claim| failures.contains(&(claim.attempt.saturating_sub(1), claim.revision));
    // A peer of protocol 3 stores no count, so the retained claims give a lower bound.
    let retained = earlier().map(|entry| &*entry.claim).filter(|claim| is_restart(claim));
    let retained = retained.map(|claim| claim.attempt).collect::<BTreeSet<u32>>().len() as u32;
    let previous = earlier().max_by_key(|entry| entry.claim.attempt);
    let before = previous.map_or(0, |entry| stored(env, &entry.owner, &entry.claim).restarts).max(retained);
    before.saturating_add(is_restart(claim).into()).max(stored(env, owner, claim).restarts)
}

/// How often a task was preempted at this claim's revision, before this claim.
pub(crate) fn earlier_preemptions(env: &Env, owner: &PeerId, claim: &Claim) -> u32 {
    if claim.attempt <= 1 {
        return 0;
    }

    let TaskId { app, service, slot } = &claim.task;
    let entries = env.state.index().slots(app, service).and_then(|slots| slots.get(slot));
    let earlier = entries.into_iter().flatten().filter(|entry| entry.claim.attempt < claim.attempt);
    let carried = match earlier.max_by_key(|entry| entry.claim.attempt) {
        Some(previous) if previous.claim.revision == claim.revision => {
            let before = stored(env, &previous.owner, &previous.claim).preemptions;
            before.saturating_add(u32::from(was_preempted(&previous.claim)))
        }
        _ => 0,
    };
    carried.max(stored(env, owner, claim).preemptions)
}

/// Whether a task has lost work to a preemption. Spare tasks expect that.
pub(crate) fn was_preempted(claim: &Claim) -> bool {
    claim.started_at.is_some() && !claim.need.is_spare() && StopReason::of_claim(claim) == Some(StopReason::Preempted)
}

fn has_failed(claim: &Claim) -> bool {
    matches!(claim.state, ClaimState::Exited | ClaimState::Failed)
        || StopReason::of_claim(claim) == Some(StopReason::Unhealthy)
}

fn stored(env: &Env, owner: &PeerId, claim: &Claim) -> Counts {
    let record = env.state.record(owner, &RecordKey { kind: Kind::CLAIM, id: claim.id.hex().into() });
    record.and_then(|record| decode::<Counts>(record.value.as_deref()?).ok()).unwrap_or_default()
}

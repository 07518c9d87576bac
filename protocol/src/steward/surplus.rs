//! Stops the claims that belong to no desired slot.
//!
//! A deploy can take a task's slot away although the service still needs the task: it changes the mode, or it makes
//! the machine of a global task ineligible. Such a *displaced* task runs until the new revision can take over.

use std::collections::BTreeSet;

use super::array;
use super::readiness::Readiness;
use super::reconcile::{ClusterState, Plan, Work};
use super::slot::{Outdated, serves, unwanted};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{ClaimState, Mode};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// Stops the surplus claims, and returns the displaced ones that keep running. `wanted` lists all desired slots.
pub(super) fn stop_surplus(
    work: &Work<'_>,
    wanted: &BTreeSet<&str>,
    claims: &Slots,
    cluster: &impl ClusterState,
    readiness: &Readiness,
    plan: &mut Plan,
) -> Vec<Outdated> {
    let Work { spec, revision, .. } = *work;
    let is_up = |entry: &ClaimEntry| cluster.loss(&entry.owner, 0) == Loss::No;
    let is_surplus = |slot: &str, entry: &ClaimEntry| match spec.mode {
        // Leave the claims of absent machines alone. The machine may return with its task, or be long gone and have
        // shared the slot's name.
        Mode::Global => is_up(entry),
        // A scheduled run that has started continues even if the schedule changes.
        Mode::Replicated => spec.schedule.is_none() || array::instant(slot).is_none(),
    };
    let is_displaced = |slot: &str, entry: &ClaimEntry| {
        let is_scaled_down = spec.replicas == 0 || spec.mode == Mode::Replicated && slot.parse::<u32>().is_ok();
        let is_kept_up = spec.schedule.is_none() && entry.claim.state == ClaimState::Running && is_up(entry);
        is_kept_up && !is_scaled_down && entry.claim.revision != revision && !cluster.draining(&entry.owner)
    };
    let others = claims.iter().filter(|(slot, _)| !wanted.contains(slot.as_str()));
    let others = others.flat_map(|(slot, entries)| entries.iter().map(move |entry| (slot, entry)));
    let (displaced, surplus): (Vec<_>, Vec<_>) =
        others.filter(|(slot, entry)| is_surplus(slot, entry)).partition(|(slot, entry)| is_displaced(slot, entry));
    unwanted(surplus.into_iter().map(|(_, entry)| entry), plan);

    let outdated = |(slot, entry): (&String, &ClaimEntry)| Outdated {
        owner: entry.owner,
        claim: entry.claim.id,
        why: StopReason::Unwanted,
        slot: Slot { slot: slot.clone(), attempt: entry.claim.attempt.saturating_add(1), of: 0 },
        serves: serves(entry),
        not_before_ms: 0,
    };
    let displaced: Vec<Outdated> = displaced.into_iter().map(outdated).collect();
    let Some(first) = displaced.first() else { return displaced };
    let is_new = |entry: &&ClaimEntry| entry.claim.revision == revision && !entry.claim.state.has_ended();
    let new: Vec<&ClaimEntry> = claims.values().flatten().filter(is_new).filter(|entry| is_up(entry)).collect();
    let must_end_first = readiness.needs_place_of(first) || !spec.may_overlap() && readiness.is_ready(first);
    let makes_room = must_end_first && work.gate.is_none();
    if readiness.unchecked || makes_room || new.iter().any(|entry| serves(entry)) {
        plan.stop.extend(displaced.iter().map(|one| (one.owner, one.claim, one.why)));
        return Vec::new();
    }
    // A desired slot that has a task will show by itself whether the new revision can start.
    let mut own = wanted.iter().filter_map(|slot| claims.get(*slot)).flatten();
    if !own.any(|entry| !entry.claim.state.has_ended() && is_up(entry)) {
        plan.prepare.push(first.clone());
    }
    displaced
}

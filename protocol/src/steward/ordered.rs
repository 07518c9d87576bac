//! Ordered starts: a new replica starts only when the one before it is healthy.
//!
//! A replica that has run is restarted regardless of the others. Otherwise one dead machine would keep all later
//! replicas from recovering.

use super::reconcile::{ClusterState, Plan, Wait};
use super::slot::{serves, was_up_as};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::ServiceSpec;

/// Describes the replica that an unclaimed slot waits for. `None` if the slot may start.
pub(crate) fn wait_of(spec: &ServiceSpec, slot: &str, claims: &Slots, cluster: &impl ClusterState) -> Option<String> {
    let previous = slot.parse::<u32>().ok().filter(|number| spec.ordered && *number > 1)? - 1;
    let entries = |slot: &str| claims.get(slot).map_or(&[][..], Vec::as_slice);
    let is_away = |entry: &ClaimEntry| cluster.loss(&entry.owner, 0) != Loss::No;
    let is_new = was_up_as(spec, entries(slot), is_away).is_none();
    let is_ready = entries(&previous.to_string()).iter().any(|entry| serves(entry) && !is_away(entry));
    (is_new && !is_ready).then(|| format!("waiting for replica {previous} to be healthy"))
}

/// Takes the slots that must wait out of the missing ones. Returns their number.
pub(super) fn withhold(spec: &ServiceSpec, claims: &Slots, cluster: &impl ClusterState, plan: &mut Plan) -> u32 {
    if !spec.ordered {
        return 0;
    }
    let before = plan.missing.len();
    plan.missing.retain(|slot| {
        let Some(text) = wait_of(spec, &slot.slot, claims, cluster) else { return true };
        plan.waits.insert(slot.slot.clone(), Wait::Depends(text));
        false
    });
    (before - plan.missing.len()) as u32
}

//! Job arrays: the slot names of a run's tasks, and when a batch task is finished.

use std::collections::BTreeMap;

use crate::base::ids::ChangeId;
use crate::ledger::index::ClaimEntry;
use crate::model::schedule::instant_of;
pub use crate::model::slot::{anonymous_owner, parts};
use crate::model::{ClaimState, ServiceSpec};

/// The slot names of one run. `run` is the run's name, or `None` for the service's own slots `1`, `2`, …
pub fn slots(run: Option<&str>, size: u32) -> impl Iterator<Item = String> + use<'_> {
    (1..=size).map(move |index| match run {
        None => index.to_string(),
        Some(run) if size == 1 => run.to_string(),
        Some(run) => format!("{run}-{index}"),
    })
}

/// The name of a requested run, derived from the ID of the change that requests it.
pub fn run_name(change: &ChangeId) -> String {
    format!("r{}", &change.hex()[..7])
}

/// The scheduled time of the run that a slot belongs to.
pub fn instant(slot: &str) -> Option<u64> {
    instant_of(parts(slot).0?)
}

/// Whether a slot is one of the service's own, `1` to `replicas`.
pub fn is_own(slot: &str, replicas: u32) -> bool {
    matches!(parts(slot), (None, index) if (1..=replicas).contains(&index))
}

/// The claim that finishes a batch task, if any: one that succeeded, or the last failure once no retries are left.
pub fn last<'a>(spec: &ServiceSpec, entries: impl Iterator<Item = &'a ClaimEntry>) -> Option<&'a ClaimEntry> {
    let mut failed: BTreeMap<(u32, u64), &ClaimEntry> = BTreeMap::new();
    let mut live = false;
    for entry in entries {
        let claim = &entry.claim;
        match claim.state {
            ClaimState::Exited if spec.finishes(claim.exit_code) => return Some(entry),
            // A task that its machine interrupted has not failed by its own fault. `on_lost` governs it.
            ClaimState::Failed if claim.started_at.is_some() => {}
            ClaimState::Exited | ClaimState::Failed => drop(failed.insert((claim.attempt, claim.accepted_at), entry)),
            state => live |= !state.has_ended(),
        }
    }
    // With `restart: no` and no `retries`, the first failure is final.
    let most = spec.retries_max()? as usize;
    (failed.len() > most && !live).then(|| failed.into_values().next_back()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_name_encodes_its_run_and_index() {
        assert_eq!(slots(None, 2).collect::<Vec<_>>(), ["1", "2"]);
        assert_eq!(slots(Some("rb12cd34"), 1).collect::<Vec<_>>(), ["rb12cd34"]);
        assert_eq!(slots(Some("20260228t235907z"), 2).last().as_deref(), Some("20260228t235907z-2"));
        for (slot, run, index) in [
            ("7", None, 7),
            ("100000", None, 100_000),
            ("rb12cd34-3", Some("rb12cd34"), 3),
            ("rabbit-3", None, 0),
            ("r\u{e4}12cd34", None, 0),
            ("20260228t235907z", Some("20260228t235907z"), 1),
        ] {
            assert_eq!(parts(slot), (run, index), "{slot}");
        }
        assert!(instant("20260228t235907z-2").is_some() && instant("rb12cd34-2").is_none());
        assert!(is_own("3", 3) && !is_own("4", 3) && !is_own("0", 3) && !is_own("m1", 3));
    }
}

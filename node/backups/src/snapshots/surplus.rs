//! Chooses which snapshots of replaced data a volume discards, so that it keeps at most [`REPLACED_MAX`].
//!
//! A snapshot has only one thing that no backup has: the writes since the restore before it. So the one that came soonest
//! after its predecessor goes first. That spares the first of every series of attempts, which has the users' latest data.

use std::collections::BTreeSet;

use rialto_data::model::snapshots::{Origin, REPLACED_MAX, Snapshot};

/// The snapshots that a restore needs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spared<'a> {
    /// The IDs of the snapshots that it or the restore of the whole app reads.
    pub sources: &'a [String],
    /// The IDs of the snapshots from before the restore of the whole app. That restore may repeat this one, and returns
    /// to the first other snapshot.
    pub older: Option<&'a BTreeSet<String>>,
}

/// The snapshots that make room for a new one. `existing` is sorted by age, oldest first.
pub(super) fn surplus(existing: &[Snapshot], spared: Spared<'_>) -> Vec<Snapshot> {
    let replaced: Vec<&Snapshot> = existing.iter().filter(|snapshot| snapshot.origin == Origin::Restore).collect();
    let first_attempt = spared.older.and_then(|older| replaced.iter().find(|snapshot| !older.contains(&snapshot.id)));
    let is_spared = |snapshot: &Snapshot| {
        spared.sources.contains(&snapshot.id) || first_attempt.is_some_and(|first| first.id == snapshot.id)
    };

    // The oldest has no predecessor, so it is never a candidate.
    let mut candidates = Vec::new();
    for (previous, snapshot) in replaced.iter().zip(replaced.iter().skip(1)) {
        if !is_spared(snapshot) {
            candidates.push((snapshot.taken_at.saturating_sub(previous.taken_at), *snapshot));
        }
    }
    candidates.sort_by_key(|(gap_ms, _)| *gap_ms);

    let count = (replaced.len() + 1).saturating_sub(REPLACED_MAX);
    candidates.into_iter().take(count).map(|(_, snapshot)| snapshot.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken_at(times: &[u64]) -> Vec<Snapshot> {
        times.iter().map(|at| Snapshot::new(*at as u32, *at, Origin::Restore)).collect()
    }

    fn discarded(existing: &[Snapshot], spared: Spared<'_>) -> Vec<u64> {
        surplus(existing, spared).iter().map(|snapshot| snapshot.taken_at).collect()
    }

    #[test]
    fn only_the_snapshots_of_restores_count() {
        let mut existing = taken_at(&[1, 2, 3]);
        existing.push(Snapshot::new(4, 4, Origin::Request));
        assert!(surplus(&existing, Spared::default()).is_empty());
    }

    #[test]
    fn the_first_snapshot_of_each_series_stays() {
        let mut existing = taken_at(&[1, 2, 3, 4]);
        for at in 9_000..9_050 {
            let discarded = surplus(&existing, Spared::default());
            existing.retain(|snapshot| !discarded.contains(snapshot));
            existing.extend(taken_at(&[at]));
            assert_eq!(existing.len(), REPLACED_MAX);
        }
        assert!(taken_at(&[1, 9_000]).iter().all(|first| existing.contains(first)), "{existing:?}");
    }

    #[test]
    fn the_snapshots_that_a_restore_needs_stay_and_the_bound_still_holds() {
        let existing = taken_at(&[10, 11, 13, 50, 90]);
        assert_eq!(discarded(&existing, Spared::default()), [11, 13]);

        let ids: Vec<String> = existing.iter().map(|snapshot| snapshot.id.clone()).collect();
        let older: BTreeSet<String> = ids[..2].iter().cloned().collect();
        assert_eq!(discarded(&existing, Spared { sources: &ids[1..2], older: Some(&older) }), [50, 90]);
    }
}

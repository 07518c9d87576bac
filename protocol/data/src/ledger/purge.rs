//! Purge markers, by which an owner declares which of its changes it has garbage-collected.
//!
//! A document consists of changes from many peers and cannot be decoded if one is missing, so only a change's owner may
//! delete it. Tombstones do not help: there would be one per change, and once they were collected, a returning peer
//! would restore the changes. Instead, an owner writes a few permanent records. Each covers a span of sequence numbers
//! and lists the changes in it that remain.
//!
//! A peer whose disk was restored from a backup reuses sequence numbers. Its new changes are younger than the purged
//! ones, so each marker also has a time limit.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::record::{Kind, Record, RecordKey};

/// The number of sequence numbers that one marker covers. A marker fits into a record even if all of them are remaining
/// changes.
const SPAN: u64 = 16_384;

/// The value of a `forgotten` record. Its key is the index of its span of sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeMarker {
    /// The marker applies to changes in its span up to this sequence number.
    pub through: u64,
    /// The marker applies to changes made up to this time, by the owner's clock, in ms since the Unix epoch.
    #[serde(default = "always")]
    pub until: u64,
    /// The offsets in the span of the changes that remain. All others to which the marker applies are purged.
    pub kept: BTreeSet<u16>,
}

fn always() -> u64 {
    u64::MAX
}

impl PurgeMarker {
    /// The key of the marker whose span contains `seq`.
    pub fn key(seq: u64) -> RecordKey {
        RecordKey { kind: Kind::FORGOTTEN, id: (seq / SPAN).to_string().into() }
    }

    /// The markers that an owner must write to purge the changes in `forgotten`. `going` lists all changes that it has
    /// purged but still stores.
    pub fn words(owner: &Owner, forgotten: &BTreeSet<u64>, going: &BTreeSet<u64>) -> Vec<(RecordKey, Self)> {
        let spans: BTreeSet<u64> = forgotten.iter().map(|seq| seq / SPAN).collect();
        let marker = |span: u64| {
            let (first, last) = (span * SPAN, span * SPAN + SPAN - 1);
            let through = last.min(owner.complete);
            // A machine and its clone may have used one number for changes of different apps. Both changes are kept.
            let is_going = |seq: u64| going.contains(&seq) && owner.changes(seq, seq).nth(1).is_none();
            let (going, kept): (Vec<_>, Vec<_>) =
                owner.changes(first, through).partition(|one| is_going(one.record.seq));
            let said = owner.forgotten(first).map(|marker| marker.until);
            let until = going.into_iter().map(|one| one.record.stamp).chain(said).max().unwrap_or(0);
            (
                Self::key(first),
                Self { through, until, kept: kept.into_iter().map(|one| place(one.record.seq)).collect() },
            )
        };
        spans.into_iter().map(marker).collect()
    }

    /// Whether the marker purges a change in its span.
    pub fn covers(&self, change: &Record) -> bool {
        change.seq <= self.through && change.stamp <= self.until && !self.kept.contains(&place(change.seq))
    }

    /// The span of the marker with this key. `None` if it is not the key of a marker.
    pub(super) fn span(key: &RecordKey) -> Option<RangeInclusive<u64>> {
        if key.kind != Kind::FORGOTTEN {
            return None;
        }
        let first = key.id.parse::<u64>().ok()?.checked_mul(SPAN)?;
        // Accept only the canonical spelling of the number, so that each span has one key.
        (Self::key(first) == *key).then(|| first..=first.saturating_add(SPAN - 1))
    }
}

fn place(seq: u64) -> u16 {
    (seq % SPAN) as u16
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::PurgeMarker as Forgotten;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::base::codec::encode;
    use crate::base::ids::PeerId;
    use crate::ledger::record::{Draft, Frame, SCHEMA, Signature};
    use crate::ledger::{Ledger, Responder};

    const OWNER: PeerId = PeerId([1; 32]);

    /// An owner that writes a change for each `None`, and otherwise purges its changes with the given sequence numbers.
    fn written(writes: &[Option<BTreeSet<u64>>]) -> (Ledger, Vec<Frame>) {
        let (mut ledger, mut frames) = (Ledger::default(), Vec::new());
        for (at, write) in writes.iter().enumerate() {
            let words = write.as_ref().zip(ledger.owner(&OWNER));
            let marker = words.and_then(|(forgotten, own)| PurgeMarker::words(own, forgotten, forgotten).pop());
            let (key, value) = match marker {
                Some((key, marker)) => (key, encode(&marker)),
                None => (RecordKey { kind: Kind::CHANGE, id: at.to_string().into() }, vec![7; 100]),
            };
            let seq = at as u64 + 1;
            // The clock may go backwards.
            let frame = frame(seq, seq * 37 % 11, key, value);
            ledger.take_frame(&frame);
            frames.push(frame);
        }
        (ledger, frames)
    }

    fn frame(seq: u64, stamp: u64, key: RecordKey, value: Vec<u8>) -> Frame {
        let record = Record { owner: OWNER, key, seq, stamp, schema: SCHEMA, value: Some(value) };
        let draft = Draft { owner: OWNER, prev: seq - 1, records: vec![Arc::new(record)] };
        draft.seal(Signature([stamp as u8; 64])).0
    }

    fn respond(from: &Ledger, to: &mut Ledger, after: u64) {
        for part in from.answer(&OWNER, after, false, &mut usize::MAX.clone()) {
            to.take_records(&part, Responder { peer: PeerId([8; 32]), sole: false, blindly: false });
        }
    }

    proptest! {
        /// After receiving any frames in any order, one exchange makes the ledgers equal. A stale peer does not restore
        /// purged changes.
        #[test]
        fn purges_propagate_and_are_permanent(
            writes in prop::collection::vec(prop::option::weighted(0.3, prop::collection::btree_set(1u64..40, 1..8)), 1..40),
            heard in prop::collection::vec(any::<prop::sample::Index>(), 0..40),
        ) {
            let (mut source, frames) = written(&writes);
            let mut other = Ledger::default();
            heard.iter().for_each(|index| drop(other.take_frame(index.get(&frames))));
            let (away, after) = (other.clone(), other.owner(&OWNER).map_or(0, |held| held.complete));
            respond(&source, &mut other, after);
            prop_assert_eq!(source.sums(), other.sums());
            respond(&away, &mut source, 0);
            prop_assert_eq!(source.sums(), other.sums());
            // The store returns records in any order.
            let mut restored = Ledger::default();
            restored.restore_owner(OWNER, writes.len() as u64, 0);
            let both = [&away, &source].into_iter().filter_map(|ledger| ledger.owner(&OWNER));
            let both: Vec<_> = both.flat_map(|owner| owner.records().cloned()).collect();
            both.into_iter().for_each(|one| drop(restored.restore(one)));
            prop_assert_eq!(source.sums(), restored.sums());
        }
    }

    #[test]
    fn a_marker_frees_more_bytes_than_it_takes() {
        let (ledger, frames) = written(&[None, None, None, Some([1, 3].into())]);
        let mut other = Ledger::default();
        frames[..3].iter().for_each(|frame| drop(other.take_frame(frame)));
        let (held, marker) = (other.owner(&OWNER).unwrap(), &frames[3].stored()[0]);
        assert!(held.frees(marker) > marker.record.size() as u64);
        let left = ledger.owner(&OWNER).unwrap().changes(0, 9);
        assert_eq!(left.map(|one| one.record.seq).collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn a_number_that_a_clone_also_used_is_not_purged() {
        let (mut ledger, _) = written(&[None, None]);
        // A machine adopts its clone's changes as its own records.
        ledger.take_own(frame(2, 0, RecordKey { kind: Kind::CHANGE, id: "of the clone".into() }, vec![1]).stored());
        let (owner, going) = (ledger.owner(&OWNER).unwrap(), BTreeSet::from([1, 2]));
        let (_, marker) = PurgeMarker::words(owner, &going, &going).remove(0);
        let kept = owner.changes(0, 9).filter(|one| !marker.covers(&one.record));
        assert_eq!(kept.map(|one| one.record.seq).collect::<Vec<_>>(), [2, 2]);
    }

    /// After a disk restore, sequence number 2 is reused for a change that was made after the original was purged.
    #[test]
    fn a_newer_change_that_reuses_a_purged_number_is_kept() {
        let (_, frames) = written(&[None, None, Some([1, 2].into())]);
        let younger = frame(2, 99, RecordKey { kind: Kind::CHANGE, id: "younger".into() }, vec![1]);
        for order in [[&frames[0], &younger, &frames[2]], [&frames[0], &frames[2], &younger]] {
            let mut ledger = Ledger::default();
            order.into_iter().for_each(|frame| drop(ledger.take_frame(frame)));
            let left = ledger.owner(&OWNER).unwrap().changes(0, 9);
            assert_eq!(left.map(|one| one.record.stamp).collect::<Vec<_>>(), [99]);
        }
    }
}

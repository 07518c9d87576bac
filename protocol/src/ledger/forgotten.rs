//! Which of its changes an owner has forgotten, by its own word.
//!
//! A document is made of changes of many peers and cannot be read without one of them, so a change dies on nobody's word but
//! its owner's. Were that a tombstone for each, they would be as many as the changes were, and whoever forgot them
//! would take the changes back from a peer that was away. So an owner says it in few words that stay for ever: of so
//! many numbers in a row, which changes are left.
//!
//! A peer whose disk was put back from a copy gives numbers again that it gave before. The changes that it makes then are
//! younger than what was forgotten, and the words say how old that is.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::record::{Kind, Record, RecordKey};

/// So many numbers of an owner are spoken of in one record: were all of them changes that are left, it would still be no
/// larger than a record may be.
const SPAN: u64 = 16_384;

/// The value of a `forgotten` record; its key is the place of these numbers among all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgotten {
    /// Of the owner's changes among these numbers, up to this one,
    pub through: u64,
    /// and made until then, wall clock of the owner, ms,
    #[serde(default = "always")]
    pub until: u64,
    /// only those at these places are left.
    pub kept: BTreeSet<u16>,
}

fn always() -> u64 {
    u64::MAX
}

impl Forgotten {
    /// The record that speaks of a number.
    pub fn key(seq: u64) -> RecordKey {
        RecordKey { kind: Kind::FORGOTTEN, id: (seq / SPAN).to_string().into() }
    }

    /// What an owner has to say that forgets these of its changes, each in a record. `going`: all that it has forgotten and
    /// that are held yet.
    pub fn words(owner: &Owner, forgotten: &BTreeSet<u64>, going: &BTreeSet<u64>) -> Vec<(RecordKey, Self)> {
        let spans: BTreeSet<u64> = forgotten.iter().map(|seq| seq / SPAN).collect();
        let word = |span: u64| {
            let (first, last) = (span * SPAN, span * SPAN + SPAN - 1);
            let through = last.min(owner.complete);
            let (going, kept): (Vec<_>, Vec<_>) =
                owner.changes(first, through).partition(|one| going.contains(&one.record.seq));
            let said = owner.forgotten(first).map(|word| word.until);
            let until = going.into_iter().map(|one| one.record.stamp).chain(said).max().unwrap_or(0);
            (
                Self::key(first),
                Self { through, until, kept: kept.into_iter().map(|one| place(one.record.seq)).collect() },
            )
        };
        spans.into_iter().map(word).collect()
    }

    /// Whether a change, whose number is among those that are spoken of, is forgotten.
    pub fn covers(&self, change: &Record) -> bool {
        change.seq <= self.through && change.stamp <= self.until && !self.kept.contains(&place(change.seq))
    }

    /// The numbers that the record of this key speaks of, if it is one.
    pub(super) fn span(key: &RecordKey) -> Option<RangeInclusive<u64>> {
        if key.kind != Kind::FORGOTTEN {
            return None;
        }
        let first = key.id.parse::<u64>().ok()?.checked_mul(SPAN)?;
        // Each span has one key, however a number may be written.
        (Self::key(first) == *key).then(|| first..=first.saturating_add(SPAN - 1))
    }
}

fn place(seq: u64) -> u16 {
    (seq % SPAN) as u16
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::base::codec::encode;
    use crate::base::ids::PeerId;
    use crate::ledger::record::{Draft, Frame, SCHEMA, Signature};
    use crate::ledger::{Ledger, Teller};

    const OWNER: PeerId = PeerId([1; 32]);

    /// An owner that makes a change for each `None`, and else forgets those of its changes that have these numbers.
    fn written(writes: &[Option<BTreeSet<u64>>]) -> (Ledger, Vec<Frame>) {
        let (mut ledger, mut frames) = (Ledger::default(), Vec::new());
        for (at, write) in writes.iter().enumerate() {
            let words = write.as_ref().zip(ledger.owner(&OWNER));
            let word = words.and_then(|(forgotten, own)| Forgotten::words(own, forgotten, forgotten).pop());
            let (key, value) = match word {
                Some((key, word)) => (key, encode(&word)),
                None => (RecordKey { kind: Kind::CHANGE, id: at.to_string().into() }, vec![7; 100]),
            };
            let seq = at as u64 + 1;
            // A clock may go back.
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

    fn tell(from: &Ledger, to: &mut Ledger, after: u64) {
        for part in from.answer(&OWNER, after, false, &mut usize::MAX.clone()) {
            to.take_records(&part, Teller { peer: PeerId([8; 32]), sole: false, blindly: false });
        }
    }

    proptest! {
        /// Whatever of it was heard, and in whatever order: one exchange, and the same is held; and who has heard less
        /// brings nothing back.
        #[test]
        fn what_is_forgotten_goes_everywhere_and_stays_away(
            writes in prop::collection::vec(prop::option::weighted(0.3, prop::collection::btree_set(1u64..40, 1..8)), 1..40),
            heard in prop::collection::vec(any::<prop::sample::Index>(), 0..40),
        ) {
            let (mut source, frames) = written(&writes);
            let mut other = Ledger::default();
            heard.iter().for_each(|index| drop(other.take_frame(index.get(&frames))));
            let (away, after) = (other.clone(), other.owner(&OWNER).map_or(0, |held| held.complete));
            tell(&source, &mut other, after);
            prop_assert_eq!(source.sums(), other.sums());
            tell(&away, &mut source, 0);
            prop_assert_eq!(source.sums(), other.sums());
            // A disk gives back what it holds in any order.
            let mut restored = Ledger::default();
            restored.restore_owner(OWNER, writes.len() as u64, 0);
            let both = [&away, &source].into_iter().filter_map(|ledger| ledger.owner(&OWNER));
            let both: Vec<_> = both.flat_map(|owner| owner.records().cloned()).collect();
            both.into_iter().for_each(|one| drop(restored.restore(one)));
            prop_assert_eq!(source.sums(), restored.sums());
        }
    }

    #[test]
    fn an_owner_that_holds_too_much_frees_more_than_it_says() {
        let (ledger, frames) = written(&[None, None, None, Some([1, 3].into())]);
        let mut other = Ledger::default();
        frames[..3].iter().for_each(|frame| drop(other.take_frame(frame)));
        let (held, word) = (other.owner(&OWNER).unwrap(), &frames[3].stored()[0]);
        assert!(held.frees(word) > word.record.size() as u64);
        let left = ledger.owner(&OWNER).unwrap().changes(0, 9);
        assert_eq!(left.map(|one| one.record.seq).collect::<Vec<_>>(), [2]);
    }
    /// A disk was put back, and number 2 given again, to a change that was made after the other was forgotten.
    #[test]
    fn a_younger_change_under_the_number_of_a_forgotten_one_stays() {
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

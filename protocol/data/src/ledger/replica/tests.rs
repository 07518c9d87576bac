//! Tests for merging frames and pull responses, including responses from peers that lie.

use super::*;
use crate::ledger::record::{Draft, Kind, Record, SCHEMA, Signature};
use proptest::prelude::*;

const OWNER: PeerId = PeerId([1; 32]);

fn key(n: u8) -> RecordKey {
    RecordKey { kind: Kind::EVENT, id: format!("{n}").into() }
}

/// Frames of one record each, from (key, whether it has a value).
fn frames(writes: &[(u8, bool)]) -> Vec<Frame> {
    frames_signed(writes, [0; 64])
}

fn frames_signed(writes: &[(u8, bool)], signature: [u8; 64]) -> Vec<Frame> {
    let records = writes.iter().enumerate().map(|(at, (n, alive))| Record {
        owner: OWNER,
        key: key(*n),
        seq: at as u64 + 1,
        stamp: 0,
        schema: SCHEMA,
        value: alive.then(|| vec![*n, at as u8]),
    });
    let frame = |record: Record| {
        let draft = Draft { owner: OWNER, prev: record.seq - 1, records: vec![Arc::new(record)] };
        draft.seal(Signature(signature)).0
    };
    records.map(frame).collect()
}

fn contents(ledger: &Ledger) -> Vec<(RecordKey, u64)> {
    ledger
        .owner(&OWNER)
        .map_or(Vec::new(), |owner| owner.live.values().map(|one| (one.record.key.clone(), one.record.seq)).collect())
}

/// Merges the response of `from` to a pull for everything after `after`. It responds as peer `responder`, which is not the
/// only peer.
fn respond(from: &Ledger, responder: u8, to: &mut Ledger, after: u64) {
    for part in from.answer(&OWNER, after, false, &mut usize::MAX.clone()) {
        to.take_records(&part, Responder { peer: PeerId([responder; 32]), sole: false, blindly: false });
    }
}

fn exchange(from: &Ledger, to: &mut Ledger) {
    for responder in [8, 9] {
        let after = to.owner(&OWNER).map_or(0, |owner| owner.complete);
        respond(from, responder, to, after);
        // A deletion needs the agreement of two peers, or the owner.
        if to.owner(&OWNER).map(Owner::stand) != from.owner(&OWNER).map(Owner::stand) {
            respond(from, responder, to, 0);
        }
    }
}

#[test]
fn a_frame_whose_sequence_numbers_overflow_is_passed_on_to_validation() {
    let mut frame = frames(&[(1, true)]).remove(0);
    let mut ledger = Ledger::default();
    ledger.take_frame(&frame);
    frame.prev = u64::MAX;
    assert!(ledger.is_news(&frame));
    assert!(!frame.is_sound());
}

proptest! {
    /// After any frames in any order, one exchange completes the receiver. It never restores a record whose tombstone
    /// the sender has collected.
    #[test]
    fn one_exchange_completes_the_receiver(
        writes in prop::collection::vec((0u8..6, any::<bool>()), 1..40),
        heard in prop::collection::vec(any::<prop::sample::Index>(), 0..30),
        forget in any::<bool>(),
    ) {
        let frames = frames(&writes);
        let mut source = Ledger::default();
        frames.iter().for_each(|frame| drop(source.take_frame(frame)));
        let mut other = Ledger::default();
        for index in heard {
            other.take_frame(index.get(&frames));
        }
        if forget {
            let dead: Vec<_> = source.owner(&OWNER).unwrap().records().filter(|one| one.record.value.is_none()).cloned().collect();
            for one in dead {
                source.forget(&OWNER, &one.record.key, one.record.seq);
            }
        }
        exchange(&source, &mut other);
        prop_assert_eq!(other.owner(&OWNER).unwrap().complete, writes.len() as u64);
        let mut third = Ledger::default();
        exchange(&other, &mut third);
        let alive = |ledger: &Ledger| contents(ledger).into_iter().filter(|(k, _)| {
            ledger.get(&OWNER, k).unwrap().record.value.is_some()
        }).collect::<Vec<_>>();
        prop_assert_eq!(alive(&source), alive(&other));
        prop_assert_eq!(alive(&source), alive(&third));
    }
}

proptest! {
    /// All peers converge on the same records of a stolen key, whatever they received before the departure. For each
    /// key they have the last valid write, or nothing.
    #[test]
    fn records_above_the_last_valid_number_are_dropped(
        writes in prop::collection::vec((0u8..6, any::<bool>()), 1..40),
        heard in prop::collection::vec(any::<prop::sample::Index>(), 0..30),
        last in 0u64..40,
    ) {
        let frames = frames(&writes);
        let mut ledger = Ledger::default();
        let (before, after) = heard.split_at(heard.len() / 2);
        before.iter().for_each(|index| drop(ledger.take_frame(index.get(&frames))));
        ledger.cut(&OWNER, last);
        after.iter().for_each(|index| drop(ledger.take_frame(index.get(&frames))));
        let mut source = Ledger::default();
        frames.iter().for_each(|frame| drop(source.take_frame(frame)));
        exchange(&source, &mut ledger);
        let owner = ledger.owner(&OWNER).unwrap();
        prop_assert_eq!(owner.complete, last.min(writes.len() as u64));
        prop_assert!(contents(&ledger).iter().all(|(_, seq)| *seq <= last));
        prop_assert!(frames.iter().all(|frame| frame.last() <= last || !ledger.is_news(frame)));
        source.cut(&OWNER, last);
        // An invalid later version may have displaced a record on one peer that another still has.
        respond(&ledger, 8, &mut source, 0);
        respond(&source, 8, &mut ledger, 0);
        prop_assert_eq!(source.sums(), ledger.sums());
    }

    /// Range hashes are equal exactly if all owners' numbers are equal. The digest of the differing ranges names every
    /// owner that differs.
    #[test]
    fn range_hashes_find_the_owners_that_differ(numbers in prop::collection::vec((0u64..3, 0u64..3), 1..200)) {
        let id = |n: usize| PeerId(*blake3::hash(&n.to_le_bytes()).as_bytes());
        let (mut one, mut other) = (Ledger::default(), Ledger::default());
        for (n, (mine, theirs)) in numbers.iter().enumerate() {
            one.restore_owner(id(n), *mine, 0);
            other.restore_owner(id(n), 7, 0);
            other.restore_owner(id(n), *theirs, 0);
        }
        let sums = one.sums();
        let ranges = other.differing(&sums);
        let named = one.digest(&ranges, sums.len() as u16);
        for (n, (mine, theirs)) in numbers.iter().enumerate() {
            let stand = OwnerDigest { complete: *mine, ..OwnerDigest::default() };
            prop_assert!(mine == theirs || *mine == 0 || named.contains(&(id(n), stand)));
        }
        let same = numbers.iter().all(|(mine, theirs)| mine == theirs);
        prop_assert_eq!(ranges.is_empty(), same);
    }
}

/// A ledger that has merged all these frames.
fn whole(frames: &[Frame]) -> Ledger {
    let mut ledger = Ledger::default();
    frames.iter().for_each(|frame| drop(ledger.take_frame(frame)));
    ledger
}

fn stand(ledger: &Ledger) -> OwnerDigest {
    ledger.owner(&OWNER).map(Owner::stand).unwrap_or_default()
}

/// Merges a false response from peer 6, which includes only the records with these sequence numbers.
fn lie(source: &Ledger, to: &mut Ledger, (after, through, floor): (u64, u64, u64), numbers: &[u64]) -> MergeResult {
    let all = source.owner(&OWNER).unwrap().records();
    let records = all.filter(|one| numbers.contains(&one.record.seq)).cloned().collect();
    let answer = Records { owner: OWNER, after, through, replaces_below: floor, records, more: false, cut: false };
    to.take_records(&answer, Responder { peer: PeerId([6; 32]), sole: false, blindly: false })
}

/// A change, admission or departure survives when two peers omit it from their listings, and is accepted below the
/// floor.
#[test]
fn permanent_records_survive_listings_that_omit_them() {
    for kind in [Kind::CHANGE, Kind::ADMISSION, Kind::DEPARTURE] {
        stays_whoever_says_otherwise(kind);
    }
}

fn stays_whoever_says_otherwise(kind: Kind) {
    let record = |seq, kind, id: &str| Record {
        owner: OWNER,
        key: RecordKey { kind, id: id.into() },
        seq,
        stamp: 0,
        schema: SCHEMA,
        value: Some(vec![1]),
    };
    let records = [record(1, kind, "a"), record(2, Kind::CLAIM, "b"), record(3, Kind::CLAIM, "c")];
    let frames = records.map(|record| {
        let draft = Draft { owner: OWNER, prev: record.seq - 1, records: vec![Arc::new(record)] };
        draft.seal(Signature([0; 64])).0
    });
    let source = whole(&frames);
    let mut ledger = whole(&frames);
    for responder in [6, 7] {
        let records = source.owner(&OWNER).unwrap().records().filter(|one| one.record.seq == 3).cloned().collect();
        let answer =
            Records { owner: OWNER, after: 0, through: 3, replaces_below: 3, records, more: false, cut: false };
        ledger.take_records(&answer, Responder { peer: PeerId([responder; 32]), sole: false, blindly: false });
    }
    let held: Vec<u64> = ledger.owner(&OWNER).unwrap().records().map(|one| one.record.seq).collect();
    assert_eq!(held.len(), 2, "the first record, and the one that both peers listed: {held:?}");
    assert!(held.contains(&1));
    // A peer that never had the record accepts it, although it is below the floor.
    let mut late = whole(&frames[1..]);
    late.restore_owner(OWNER, 3, 2);
    respond(&source, 8, &mut late, 0);
    assert!(late.get(&OWNER, &RecordKey { kind, id: "a".into() }).is_some());
    // Other records are restored only by their owner.
    respond(&source, 8, &mut ledger, 0);
    assert_ne!(stand(&ledger), stand(&source));
    respond(&source, 1, &mut ledger, 0);
    assert_eq!(stand(&ledger), stand(&source));
}

/// A peer reuses sequence numbers after a disk restore. All peers converge on both records, or on the same one if they
/// share a key.
#[test]
fn peers_converge_after_a_sequence_number_is_reused() {
    let before = frames(&[(0, true), (1, true), (2, true)]);
    let again = frames_signed(&[(0, true), (3, true), (2, true)], [9; 64]);
    let fork = [before[0].clone(), again[1].clone(), again[2].clone()];
    let (mut one, mut other) = (whole(&before), whole(&fork));
    assert_ne!(one.sums(), other.sums());
    respond(&one, 8, &mut other, 0);
    respond(&other, 9, &mut one, 0);
    assert_eq!(stand(&one), stand(&other));
    assert_eq!(contents(&one), contents(&other));
    assert_eq!(contents(&one).len(), 4, "keys 0 to 3, of which 1 and 3 share a sequence number");
    assert_eq!(one.get(&OWNER, &key(2)), other.get(&OWNER, &key(2)));
}

/// A listing that is too long for one exchange continues where it stopped.
#[test]
fn a_truncated_listing_is_resumed() {
    let mut source = whole(&frames(&[(0, true), (1, true), (2, true), (1, false), (3, true), (4, true)]));
    source.forget(&OWNER, &key(1), 4);
    let mut ledger = whole(&frames(&[(0, true), (1, true)]));
    let responder = Responder { peer: OWNER, sole: false, blindly: false };
    let (mut after, mut on) = (2, false);
    for _ in 0..10 {
        // The budget allows one part, which holds one record.
        let mut parts = source.answer_in(&OWNER, after, on, &mut 1, 1);
        assert_eq!(parts.len(), 1);
        let part = parts.remove(0);
        ledger.take_records(&part, responder);
        (after, on) = (part.through, true);
        if !part.cut {
            break;
        }
    }
    assert_eq!(contents(&ledger), contents(&source), "deleted records are removed too");
    assert_eq!(stand(&ledger), stand(&source));
}

/// Two peers send listings concurrently, or one restarts its listing.
#[test]
fn concurrent_listings_of_one_owner_do_not_interfere() {
    let mut source = whole(&frames(&[(0, true), (1, true), (2, true), (1, false), (3, true), (4, true)]));
    source.forget(&OWNER, &key(1), 4);
    let parts = source.answer_in(&OWNER, 0, false, &mut usize::MAX.clone(), 1);
    let in_turn = (0..parts.len()).flat_map(|nth| [(8, nth), (9, nth)]);
    let again = [0, 1, 0].into_iter().chain(2..parts.len()).map(|nth| (8, nth));
    for order in [in_turn.collect::<Vec<(u8, usize)>>(), again.collect()] {
        let mut ledger = Ledger::default();
        for (responder, nth) in &order {
            ledger
                .take_records(&parts[*nth], Responder { peer: PeerId([*responder; 32]), sole: false, blindly: false });
        }
        assert_eq!(stand(&ledger), stand(&source), "{order:?}");
    }
}

#[test]
fn completeness_is_trusted_only_up_to_a_signed_number() {
    let source = whole(&frames(&[(0, true), (1, true), (2, true)]));
    let mut ledger = Ledger::default();
    lie(&source, &mut ledger, (0, 1 << 40, 0), &[1]);
    assert_eq!(stand(&ledger).complete, 1);
    lie(&source, &mut ledger, (0, u64::MAX, 0), &[]);
    assert_eq!(stand(&ledger).complete, 1);
    respond(&source, 8, &mut ledger, 1);
    assert_eq!(stand(&ledger), stand(&source));
}

#[test]
fn omitted_records_arrive_from_the_next_honest_peer() {
    let source = whole(&frames(&[(0, true), (1, true), (2, true), (0, true)]));
    for floor in [0, 4] {
        let mut ledger = Ledger::default();
        lie(&source, &mut ledger, (0, 4, floor), &[4]);
        assert_eq!((stand(&ledger).complete, ledger.owner(&OWNER).unwrap().len()), (4, 1));
        assert_ne!(stand(&ledger).held, stand(&source).held, "the digest reveals the omission");
        assert_ne!(ledger.sums(), source.sums());
        respond(&source, 8, &mut ledger, 0);
        assert_eq!(stand(&ledger), stand(&source), "floor {floor}");
    }
}

#[test]
fn a_deletion_needs_two_peers_or_the_owner() {
    let source = whole(&frames(&[(0, true), (1, true), (2, true), (3, true)]));
    let mut ledger = source.clone();
    let taken = lie(&source, &mut ledger, (0, 4, 4), &[4]);
    assert!(taken.dropped.is_empty() && taken.doubt);
    lie(&source, &mut ledger, (0, 4, 4), &[4]);
    assert_eq!(stand(&ledger), stand(&source), "repeating the listing changes nothing");
    respond(&source, 8, &mut ledger, 0);
    assert_eq!(stand(&ledger), stand(&source), "an honest peer does not confirm the deletion");

    // Key 0 really was removed, and all peers but one have collected its tombstone.
    let frames = frames(&[(0, true), (1, true), (0, false), (2, true)]);
    let mut source = whole(&frames);
    let away = whole(&frames[..2]);
    assert_eq!(source.forget(&OWNER, &key(0), 3).len(), 2);
    let mut ledger = away.clone();
    respond(&source, 8, &mut ledger, 2);
    assert_eq!(ledger.owner(&OWNER).unwrap().len(), 3, "one peer reports the deletion");
    respond(&source, 9, &mut ledger, 0);
    assert_eq!(stand(&ledger), stand(&source), "two peers report it");
    respond(&away, 6, &mut ledger, 0);
    assert_eq!(stand(&ledger), stand(&source), "a deleted record is not restored");
    let mut ledger = away.clone();
    respond(&source, 1, &mut ledger, 2);
    assert_eq!(stand(&ledger), stand(&source), "the owner is trusted");
}

#[test]
fn the_last_tombstone_is_kept_to_prove_the_last_number() {
    let mut source = whole(&frames(&[(0, true), (0, false)]));
    assert!(source.is_last(&OWNER, 2) && source.forget(&OWNER, &key(0), 2).is_empty());
    let mut newcomer = Ledger::default();
    respond(&source, 8, &mut newcomer, 0);
    assert_eq!(stand(&newcomer), stand(&source));
}

#[test]
fn a_clone_shares_unchanged_owners() {
    let frames = frames(&[(0, true), (1, true)]);
    let mut one = Ledger::default();
    one.take_frame(&frames[0]);
    one.restore_owner(PeerId([2; 32]), 5, 0);
    let other = one.clone();
    one.take_frame(&frames[1]);
    assert_eq!((one.owner(&OWNER).unwrap().complete, other.owner(&OWNER).unwrap().complete), (2, 1));
    assert!(Arc::ptr_eq(&one.owners[1], &other.owners[1]));
}

#[test]
fn a_gap_does_not_advance_complete() {
    let frames = frames(&[(0, true), (1, true), (2, true)]);
    let mut ledger = Ledger::default();
    assert!(ledger.take_frame(&frames[2]).gap);
    assert_eq!(ledger.owner(&OWNER).unwrap().complete, 0);
    assert!(!ledger.is_news(&frames[2]));
    assert!(!ledger.take_frame(&frames[0]).gap);
    assert_eq!(ledger.owner(&OWNER).unwrap().complete, 1);
    ledger.take_frame(&frames[1]);
    assert_eq!(ledger.owner(&OWNER).unwrap().complete, 2, "the next exchange advances past the third record");
}

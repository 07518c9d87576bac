//! The part of the ledger that belongs to one owner: its live records and tombstones, and how complete they are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::index::DecodedValue;
use super::purge::PurgeMarker;
use super::record::{Frame, Kind, RecordKey, Stored};
use super::replica::{ANSWER_BYTES_MAX, MergeResult};
use crate::base::ids::{PeerId, rendezvous};
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::{OwnerDigest, Records};

/// This peer's copy of one owner's records.
#[derive(Clone, Debug, PartialEq)]
pub struct Owner {
    pub id: PeerId,
    pub(super) ring: u64,
    pub complete: u64,
    pub floor: u64,
    /// Whether the owner's admission is known, so that its records are accepted.
    pub admitted: bool,
    /// For a stolen key, the last valid sequence number. Records above it are rejected.
    pub last: Option<u64>,
    /// The approximate total size of the records.
    pub bytes: u64,
    pub(super) live: BTreeMap<RecordKey, Arc<Stored>>,
    pub(super) by_seq: BTreeMap<Position, Arc<Stored>>,
    /// A checksum over the sequence numbers of the records that have a value.
    held: u64,
    /// The multi-part listings in progress, by responder.
    listings: BTreeMap<PeerId, Listing>,
    /// The records that are stored here but were missing from this responder's listing.
    doubted: Option<(PeerId, BTreeSet<Position>)>,
}

/// The position of a record among its owner's: its sequence number and the start of its signature. An owner whose disk
/// was restored from a backup may reuse a number before it notices, and both records are then valid.
pub(super) type Position = (u64, u64);

/// The position of a record.
fn place(one: &Stored) -> Position {
    (one.record.seq, one.proof.signature.head())
}

fn is_change(one: &Stored) -> bool {
    one.record.key.kind == Kind::CHANGE
}

/// Whether a record can be deleted without a stored statement from its owner.
fn is_deletable(one: &Stored) -> bool {
    !one.record.key.kind.properties().is_permanent
}

/// Whether `marker` is a purge marker that covers the older record `change`.
fn purges(marker: &Stored, change: &Stored) -> bool {
    let is_older = change.record.seq < marker.record.seq;
    is_older && matches!(marker.reading(), DecodedValue::Forgotten(marker) if marker.covers(&change.record))
}

/// The positions with a sequence number in `above + 1 ..= through`.
pub(super) fn places(above: u64, through: u64) -> RangeInclusive<Position> {
    (above.saturating_add(1), 0)..=(through, u64::MAX)
}

/// A responder's listing of all records that it has for an owner.
#[derive(Clone, Debug, Default, PartialEq)]
struct Listing {
    through: u64,
    places: BTreeSet<Position>,
}

/// The maximum number of listings in progress per owner. A listing never finishes if its responder disappears.
const LISTINGS_MAX: usize = 16;

/// The peer that responded to a pull.
#[derive(Clone, Copy, Debug)]
pub struct Responder {
    pub peer: PeerId,
    /// Whether there is no other peer to ask.
    pub sole: bool,
    /// Trusts the response completely. This is a bug that the simulator injects.
    pub blindly: bool,
}

impl Owner {
    /// Creates an owner without records.
    pub(super) fn new(id: PeerId) -> Self {
        Self {
            id,
            ring: id.ring(),
            complete: 0,
            floor: 0,
            admitted: false,
            last: None,
            bytes: 0,
            live: BTreeMap::new(),
            by_seq: BTreeMap::new(),
            held: 0,
            listings: BTreeMap::new(),
            doubted: None,
        }
    }

    /// Every live record and tombstone.
    pub fn records(&self) -> impl Iterator<Item = &Arc<Stored>> {
        self.live.values()
    }

    /// The live records and tombstones of one kind.
    #[doc(hidden)]
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Arc<Stored>> {
        let from = self.live.range(RecordKey { kind, id: "".into() }..);
        from.take_while(move |(key, _)| key.kind == kind).map(|(_, one)| one)
    }

    /// The number of records and tombstones.
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// Whether there are no records or tombstones.
    pub fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    /// A hash over the stored sequence numbers above `complete`, where gaps remain.
    pub fn loose(&self) -> u64 {
        if self.top() == self.complete {
            return 0;
        }
        let beyond = self.beyond().map(|((seq, _), _)| rendezvous(self.id.ring(), !seq));
        beyond.fold(0, |sum, one| sum ^ one)
    }

    /// The records above `complete`.
    fn beyond(&self) -> impl Iterator<Item = (&Position, &Arc<Stored>)> {
        self.by_seq.range(places(self.complete, u64::MAX))
    }

    /// Whether a record with this sequence number is stored.
    pub(super) fn holds(&self, seq: u64) -> bool {
        self.by_seq.range((seq, 0)..=(seq, u64::MAX)).next().is_some()
    }

    /// This owner's entry in a digest.
    pub fn stand(&self) -> OwnerDigest {
        OwnerDigest { complete: self.complete, loose: self.loose(), held: self.held }
    }

    /// The digest entry as one checksum, which is 0 for an owner without records.
    pub(super) fn sum(&self) -> u64 {
        self.complete ^ self.loose() ^ self.held
    }

    /// Raises the floor: missing records up to `seq` are deleted. This follows from a collected tombstone or from
    /// agreement between peers.
    pub(super) fn raise_floor(&mut self, seq: u64) {
        self.floor = self.floor.max(seq);
    }

    /// A record's contribution to the checksum. Tombstones contribute nothing.
    fn part(&self, one: &Stored) -> u64 {
        let (seq, head) = place(one);
        if one.record.value.is_some() { rendezvous(!self.ring ^ head, seq) } else { 0 }
    }

    /// The records above `complete`, in as many parts as `bytes` allows. They are sent despite the gap, because the gap
    /// may never be filled if the owner is gone.
    pub(super) fn answer_loose(&self, bytes: &mut usize) -> Vec<Records> {
        let (after, through) = (self.complete, self.complete);
        let mut parts: Vec<Records> = Vec::new();
        let mut size = ANSWER_BYTES_MAX;
        for (_, one) in self.beyond() {
            if *bytes == 0 {
                break;
            }
            if size >= ANSWER_BYTES_MAX {
                size = 0;
                let (replaces_below, records) = (0, Vec::new());
                parts.push(Records {
                    owner: self.id,
                    after,
                    through,
                    replaces_below,
                    records,
                    more: false,
                    cut: false,
                });
            }
            let this = one.record.size() + 64 + 33 * one.proof.path.len();
            size += this;
            *bytes = bytes.saturating_sub(this);
            parts.last_mut().expect("a part was just pushed").records.push(one.clone());
        }
        parts
    }

    /// Whether the record is a change that the owner has purged.
    pub(super) fn is_purged(&self, one: &Stored) -> bool {
        one.record.key.kind == Kind::CHANGE
            && self.live.get(&PurgeMarker::key(one.record.seq)).is_some_and(|marker| purges(marker, one))
    }

    /// The owner's latest purge marker for the span that contains `seq`.
    pub(super) fn forgotten(&self, seq: u64) -> Option<&PurgeMarker> {
        match self.live.get(&PurgeMarker::key(seq))?.reading() {
            DecodedValue::Forgotten(marker) => Some(marker),
            _ => None,
        }
    }

    /// The stored changes with a sequence number in `from..=through`.
    pub fn changes(&self, from: u64, through: u64) -> impl Iterator<Item = &Arc<Stored>> {
        self.by_seq.range((from, 0)..=(through, u64::MAX)).map(|(_, one)| one).filter(|one| is_change(one))
    }

    /// The stored changes that this record purges.
    fn purged_by(&self, marker: &Stored) -> Vec<Position> {
        let Some(span) = PurgeMarker::span(&marker.record.key) else { return Vec::new() };
        let held = self.by_seq.range((*span.start(), 0)..=(*span.end(), u64::MAX));
        held.filter(|(_, one)| is_change(one) && purges(marker, one)).map(|(at, _)| *at).collect()
    }

    /// The number of bytes that storing this record would free.
    pub fn frees(&self, one: &Stored) -> u64 {
        let forgotten = self.purged_by(one).into_iter().filter_map(|at| self.by_seq.get(&at));
        self.bytes_of(&one.record.key) + forgotten.map(|one| one.record.size() as u64).sum::<u64>()
    }

    /// Removes and returns the changes that a newly stored record purges.
    pub(super) fn apply_purge(&mut self, marker: &Stored) -> Vec<Arc<Stored>> {
        self.purged_by(marker).into_iter().filter_map(|at| self.remove(at)).collect()
    }

    /// Applies all newly received purge markers. The changes that they purge are not reported as new.
    fn apply_new_purges(&mut self, taken: &mut MergeResult) {
        let gone: Vec<Arc<Stored>> = taken.news.iter().flat_map(|one| self.apply_purge(one)).collect();
        if !gone.is_empty() {
            taken.news.retain(|one| !self.is_purged(one));
            taken.dropped.extend(gone);
        }
    }

    /// Merges a single record. `complete` advances only if it is the next one.
    pub(super) fn take_alone(&mut self, stored: &Arc<Stored>) -> MergeResult {
        let seq = stored.record.seq;
        let mut taken = MergeResult::default();
        if seq > self.complete && self.put(stored.clone()) {
            taken.news.push(stored.clone());
            self.apply_new_purges(&mut taken);
        }
        if seq == self.complete + 1 && self.bounded(seq) == seq {
            self.complete += 1;
        }
        taken
    }

    /// Whether this key has a record with a value.
    pub fn holds_key(&self, key: &RecordKey) -> bool {
        self.live.get(key).is_some_and(|one| one.record.value.is_some())
    }

    /// The size of the record with this key, or 0 if there is none.
    pub fn bytes_of(&self, key: &RecordKey) -> u64 {
        self.live.get(key).map_or(0, |held| held.record.size() as u64)
    }

    /// The position of the record with this key.
    pub(super) fn at(&self, key: &RecordKey) -> Option<Position> {
        self.live.get(key).map(|one| place(one))
    }

    /// The number of stored records above a sequence number.
    pub fn above(&self, after: u64) -> usize {
        self.by_seq.range(places(after, u64::MAX)).count()
    }

    /// The highest sequence number seen from this owner.
    pub fn top(&self) -> u64 {
        self.by_seq.last_key_value().map_or(0, |((seq, _), _)| *seq).max(self.complete)
    }

    /// The highest sequence number that a signature proves: the owner's on a record, or that on the departure that sets
    /// `last`.
    pub(super) fn proven(&self) -> u64 {
        self.top().max(self.last.filter(|last| *last < u64::MAX).unwrap_or(0))
    }

    pub(super) fn numbers(&self) -> StoreOp {
        StoreOp::Owner { owner: self.id, complete: self.complete, floor: self.floor }
    }

    /// Whether a valid write up to `number` may be missing.
    pub fn lacks(&self, number: u64) -> bool {
        self.complete < self.bounded(number)
    }

    /// Whether a record with this sequence number would be new.
    pub fn is_new(&self, seq: u64) -> bool {
        seq > self.complete && seq == self.bounded(seq) && !self.holds(seq)
    }

    /// Whether to store a pulled record, because it is new or fills a hole.
    ///
    /// A record that may have been deleted, its tombstone since collected, is accepted only from its owner. The owner
    /// overrides the peers that reported the deletion, which may have lied or been misled.
    pub fn wants(&self, one: &Stored, by_owner: bool) -> bool {
        let seq = one.record.seq;
        let is_known_dead = !by_owner && seq <= self.complete && seq <= self.floor && is_deletable(one);
        seq == self.bounded(seq)
            && !is_known_dead
            && !self.is_purged(one)
            && self.live.get(&one.record.key).is_none_or(|held| place(held) < place(one))
    }

    /// `seq`, capped at the last valid sequence number.
    pub(super) fn bounded(&self, seq: u64) -> u64 {
        seq.min(self.last.unwrap_or(u64::MAX))
    }

    /// Stores a record unless a later version of its key is stored. Returns whether it was new.
    pub(super) fn put(&mut self, stored: Arc<Stored>) -> bool {
        let seq = stored.record.seq;
        if self.bounded(seq) < seq || self.is_purged(&stored) {
            return false;
        }
        match self.live.get(&stored.record.key) {
            Some(held) if place(held) >= place(&stored) => return false,
            Some(held) => {
                let (old, part) = (place(held), self.part(held));
                self.bytes = self.bytes.saturating_sub(held.record.size() as u64);
                self.held = self.held.wrapping_sub(part);
                self.by_seq.remove(&old);
            }
            None => {}
        }
        self.bytes += stored.record.size() as u64;
        self.held = self.held.wrapping_add(self.part(&stored));
        self.by_seq.insert(place(&stored), stored.clone());
        self.live.insert(stored.record.key.clone(), stored);
        true
    }

    pub(super) fn remove(&mut self, at: Position) -> Option<Arc<Stored>> {
        let one = self.by_seq.remove(&at)?;
        self.live.remove(&one.record.key);
        self.bytes = self.bytes.saturating_sub(one.record.size() as u64);
        self.held = self.held.wrapping_sub(self.part(&one));
        Some(one)
    }

    pub(super) fn drop_above(&mut self, last: u64) -> Vec<Arc<Stored>> {
        let doomed: Vec<Position> = self.by_seq.range(places(last, u64::MAX)).map(|(at, _)| *at).collect();
        doomed.into_iter().filter_map(|at| self.remove(at)).collect()
    }

    /// Merges a pushed frame.
    pub(super) fn take_frame(&mut self, frame: &Frame) -> MergeResult {
        let before = self.complete;
        let mut taken = MergeResult::default();
        let stored = frame.stored();
        let whole = stored.len() == frame.entries.len();
        let news = stored.iter().filter(|one| one.record.seq > before && self.put(Arc::clone(one)));
        taken.news = news.cloned().collect();
        self.apply_new_purges(&mut taken);
        let last = self.bounded(frame.last());
        if frame.prev <= before && whole {
            self.complete = before.max(last);
        } else {
            taken.gap = last > before;
        }
        taken
    }

    /// Merges a response to a pull.
    ///
    /// Its records carry their own proofs, but nothing proves that it is complete. Completeness is trusted only up to
    /// the highest signed sequence number, and an omission shows up in the next exchange with a peer that has the
    /// record ([`OwnerDigest::held`]). Unlisted records are deleted only if the owner, or two other peers, omit them.
    pub(super) fn take_records(&mut self, answer: &Records, responder: Responder) -> MergeResult {
        let mut taken = MergeResult::default();
        let (owner, after) = (self.id, answer.after);
        for one in answer.records.iter().filter(|one| one.record.owner == owner && one.record.seq > after) {
            if self.wants(one, responder.peer == owner) && self.put(Arc::clone(one)) {
                taken.news.push(Arc::clone(one));
            }
        }
        self.apply_new_purges(&mut taken);
        let is_list = answer.replaces_below > 0;
        if is_list && !self.takes_list(answer, responder.peer) {
            return taken;
        }
        let proven = if responder.blindly { u64::MAX } else { self.proven() };
        let through = self.bounded(answer.through).min(proven);
        if !is_list && answer.after > self.complete {
            taken.gap = through > self.complete;
        } else if !is_list {
            self.complete = self.complete.max(through);
        } else if !answer.more {
            self.complete = self.complete.max(through);
            taken.dropped.extend(self.end_list(self.bounded(answer.replaces_below).min(through), responder));
            taken.doubt = self.doubted.is_some();
        }
        taken
    }

    /// Adds one part of a listing. Returns `false` if it leaves a gap. Parts may overlap, because a responder that is
    /// queried again starts a second listing before the first has ended.
    fn takes_list(&mut self, part: &Records, by: PeerId) -> bool {
        if part.after > self.listings.get(&by).map_or(0, |listing| listing.through) {
            return false;
        }
        if self.listings.len() >= LISTINGS_MAX && !self.listings.contains_key(&by) {
            self.listings.clear();
        }
        let listing = self.listings.entry(by).or_default();
        listing.through = listing.through.max(part.through);
        listing.places.extend(part.records.iter().map(|one| place(one)));
        true
    }

    /// Finishes a listing. If it can be trusted, the records up to its floor that it omits are deleted.
    fn end_list(&mut self, floor: u64, responder: Responder) -> Vec<Arc<Stored>> {
        let listed = self.listings.remove(&responder.peer).map(|listing| listing.places).unwrap_or_default();
        let held = self.by_seq.range(..=(floor, u64::MAX)).filter(|(_, one)| is_deletable(one));
        let missing: BTreeSet<Position> = held.map(|(at, _)| *at).filter(|at| !listed.contains(at)).collect();
        let is_trusted = responder.peer == self.id || responder.sole;
        let dead: Vec<Position> = match &self.doubted {
            _ if is_trusted => missing.iter().copied().collect(),
            Some((other, doubted)) if *other != responder.peer => missing.intersection(doubted).copied().collect(),
            _ => Vec::new(),
        };
        let agreed = if is_trusted { Some(floor) } else { dead.last().map(|(seq, _)| *seq) };
        self.raise_floor(agreed.unwrap_or(0));
        let left: BTreeSet<Position> = missing.into_iter().filter(|at| dead.binary_search(at).is_err()).collect();
        self.doubted = (!left.is_empty()).then_some((responder.peer, left));
        dead.into_iter().filter_map(|at| self.remove(at)).collect()
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::Responder as Teller;

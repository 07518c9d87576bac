//! This peer's replica of the ledger: the records of every owner, and how complete they are.
//!
//! For each owner, `complete` is the sequence number up to which the peer has every write, or a later write of the same
//! key. `floor` is the highest sequence number of a garbage-collected record.
//!
//! Records carry proofs, but completeness cannot be proved: a responder could omit records or overstate what it has.
//! Three rules limit the damage:
//!
//! - Completeness is trusted only up to the highest sequence number that a signature proves.
//! - Two peers with the same `complete` but different contents exchange all records, which fills any holes.
//! - A record is deleted without a tombstone only if its owner or two other peers omit it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::digest::RangeHashes;
use super::owner::{Owner, Responder, places};
use super::record::{Frame, RecordKey, Stored};
use crate::base::chunks::Chunks;
use crate::base::ids::{PeerId, PeerIx};
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::{Mark, OwnerDigest, Records};

/// The maximum size of the records in one part of a pull response, in bytes.
pub const ANSWER_BYTES_MAX: usize = 128 << 10;
/// The maximum size of the records sent in one anti-entropy exchange over all owners, in bytes.
pub const EXCHANGE_BYTES_MAX: usize = 2 << 20;

/// One peer's copy of the ledger. Clones in one process share each owner's records until one of them changes those.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    owners: Chunks<Arc<Owner>>,
    index: Arc<BTreeMap<PeerId, PeerIx>>,
    rings: Arc<BTreeMap<u64, (PeerId, PeerIx)>>,
    sums: RangeHashes,
}

/// The result of merging received records.
#[derive(Debug, Default)]
pub struct MergeResult {
    /// The new records, in sequence order.
    pub news: Vec<Arc<Stored>>,
    /// The records that were removed without being replaced by a later version.
    pub dropped: Vec<Arc<Stored>>,
    /// Whether earlier records are missing. The caller should pull everything after `complete`.
    pub gap: bool,
    /// Whether stored records may have been deleted. The caller should ask another peer to confirm.
    pub doubt: bool,
}

/// The cached result of merging a frame into one owner's records.
#[derive(Debug)]
pub(super) struct Step {
    before: Arc<Owner>,
    after: Arc<Owner>,
    news: Vec<Arc<Stored>>,
    dropped: Vec<Arc<Stored>>,
    gap: bool,
}

impl Ledger {
    /// Shares the memory of the owners that are equal in both ledgers.
    #[doc(hidden)]
    pub fn share(&mut self, other: &Self) {
        if !Arc::ptr_eq(&self.index, &other.index) {
            if self.index != other.index {
                return;
            }
            (self.index, self.rings) = (other.index.clone(), other.rings.clone());
        }
        self.owners.share(&other.owners);
    }

    /// Returns the index of a peer, adding the peer if it is new.
    pub fn intern(&mut self, id: PeerId) -> PeerIx {
        if let Some(ix) = self.index.get(&id) {
            return *ix;
        }
        let ix = PeerIx(self.owners.len() as u32);
        let ring = id.ring();
        self.owners.push(Arc::new(Owner::new(id)));
        Arc::make_mut(&mut self.index).insert(id, ix);
        Arc::make_mut(&mut self.rings).insert(ring, (id, ix));
        ix
    }

    /// The records of a peer, if it is known.
    pub fn owner(&self, id: &PeerId) -> Option<&Owner> {
        self.index.get(id).map(|ix| self.owners[ix.at()].as_ref())
    }

    /// The records of the peer at this ring position, if it is known.
    pub fn owner_at(&self, ring: u64) -> Option<&Owner> {
        self.rings.get(&ring).map(|(_, ix)| self.owners[ix.at()].as_ref())
    }

    /// The peer at this ring position.
    pub fn peer_at(&self, ring: u64) -> Option<(&PeerId, PeerIx)> {
        self.rings.get(&ring).map(|(id, ix)| (id, *ix))
    }

    /// The index of a peer, if it is known.
    pub fn index_of(&self, id: &PeerId) -> Option<PeerIx> {
        self.index.get(id).copied()
    }

    /// All owners.
    pub fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.owners.iter().map(Arc::as_ref)
    }

    /// How many [`Ledger::owners`] yields.
    pub fn owner_count(&self) -> usize {
        self.owners.len()
    }

    /// Modifies an owner and updates the range hashes.
    fn change<T>(&mut self, id: &PeerId, change: impl FnOnce(&mut Owner) -> T) -> T {
        let ix = self.intern(*id);
        let owner = Arc::make_mut(&mut self.owners[ix.at()]);
        let before = owner.sum();
        let changed = change(owner);
        let after = owner.sum();
        if before != after {
            self.sums.moved(owner.ring, before, after);
        }
        changed
    }

    /// Starts accepting a peer's records. Returns `false` if it was already admitted.
    pub fn admit(&mut self, id: PeerId) -> bool {
        !self.is_admitted(&id) && self.change(&id, |owner| !std::mem::replace(&mut owner.admitted, true))
    }

    /// Whether a peer's records are accepted.
    pub fn is_admitted(&self, id: &PeerId) -> bool {
        self.owner(id).is_some_and(|owner| owner.admitted)
    }

    /// The live version of a record, which may be a tombstone.
    pub fn get(&self, id: &PeerId, key: &RecordKey) -> Option<&Arc<Stored>> {
        self.owner(id)?.live.get(key)
    }

    /// Loads a record from the store. Returns the purged changes that the store still had, which the caller should
    /// delete.
    pub fn restore(&mut self, stored: Arc<Stored>) -> Vec<Arc<Stored>> {
        self.change(&stored.record.owner.clone(), |owner| {
            if owner.is_purged(&stored) {
                return vec![stored];
            }
            owner.put(stored.clone());
            owner.apply_purge(&stored)
        })
    }

    /// Loads an owner's `complete` and `floor` from the store.
    pub fn restore_owner(&mut self, id: PeerId, complete: u64, floor: u64) {
        self.change(&id, |owner| (owner.complete, owner.floor) = (complete, floor));
    }

    /// Marks this peer's own records as complete up to `last`.
    pub fn restore_own(&mut self, me: PeerId, last: u64) {
        self.change(&me, |owner| owner.complete = owner.complete.max(last));
    }

    /// Adds this peer's own records once they are signed and durable. Returns the changes that they purge.
    pub fn take_own(&mut self, stored: &[Arc<Stored>]) -> Vec<Arc<Stored>> {
        let take = |one: &Arc<Stored>| {
            self.change(&one.record.owner, |owner| {
                owner.complete = owner.complete.max(one.record.seq);
                owner.put(one.clone());
                owner.apply_purge(one)
            })
        };
        stored.iter().flat_map(take).collect()
    }

    /// Invalidates a departed peer's records above `last`, and returns those that were removed. All peers that know of
    /// the departure converge on the same records.
    pub fn cut(&mut self, id: &PeerId, last: u64) -> Vec<Arc<Stored>> {
        if self.owner(id).is_some_and(|owner| owner.last.is_some_and(|held| held <= last)) {
            return Vec::new();
        }
        self.change(id, |owner| {
            owner.last = Some(last);
            owner.complete = owner.complete.min(last);
            owner.floor = owner.floor.min(last);
            if last == u64::MAX { Vec::new() } else { owner.drop_above(last) }
        })
    }

    /// Whether a frame contains anything new. Callers check this before they verify the signature.
    pub fn is_news(&self, frame: &Frame) -> bool {
        self.owner(&frame.owner).is_none_or(|owner| {
            let last = frame.last().min(owner.last.unwrap_or(u64::MAX));
            // The frame is not validated yet. If its numbers overflow it counts as new, and validation rejects it.
            let has_gap = || frame.prev.checked_add(1).is_none_or(|first| (first..=last).any(|seq| !owner.holds(seq)));
            owner.complete < last && (owner.complete >= frame.prev || has_gap())
        })
    }

    /// Whether a pull response contains new records or new information about completeness.
    pub fn is_news_in(&self, answer: &Records) -> bool {
        self.owner(&answer.owner).is_none_or(|owner| {
            let proven = answer.records.iter().map(|one| one.record.seq).fold(owner.proven(), u64::max);
            answer.replaces_below > 0
                || owner.lacks(answer.through.min(proven))
                || answer.records.iter().any(|one| owner.wants(one, true))
        })
    }

    /// Merges a pushed frame from an admitted owner. Peers in one process that start from the same state compute and
    /// store the result once.
    pub fn take_frame(&mut self, frame: &Frame) -> MergeResult {
        let at = self.intern(frame.owner).at();
        if let Some(step) = frame.step.known().filter(|step| Arc::ptr_eq(&step.before, &self.owners[at])) {
            self.sums.moved(step.after.ring, step.before.sum(), step.after.sum());
            self.owners[at] = step.after.clone();
            let (news, dropped) = (step.news.clone(), step.dropped.clone());
            return MergeResult { news, dropped, gap: step.gap, doubt: false };
        }
        let before = self.owners.is_shared(at).then(|| self.owners[at].clone());
        let taken = self.change(&frame.owner, |owner| owner.take_frame(frame));
        if let Some(before) = before {
            let (after, news, dropped) = (self.owners[at].clone(), taken.news.clone(), taken.dropped.clone());
            frame.step.get(|| Step { before, after, news, dropped, gap: taken.gap });
        }
        taken
    }

    /// Merges a pull response. `complete` advances only if the response leaves no gap.
    pub fn take_records(&mut self, answer: &Records, responder: Responder) -> MergeResult {
        self.change(&answer.owner, |owner| owner.take_records(answer, responder))
    }

    /// Merges a single record.
    pub fn take_alone(&mut self, stored: &Arc<Stored>) -> MergeResult {
        self.change(&stored.record.owner, |owner| owner.take_alone(stored))
    }

    /// Responds to a pull with everything above `after`, in as many parts as `bytes` allows.
    ///
    /// A requester below the floor gets a full listing. It starts from the beginning, or continues from `after` if `on`
    /// is set.
    pub fn answer(&self, id: &PeerId, after: u64, on: bool, bytes: &mut usize) -> Vec<Records> {
        self.answer_in(id, after, on, bytes, ANSWER_BYTES_MAX)
    }

    /// Like [`Self::answer`], with parts of about `part_max` bytes.
    fn answer_in(&self, id: &PeerId, after: u64, on: bool, bytes: &mut usize, part_max: usize) -> Vec<Records> {
        let Some(owner) = self.owner(id).filter(|owner| owner.top() > after) else { return Vec::new() };
        let replaces_below = if on || after < owner.floor { owner.floor } else { 0 };
        let mut start = if replaces_below > 0 && !on { 0 } else { after };
        let mut parts = Vec::new();
        while start < owner.complete && *bytes > 0 {
            let mut records = Vec::new();
            let (mut size, mut last, mut through, mut more) = (0, start, owner.complete, false);
            for ((seq, _), one) in owner.by_seq.range(places(start, owner.complete)) {
                if size > part_max && *seq > last {
                    more = true;
                    through = seq - 1;
                    break;
                }
                size += one.record.size() + 64 + 33 * one.proof.path.len();
                last = *seq;
                records.push(one.clone());
            }
            *bytes = bytes.saturating_sub(size);
            let cut = more && *bytes == 0;
            parts.push(Records { owner: *id, after: start, through, replaces_below, records, more, cut });
            start = through;
        }
        if start >= owner.complete {
            parts.extend(owner.answer_loose(bytes));
        }
        parts
    }

    /// The range hashes over the entries of [`Ledger::digest`], about one per sixteen owners. Peers with equal hashes
    /// have equal records.
    pub fn sums(&self) -> Vec<u64> {
        self.sums.of(self.owners.len())
    }

    /// The ranges in which another peer's hashes differ from these.
    pub fn differing(&self, theirs: &[u64]) -> Vec<u16> {
        self.sums.differing(theirs)
    }

    /// The digest entry of every owner in these ranges. `of` is the total number of ranges.
    pub fn digest(&self, ranges: &[u16], of: u16) -> Vec<(PeerId, OwnerDigest)> {
        let all =
            ranges.iter().filter_map(|range| RangeHashes::range(*range, of)).flat_map(|range| self.rings.range(range));
        let held = all.map(|(_, (_, ix))| &self.owners[ix.at()]).filter(|owner| owner.top() > 0);
        held.map(|owner| (owner.id, owner.stand())).collect()
    }

    /// The latest stored write of a peer, so that the peer can check that it made that write.
    pub fn mark(&self, id: &PeerId) -> Mark {
        let Some(owner) = self.owner(id) else { return Mark::default() };
        let last = owner.by_seq.last_key_value();
        last.map_or(Mark { seq: owner.complete, head: 0 }, |((seq, head), _)| Mark { seq: *seq, head: *head })
    }

    /// Whether `seq` is a peer's highest known sequence number. A tombstone with that number is kept, because nothing
    /// else proves the number.
    pub fn is_last(&self, id: &PeerId, seq: u64) -> bool {
        self.owner(id).is_some_and(|owner| owner.top() == seq)
    }

    /// Garbage-collects a tombstone and raises the floor to its sequence number.
    pub fn forget(&mut self, id: &PeerId, key: &RecordKey, seq: u64) -> Vec<StoreOp> {
        let dead = |one: &Arc<Stored>| one.record.seq == seq && one.record.value.is_none();
        let held = self.owner(id).filter(|owner| owner.live.get(key).is_some_and(dead));
        let Some(at) = held.filter(|owner| seq <= owner.complete && seq < owner.top()).and_then(|owner| owner.at(key))
        else {
            return Vec::new();
        };
        self.change(id, |owner| {
            owner.remove(at);
            owner.raise_floor(seq);
            vec![StoreOp::Delete { owner: *id, key: key.clone() }, owner.numbers()]
        })
    }

    /// The operation that stores an owner's `complete` and `floor`.
    pub fn numbers(&self, id: &PeerId) -> Option<StoreOp> {
        self.owner(id).map(Owner::numbers)
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::MergeResult as Taken;

#[cfg(test)]
mod tests;

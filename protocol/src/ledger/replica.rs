//! The replicated map: what this peer holds of every owner, and how much of it is whole.
//!
//! Per owner a peer keeps *complete through w*: it holds every write up to w, or a later write of
//! the same key. `floor` is the highest number of anything forgotten.
//!
//! Records prove themselves, completeness does not: whoever answers a pull could leave something out, or say that it
//! holds what it does not. So nobody's word reaches further than the highest number that a signature proves; two that
//! are complete through the same number and hold different things exchange everything, and what is missing comes; and
//! what is said to be dead goes on the word of its owner, or of two.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::digest::Sums;
use super::owner::{Owner, Teller, places};
use super::record::{Frame, RecordKey, Stored};
use crate::base::chunks::Chunks;
use crate::base::ids::{PeerId, PeerIx};
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::{Mark, Records, Stand};

/// The most bytes of records in one answer to a pull.
pub const ANSWER_BYTES_MAX: usize = 128 << 10;
/// The most bytes of records sent in one anti-entropy exchange, over all owners.
pub const EXCHANGE_BYTES_MAX: usize = 2 << 20;

/// The ledger of one peer. What two ledgers in one process hold alike, one of them a copy of the
/// other, they hold once, until either changes it.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    owners: Chunks<Arc<Owner>>,
    index: Arc<BTreeMap<PeerId, PeerIx>>,
    rings: Arc<BTreeMap<u64, (PeerId, PeerIx)>>,
    sums: Sums,
}

/// What became of records that came in.
#[derive(Debug, Default)]
pub struct Taken {
    /// The records that are news, in the order of their numbers.
    pub news: Vec<Arc<Stored>>,
    /// What is held no more, and no later version of it either.
    pub dropped: Vec<Arc<Stored>>,
    /// Something before or within is missing: ask for everything after `complete`.
    pub gap: bool,
    /// What is held here may be dead: another is to be asked.
    pub doubt: bool,
}

/// What a frame makes of what is held of its owner.
#[derive(Debug)]
pub(super) struct Step {
    before: Arc<Owner>,
    after: Arc<Owner>,
    news: Vec<Arc<Stored>>,
    dropped: Vec<Arc<Stored>>,
    gap: bool,
}

impl Ledger {
    /// What both ledgers hold alike they hold once from now on.
    pub(crate) fn share(&mut self, other: &Self) {
        if !Arc::ptr_eq(&self.index, &other.index) {
            if self.index != other.index {
                return;
            }
            (self.index, self.rings) = (other.index.clone(), other.rings.clone());
        }
        self.owners.share(&other.owners);
    }

    /// The index of a peer, new or known.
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

    /// What is held of a peer, if anything.
    pub fn owner(&self, id: &PeerId) -> Option<&Owner> {
        self.index.get(id).map(|ix| self.owners[ix.at()].as_ref())
    }

    /// What is held of the peer at this place on the ring, if anything.
    pub fn owner_at(&self, ring: u64) -> Option<&Owner> {
        self.rings.get(&ring).map(|(_, ix)| self.owners[ix.at()].as_ref())
    }

    /// The peer at this place on the ring.
    pub fn peer_at(&self, ring: u64) -> Option<(&PeerId, PeerIx)> {
        self.rings.get(&ring).map(|(id, ix)| (id, *ix))
    }

    /// The index of a peer, if it is known.
    pub fn index_of(&self, id: &PeerId) -> Option<PeerIx> {
        self.index.get(id).copied()
    }

    /// Everything that is held, owner by owner.
    pub fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.owners.iter().map(Arc::as_ref)
    }

    /// How many [`Ledger::owners`] yields.
    pub fn owner_count(&self) -> usize {
        self.owners.len()
    }

    /// Changes what is held of an owner; the sums follow.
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

    /// From now on the peer's records are taken; `true` where they were not before.
    pub fn admit(&mut self, id: PeerId) -> bool {
        !self.is_admitted(&id) && self.change(&id, |owner| !std::mem::replace(&mut owner.admitted, true))
    }

    /// Whether the peer's records are taken.
    pub fn is_admitted(&self, id: &PeerId) -> bool {
        self.owner(id).is_some_and(|owner| owner.admitted)
    }

    /// The live version of a record; a tombstone counts.
    pub fn get(&self, id: &PeerId, key: &RecordKey) -> Option<&Arc<Stored>> {
        self.owner(id)?.live.get(key)
    }

    /// Takes back what a disk remembered. What of it is forgotten is given back: the disk was not told in time.
    pub fn restore(&mut self, stored: Arc<Stored>) -> Vec<Arc<Stored>> {
        self.change(&stored.record.owner.clone(), |owner| {
            if owner.is_forgotten(&stored) {
                return vec![stored];
            }
            owner.put(stored.clone());
            owner.heed(&stored)
        })
    }

    /// Takes back an owner's two numbers.
    pub fn restore_owner(&mut self, id: PeerId, complete: u64, floor: u64) {
        self.change(&id, |owner| (owner.complete, owner.floor) = (complete, floor));
    }

    /// Of its own records a peer holds all.
    pub fn restore_own(&mut self, me: PeerId, last: u64) {
        self.change(&me, |owner| owner.complete = owner.complete.max(last));
    }

    /// Takes own records that are signed and durable now; what is forgotten by them.
    pub fn take_own(&mut self, stored: &[Arc<Stored>]) -> Vec<Arc<Stored>> {
        let take = |one: &Arc<Stored>| {
            self.change(&one.record.owner, |owner| {
                owner.complete = owner.complete.max(one.record.seq);
                owner.put(one.clone());
                owner.heed(one)
            })
        };
        stored.iter().flat_map(take).collect()
    }

    /// Of a departed peer nothing above `last` counts, and nothing of it is held; what is held no more. All who know of
    /// the departure come to hold the same.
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

    /// Whether a frame holds anything new: asked before its signature is checked.
    pub fn is_news(&self, frame: &Frame) -> bool {
        self.owner(&frame.owner).is_none_or(|owner| {
            let last = frame.last().min(owner.last.unwrap_or(u64::MAX));
            // The frame is not validated yet. If its numbers overflow it counts as new, and validation rejects it.
            let has_gap = || frame.prev.checked_add(1).is_none_or(|first| (first..=last).any(|seq| !owner.holds(seq)));
            owner.complete < last && (owner.complete >= frame.prev || has_gap())
        })
    }

    /// Whether an answer to a pull holds anything new, or says that what is held is more than it seemed.
    pub fn is_news_in(&self, answer: &Records) -> bool {
        self.owner(&answer.owner).is_none_or(|owner| {
            let proven = answer.records.iter().map(|one| one.record.seq).fold(owner.proven(), u64::max);
            answer.replaces_below > 0
                || owner.lacks(answer.through.min(proven))
                || answer.records.iter().any(|one| owner.wants(one, true))
        })
    }

    /// Takes a pushed frame of an admitted owner. Where others in this process held the same before, what follows is
    /// worked out, and held, once.
    pub fn take_frame(&mut self, frame: &Frame) -> Taken {
        let at = self.intern(frame.owner).at();
        if let Some(step) = frame.step.known().filter(|step| Arc::ptr_eq(&step.before, &self.owners[at])) {
            self.sums.moved(step.after.ring, step.before.sum(), step.after.sum());
            self.owners[at] = step.after.clone();
            let (news, dropped) = (step.news.clone(), step.dropped.clone());
            return Taken { news, dropped, gap: step.gap, doubt: false };
        }
        let before = self.owners.is_shared(at).then(|| self.owners[at].clone());
        let taken = self.change(&frame.owner, |owner| owner.take_frame(frame));
        if let Some(before) = before {
            let (after, news, dropped) = (self.owners[at].clone(), taken.news.clone(), taken.dropped.clone());
            frame.step.get(|| Step { before, after, news, dropped, gap: taken.gap });
        }
        taken
    }

    /// Takes an answer to a pull. Only a part that joins what is held moves `complete`.
    pub fn take_records(&mut self, answer: &Records, teller: Teller) -> Taken {
        self.change(&answer.owner, |owner| owner.take_records(answer, teller))
    }

    /// Takes one record that came alone.
    pub fn take_alone(&mut self, stored: &Arc<Stored>) -> Taken {
        self.change(&stored.record.owner, |owner| owner.take_alone(stored))
    }

    /// Answers a pull: everything above `after`, in as many parts as `bytes` allow. Who is below the floor is given a
    /// list of everything, from the beginning, or `on` from where an earlier answer ended.
    pub fn answer(&self, id: &PeerId, after: u64, on: bool, bytes: &mut usize) -> Vec<Records> {
        self.answer_in(id, after, on, bytes, ANSWER_BYTES_MAX)
    }

    /// The same, in parts of so many bytes.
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

    /// Hashes over what [`Ledger::digest`] tells, by ranges of the ring: two peers with the same hold the
    /// same. About one hash for sixteen owners.
    pub fn sums(&self) -> Vec<u64> {
        self.sums.of(self.owners.len())
    }

    /// The ranges in which another's sums differ from these, of so many.
    pub fn differing(&self, theirs: &[u64]) -> Vec<u16> {
        self.sums.differing(theirs)
    }

    /// Every owner in these ranges of `of`, and what is held of it.
    pub fn digest(&self, ranges: &[u16], of: u16) -> Vec<(PeerId, Stand)> {
        let all = ranges.iter().filter_map(|range| Sums::range(*range, of)).flat_map(|range| self.rings.range(range));
        let held = all.map(|(_, (_, ix))| &self.owners[ix.at()]).filter(|owner| owner.top() > 0);
        held.map(|owner| (owner.id, owner.stand())).collect()
    }

    /// What is held of a peer, for it to see whether it wrote that.
    pub fn mark(&self, id: &PeerId) -> Mark {
        let Some(owner) = self.owner(id) else { return Mark::default() };
        let last = owner.by_seq.last_key_value();
        last.map_or(Mark { seq: owner.complete, head: 0 }, |((seq, head), _)| Mark { seq: *seq, head: *head })
    }

    /// Whether this is the last number that is known of a peer: nothing else proves it, so its tombstone stays.
    pub fn is_last(&self, id: &PeerId, seq: u64) -> bool {
        self.owner(id).is_some_and(|owner| owner.top() == seq)
    }

    /// Forgets a tombstone: only its number stays, in the floor.
    pub fn forget(&mut self, id: &PeerId, key: &RecordKey, seq: u64) -> Vec<StoreOp> {
        let dead = |one: &Arc<Stored>| one.record.seq == seq && one.record.value.is_none();
        let held = self.owner(id).filter(|owner| owner.live.get(key).is_some_and(dead));
        let Some(at) = held.filter(|owner| seq <= owner.complete && seq < owner.top()).and_then(|owner| owner.at(key))
        else {
            return Vec::new();
        };
        self.change(id, |owner| {
            owner.remove(at);
            owner.bury(seq);
            vec![StoreOp::Delete { owner: *id, key: key.clone() }, owner.numbers()]
        })
    }

    /// The owner's two numbers, for the disk.
    pub fn numbers(&self, id: &PeerId) -> Option<StoreOp> {
        self.owner(id).map(Owner::numbers)
    }
}

#[cfg(test)]
mod tests;

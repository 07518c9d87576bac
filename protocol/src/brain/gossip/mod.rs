//! Dissemination of records and vitals between peers.
//!
//! New records are pushed along a broadcast tree, and anti-entropy with a random peer repairs the losses. Correctness
//! never depends on the push.
//!
//! - `push`: sends frames, and validates and stores the records that arrive.
//! - `plumtree`: decides which links carry whole frames (eager) and which carry only announcements (lazy).
//! - `batch`: batches forwarded frames under load.
//! - `announce`: announces sequence numbers, and requests announced frames that did not arrive.
//! - `anti_entropy`: compares ledgers with another peer and exchanges the difference.
//! - `vitals`: creates and spreads each peer's signed clock report.

mod announce;
mod anti_entropy;
mod batch;
mod plumtree;
mod push;
mod vitals;

use std::collections::{BTreeMap, VecDeque};

use self::announce::Announcements;
use self::anti_entropy::Comparing;
use self::batch::Forwarding;
use self::plumtree::Tree;
use self::vitals::Spreading;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::brain::Brain;
use crate::ledger::Budgets;
use crate::ledger::record::RecordKey;
pub(super) use vitals::every_ms;

/// A peer that starts writes nothing before another has compared with it, or this has passed, ms.
pub(super) const DOUBT_MS: u64 = 3_000;

/// A tombstone is forgotten after this, ms.
const TOMBSTONE_MS: u64 = 3_600_000;

/// Vitals are gathered on each hop before they are announced, ms: for so long in a cluster of a hundred, and longer in
/// none. What a flush costs grows with the links, and what comes between two of them with the members: this grows with
/// the root of these.
const GATHER_MS: u64 = 500;

/// Announcements of frames are gathered for two milliseconds for each member, within these, ms: whoever has missed a push
/// asks for it by them.
const ANNOUNCE_MS: (u64, u64) = (20, 50);

/// No longer than this under load, ms.
const LOADED_MS: u64 = 200;

/// Where spreading stands.
#[derive(Debug)]
pub(super) struct Gossip {
    tree: Tree,
    comparing: Comparing,
    vitals: Spreading,
    announcements: Announcements,
    forwarding: Forwarding,
    budgets: Budgets,
    /// When what was gathered goes out,
    flush_ms: Option<u64>,
    /// and when what tells of frames does.
    announce_ms: Option<u64>,
    /// Tombstones by the time at which they were seen.
    tombstones: VecDeque<(u64, PeerId, RecordKey, u64)>,
    /// What is being made durable for others: own token to (asker, its token, applicable).
    keeping: BTreeMap<u64, (PeerId, u64, bool)>,
    /// By owner, the last frame with a record apart that was handed on.
    apart: BTreeMap<PeerId, u64>,
    /// The departed that were told so, and until when they are not told again.
    told_departed: BTreeMap<PeerId, u64>,
    next_token: u64,
}

impl Gossip {
    /// Another peer buried the same.
    pub(super) fn buried_beside(&mut self, other: &Self) {
        self.tombstones = other.tombstones.clone();
    }

    pub(super) fn new(now: Now, draw: u64) -> Self {
        Self {
            tree: Tree::default(),
            comparing: Comparing::new(now.ms, draw),
            vitals: Spreading::new(now),
            announcements: Announcements::default(),
            forwarding: Forwarding::default(),
            budgets: Budgets::default(),
            flush_ms: None,
            announce_ms: None,
            tombstones: Default::default(),
            keeping: BTreeMap::new(),
            apart: BTreeMap::new(),
            told_departed: BTreeMap::new(),
            next_token: 1,
        }
    }

    pub(super) fn deadline(&self) -> u64 {
        let oldest = self.tombstones.front().map(|(seen, ..)| seen + TOMBSTONE_MS);
        let gathered = [self.flush_ms, self.announce_ms, self.forwarding.deadline()];
        let optional = [oldest, self.announcements.deadline()].into_iter().chain(gathered);
        optional.flatten().fold(self.comparing.deadline().min(self.vitals.deadline()), u64::min)
    }

    /// Vitals are to be announced with the next flush.
    fn gather(&mut self, now_ms: u64, members: usize) {
        self.flush_ms.get_or_insert(now_ms + gather_ms(members));
    }

    /// Frames are to be announced soon.
    fn gather_frames(&mut self, now_ms: u64, members: usize) {
        let most_ms = if self.forwarding.is_loaded(now_ms) { LOADED_MS } else { ANNOUNCE_MS.1 };
        self.announce_ms.get_or_insert(now_ms + (members as u64 * 2).clamp(ANNOUNCE_MS.0, most_ms));
    }

    pub(super) fn links(&self) -> impl Iterator<Item = PeerId> {
        self.tree.links()
    }

    /// The last record of an owner that travels apart and was named.
    fn apart_of(&self, owner: &PeerId) -> Option<u64> {
        self.apart.get(owner).copied()
    }

    /// Schedules an anti-entropy exchange with a peer.
    pub(super) fn request_sync(&mut self, peer: PeerId) {
        self.comparing.with(peer);
    }

    /// Records that this machine has a description, which makes its first vitals due.
    pub(super) fn machine_described(&mut self, now_ms: u64) {
        self.vitals.described(now_ms);
    }

    /// Owners that recently exceeded their write budget, with the number of rejections.
    pub(super) fn over_budget(&self, now_ms: u64) -> impl Iterator<Item = (PeerId, u64)> {
        self.budgets.refused(now_ms)
    }

    /// The numbers of eager and of lazy links.
    pub(super) fn eager_and_lazy(&self) -> (usize, usize) {
        (self.tree.eager().count(), self.tree.lazy().count())
    }
}

/// How long vitals are gathered on each hop, ms.
fn gather_ms(members: usize) -> u64 {
    (GATHER_MS * GATHER_MS * members.min(100) as u64 / 100).isqrt()
}

impl Brain {
    pub(super) fn spread_turn(&mut self) {
        self.compare_turn();
        self.vitals_turn();
        for (frame, by) in self.gossip.forwarding.due(self.cx.now().ms) {
            self.gossip.hand_on(&mut self.cx, &frame, &by);
        }
        let flush = self.gossip.flush_ms.take_if(|ms| *ms <= self.cx.now().ms).is_some();
        if self.gossip.announce_ms.take_if(|ms| *ms <= self.cx.now().ms || flush).is_some() || flush {
            self.flush_news(flush);
        }
        self.gossip.graft_overdue(&mut self.cx, &self.state);
        while let Some((seen, ..)) = self.gossip.tombstones.front()
            && seen + TOMBSTONE_MS <= self.cx.now().ms
            && let Some((_, owner, key, seq)) = self.gossip.tombstones.pop_front()
        {
            if self.state.ledger().is_last(&owner, seq) {
                self.gossip.tombstones.push_back((self.cx.now().ms, owner, key, seq));
            } else {
                let ops = self.state.purge_tombstone(&owner, &key, seq);
                self.cx.store_all(ops);
            }
        }
    }
}

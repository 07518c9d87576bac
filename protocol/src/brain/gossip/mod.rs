//! Dissemination of records and clock reports between peers.
//!
//! New records are pushed along a broadcast tree, and anti-entropy with a random peer repairs the losses. Correctness
//! never depends on the push.
//!
//! - `push`: sends frames.
//! - `plumtree`: decides which links carry whole frames (eager) and which carry only announcements (lazy).
//! - `batch`: batches forwarded frames under load.
//! - `unforwarded`: remembers the frames that other messages overtook.
//! - `announce`: announces sequence numbers, and requests announced frames that did not arrive.
//! - `anti_entropy`: compares ledgers with another peer and exchanges the difference.
//! - `clock_report`: creates and spreads each peer's signed clock report.
//! - `receive`: validates the records that arrive, and adds them to the ledger.
//! - `copies`: chooses the peers that keep copies of important records.

mod announce;
mod anti_entropy;
mod batch;
mod clock_report;
mod copies;
mod plumtree;
mod push;
mod receive;
mod unforwarded;

use std::collections::{BTreeMap, VecDeque};

use self::announce::Announcements;
use self::anti_entropy::AntiEntropy;
use self::batch::ForwardBatch;
use self::clock_report::ClockReports;
use self::plumtree::Tree;
use self::unforwarded::Unforwarded;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::ledger::Budgets;
use crate::ledger::record::RecordKey;
pub(super) use anti_entropy::{answer_pull, take_compare};
pub(super) use clock_report::{every_ms, send_reports};
pub(super) use copies::can_hold_copies;
pub(super) use receive::{check_mark, check_own_records, is_well_formed, report_change};

/// After a start, a peer writes nothing until another peer has compared ledgers with it or this time has passed, in ms.
pub(super) const DOUBT_MS: u64 = 3_000;

/// How long a tombstone is kept, in ms.
const TOMBSTONE_MS: u64 = 3_600_000;
/// Beyond this many tombstones per member or in all, the oldest are kept for only [`TOMBSTONE_MIN_MS`]. A peer that has
/// missed them gets a full listing instead, which is about as large.
const TOMBSTONES_PER_MEMBER: usize = 1_000;
const TOMBSTONES_MAX: usize = 30_000;
const TOMBSTONE_MIN_MS: u64 = 3_000;

/// How long each hop batches clock reports before announcing them, in ms, in a cluster of a hundred or more. In smaller
/// clusters it scales with the square root of the size. The cost of a flush grows with the links, and the content of a
/// batch with the members.
const GATHER_MS: u64 = 500;

/// Bounds on the time for which frame announcements are batched, in ms. The time is 2 ms per member. A peer that missed
/// a push relies on these announcements to request it.
const ANNOUNCE_MS: (u64, u64) = (20, 50);

/// The upper bound under load, in ms.
const LOADED_MS: u64 = 200;

/// The state of broadcast and anti-entropy.
#[derive(Debug)]
pub(super) struct Gossip {
    tree: Tree,
    anti_entropy: AntiEntropy,
    vitals: ClockReports,
    announcements: Announcements,
    batch: ForwardBatch,
    unforwarded: Unforwarded,
    budgets: Budgets,
    /// When the batched clock reports are announced.
    flush_ms: Option<u64>,
    /// When the batched frames are announced.
    announce_ms: Option<u64>,
    /// Tombstones in the order in which they were seen.
    tombstones: VecDeque<(u64, PeerId, RecordKey, u64)>,
    /// Copies being stored for other peers. Maps the local token to the requester, its token and whether the change
    /// applies.
    keeping: BTreeMap<u64, (PeerId, u64, bool)>,
    /// By owner, the last forwarded frame that refers to an out-of-band record.
    apart: BTreeMap<PeerId, u64>,
    /// Removed peers that were notified, each with the time before which it is not notified again.
    notified_removed: BTreeMap<PeerId, u64>,
    next_token: u64,
}

/// How long each hop batches clock reports, in ms.
fn gather_ms(members: usize) -> u64 {
    (GATHER_MS * GATHER_MS * members.min(100) as u64 / 100).isqrt()
}

impl Gossip {
    /// Copies the tombstone queue of another brain in this process.
    pub(super) fn copy_tombstones(&mut self, other: &Self) {
        self.tombstones = other.tombstones.clone();
    }

    pub(super) fn new(now: Now, draw: u64) -> Self {
        Self {
            tree: Tree::default(),
            anti_entropy: AntiEntropy::new(now.ms, draw),
            vitals: ClockReports::new(now),
            announcements: Announcements::default(),
            batch: ForwardBatch::default(),
            unforwarded: Unforwarded::default(),
            budgets: Budgets::default(),
            flush_ms: None,
            announce_ms: None,
            tombstones: Default::default(),
            keeping: BTreeMap::new(),
            apart: BTreeMap::new(),
            notified_removed: BTreeMap::new(),
            next_token: 1,
        }
    }

    pub(super) fn deadline(&self) -> u64 {
        let oldest = self.tombstones.front().map(|(seen, ..)| seen + TOMBSTONE_MS);
        let gathered = [self.flush_ms, self.announce_ms, self.batch.deadline()];
        let optional = [oldest, self.announcements.deadline()].into_iter().chain(gathered);
        optional.flatten().fold(self.anti_entropy.deadline().min(self.vitals.deadline()), u64::min)
    }

    /// Schedules the next announcement of clock reports.
    fn gather(&mut self, now_ms: u64, members: usize) {
        self.flush_ms.get_or_insert(now_ms + gather_ms(members));
    }

    /// Schedules the next announcement of frames.
    fn gather_frames(&mut self, now_ms: u64, members: usize) {
        let most_ms = if self.batch.is_loaded(now_ms) { LOADED_MS } else { ANNOUNCE_MS.1 };
        self.announce_ms.get_or_insert(now_ms + (members as u64 * 2).clamp(ANNOUNCE_MS.0, most_ms));
    }

    pub(super) fn links(&self) -> impl Iterator<Item = PeerId> {
        self.tree.links()
    }

    /// The end of an owner's last frame that refers to an out-of-band record.
    fn last_out_of_band(&self, owner: &PeerId) -> Option<u64> {
        self.apart.get(owner).copied()
    }

    /// Schedules an anti-entropy exchange with a peer.
    pub(super) fn request_sync(&mut self, peer: PeerId) {
        self.anti_entropy.with(peer);
    }

    /// Records that this machine has a description, which makes its first clock report due.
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

    pub(super) fn tick(&mut self, env: &mut Env, agent: &Agent) {
        self.anti_entropy_tick(env);
        self.clock_report_tick(env, agent);
        for (frame, by) in self.batch.due(env.cx.now().ms) {
            self.send_frame(&mut env.cx, &frame, &by);
        }
        let flush = self.flush_ms.take_if(|ms| *ms <= env.cx.now().ms).is_some();
        if self.announce_ms.take_if(|ms| *ms <= env.cx.now().ms || flush).is_some() || flush {
            self.flush_announcements(env, flush);
        }
        self.graft_overdue(&mut env.cx, &env.state);
        self.expire_tombstones(env);
    }

    fn expire_tombstones(&mut self, env: &mut Env) {
        let most = TOMBSTONES_MAX.min(TOMBSTONES_PER_MEMBER * env.state.ledger().owner_count());
        let kept_ms = |count: usize| if count > most { TOMBSTONE_MIN_MS } else { TOMBSTONE_MS };
        while let Some((seen, ..)) = self.tombstones.front()
            && seen + kept_ms(self.tombstones.len()) <= env.cx.now().ms
            && let Some((_, owner, key, seq)) = self.tombstones.pop_front()
        {
            let is_beyond_gap = env.state.ledger().owner(&owner).is_some_and(|held| held.lacks(seq));
            if is_beyond_gap || env.state.ledger().is_last(&owner, seq) {
                self.tombstones.push_back((env.cx.now().ms, owner, key, seq));
            } else {
                let ops = env.state.purge_tombstone(&owner, &key, seq);
                env.cx.store_all(ops);
            }
        }
    }
}

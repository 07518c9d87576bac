//! Background work on the store: the repair of damaged blocks, the scrub that finds them, and freeing deleted snapshots.
//!
//! The primary fetches a damaged chunk from its in-sync secondaries, and a secondary from the primary.

use std::collections::{BTreeSet, VecDeque};

use rialto_data::base::ids::PeerId;
use rialto_data::model::copies::Scrub;

use crate::links::{Link, unexpected};
use crate::message::Message;
use crate::mirror::RETRY_MS;
use crate::store::{self, Disk, Error, FixedBitSet, Patch};
use crate::{InjectedBug, LinkId, Mirror};

/// The maximum number of chunks that wait for a repair, and of those remembered as beyond repair.
const CHUNKS_MAX: usize = 1024;
/// How long the repair of one chunk waits for the other copies.
const REPAIR_MS: u64 = 15_000;
/// The pause after each region of a scrub or of a deleted snapshot, on an idle and on a busy volume.
const IDLE_PAUSE_MS: u64 = 20;
const BUSY_PAUSE_MS: u64 = 200;

#[derive(Default)]
pub(crate) struct Repairs {
    /// The first is under way.
    queue: VecDeque<Repair>,
    /// The chunks that the scrub's count of damaged blocks includes.
    counted: BTreeSet<u64>,
    /// The regions that the running scrub reads.
    used: Option<FixedBitSet>,
    scrub_at: u64,
    tidy_at: u64,
}

struct Repair {
    chunk: u64,
    /// The number of its blocks that are known to be damaged.
    damaged: u64,
    since: Option<u64>,
    asked: Option<LinkId>,
    answered: BTreeSet<PeerId>,
}

impl Repairs {
    /// Queues a chunk. Returns false if the queue is full.
    pub fn want(&mut self, chunk: u64, damaged: u64) -> bool {
        let is_queued = self.queue.iter().any(|repair| repair.chunk == chunk);
        let has_room = self.queue.len() < CHUNKS_MAX;
        if !is_queued && has_room {
            self.queue.push_back(Repair { chunk, damaged, since: None, asked: None, answered: BTreeSet::new() });
        }
        is_queued || has_room
    }
}

impl<D: Disk> Mirror<D> {
    pub(crate) fn repair(&mut self) -> store::Result<()> {
        while !self.repairs.queue.is_empty() && !self.ask_for_repair() {
            let Some(Repair { chunk, damaged, .. }) = self.repairs.queue.pop_front() else { break };
            if damaged > 0 && self.repairs.counted.len() < CHUNKS_MAX && self.repairs.counted.insert(chunk) {
                self.saved.scrub.damaged += damaged;
            }
            self.repeat_reads(chunk);
        }
        Ok(())
    }

    /// Asks the next copy for the first chunk, unless one has been asked. Returns false once that repair has ended.
    fn ask_for_repair(&mut self) -> bool {
        let mut sources: Vec<PeerId> = self.following.iter().map(|following| following.primary).collect();
        sources.extend(self.primary.iter().flat_map(|primary| primary.required.keys()));
        let skips = self.has_bug(InjectedBug::SkipRepair);
        let Some(repair) = self.repairs.queue.front_mut() else { return false };
        sources.retain(|peer| !repair.answered.contains(peer));
        if repair.damaged == 0
            || sources.is_empty()
            || self.now - *repair.since.get_or_insert(self.now) >= REPAIR_MS
            || skips
        {
            return false;
        }
        if self.links.open.values().any(|link| Some(link.id) == repair.asked) {
            return true;
        }
        let is_usable = |link: &&Link| {
            self.following.is_some()
                || link.stream.is_some() && link.status.as_ref().is_some_and(|status| status.is_whole)
        };
        if let Some((peer, link)) =
            sources.iter().find_map(|peer| Some((*peer, self.links.open.get(peer).filter(is_usable)?)))
        {
            repair.asked = Some(link.id);
            let chunk = repair.chunk;
            self.send(peer, &Message::Fetch(chunk));
        }
        true
    }

    pub(crate) fn on_fetch(&mut self, peer: PeerId, chunk: u64) -> store::Result<()> {
        if !self.shares_stream(peer) {
            return Err(unexpected("request"));
        }
        let patch = self.store.export(chunk, None)?;
        if patch.is_damaged() && self.primary.is_some() {
            self.must_decide = true;
            self.repairs.want(chunk, 1);
        }
        self.send(peer, &Message::Fetched(patch));
        Ok(())
    }

    pub(crate) fn on_fetched(&mut self, peer: PeerId, patch: &Patch) -> store::Result<()> {
        if !self.shares_stream(peer) {
            return Err(unexpected("chunk"));
        }
        self.must_decide = true;
        let healed = self.store.heal(patch)?;
        self.saved.scrub.repaired += healed.repaired;
        if let Some(repair) = self.repairs.queue.front_mut().filter(|repair| repair.chunk == patch.chunk()) {
            (repair.damaged, repair.asked) = (healed.damaged, None);
            repair.answered.insert(peer);
        }
        // A resync may have passed the damage on.
        if healed.repaired > 0 && self.primary.is_some() {
            let repaired = Message::Fetched(self.store.export(patch.chunk(), None)?);
            for other in self.streams().map(|(other, _)| other).collect::<Vec<_>>() {
                self.send(other, &repaired);
            }
        }
        Ok(())
    }

    fn shares_stream(&self, peer: PeerId) -> bool {
        self.stream(peer).is_some() || self.following.as_ref().is_some_and(|following| following.primary == peer)
    }

    /// Whether a scrub is unfinished and can continue. A copy that follows nobody could repair nothing.
    pub(crate) fn is_scrubbing(&self) -> bool {
        self.saved.scrub_from.is_some() && self.can_scrub()
    }

    fn can_scrub(&self) -> bool {
        self.saved.is_whole
            && (self.primary.is_some() || self.following.as_ref().is_some_and(|following| following.flush > 0))
    }

    pub(crate) fn scrub(&mut self) -> store::Result<()> {
        if self.saved.scrub.began_at < self.order.scrub_since && self.can_scrub() {
            self.saved.scrub = Scrub::default();
            self.saved.scrub.began_at = self.time.wall.max(self.order.scrub_since);
            (self.saved.scrub_from, self.repairs.used) = (Some(0), None);
            self.repairs.counted.clear();
            self.save()?;
        }
        let is_due = self.is_scrubbing() && self.now >= self.repairs.scrub_at && self.repairs.queue.is_empty();
        let Some(from) = self.saved.scrub_from.filter(|_| is_due) else { return Ok(()) };
        self.repairs.scrub_at = self.now + self.pause_ms();
        let used = match self.repairs.used.take() {
            Some(used) => used,
            None => self.store.used_regions()?,
        };
        let Some(region) = used.ones().find(|region| *region as u64 >= from) else {
            (self.saved.scrub_from, self.saved.scrub.percent) = (None, 100);
            return self.save();
        };
        let percent = (100 * used.count_ones(..region) / used.count_ones(..)) as u8;
        self.repairs.used = Some(used);
        for (chunk, damaged) in self.store.verify(region as u64)? {
            self.repairs.want(chunk, damaged);
        }
        // A restart repeats the region, as its repairs may not have ended.
        if percent / 10 != self.saved.scrub.percent / 10 {
            self.saved.scrub.percent = percent;
            self.save()?;
        }
        self.saved.scrub_from = Some(region as u64 + 1);
        Ok(())
    }

    pub(crate) fn tidy(&mut self) -> store::Result<()> {
        if self.store.needs_tidying() && self.now >= self.repairs.tidy_at {
            self.repairs.tidy_at = self.now + self.pause_ms();
            match self.store.tidy() {
                Err(Error::Full) => {
                    self.repairs.tidy_at = self.now + RETRY_MS;
                    // A merge copies a region before it frees one. A mounted volume needs the reserve for its tasks.
                    if self.trouble.is_some() && !self.front.is_attached() {
                        self.store.release_reserve()?;
                    }
                }
                other => return other,
            }
        }
        Ok(())
    }

    fn pause_ms(&self) -> u64 {
        if self.requests.is_busy(self.now) { BUSY_PAUSE_MS } else { IDLE_PAUSE_MS }
    }
}

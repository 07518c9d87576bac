//! The primary's streams, and the resync with which each begins.
//!
//! A stream carries every change from its first message on. One pass over the doubtful regions therefore makes the
//! secondary equal, however busy the volume is. The pass holds one region's hashes at a time.

use bytes::Bytes;
use rialto_data::base::ids::PeerId;

use crate::links::unexpected;
use crate::message::{Answer, Begin, Command, Message, Regions};
use crate::mirror::RETRY_MS;
use crate::store::{self, BLOCK, Disk, Error, FixedBitSet, Summary};
use crate::{InjectedBug, Mirror};

/// A resync sends more only while the link's backlog is below this, which leaves room for the tasks' writes.
const BACKLOG_MAX: u64 = 2 << 20;
/// The size at which a batch of patches is complete.
const BATCH_BYTES: u64 = 1 << 20;
/// While tasks use the volume, a resync pauses this long after each region, and further for the bytes that it sent.
const PAUSE_MS: u64 = 60;
const BYTES_PER_MS: u64 = 32 << 10;
/// A copy that sends heartbeats, but answers no flush for this long, has a stuck disk.
const STUCK_MS: u64 = 30_000;

pub(crate) struct Stream {
    phase: Phase,
    /// The last flush that the secondary has answered, or 0.
    pub flushed: u64,
    /// Since when the secondary has owed an answer to a flush.
    pub owes_since: Option<u64>,
    /// The first flush that waits for the secondary even if it is not in sync.
    pub joined: Option<u64>,
    /// The last checkpoint that the secondary has finished, or that began before the stream.
    pub checkpointed: u64,
}

enum Phase {
    /// The secondary has not answered `Begin`.
    Begun,
    Resyncing(Resync),
    /// The secondary is equal at its point of the stream.
    Current,
}

struct Resync {
    /// The regions that may still differ.
    left: FixedBitSet,
    total: usize,
    /// The region whose summary has been requested.
    region: Option<u64>,
    /// That summary, and the chunks that remain to be sent.
    differences: Option<(Summary, Vec<u64>)>,
    resume_at: u64,
}

impl Stream {
    pub fn is_current(&self) -> bool {
        matches!(self.phase, Phase::Current)
    }

    pub fn is_stuck(&self, now: u64) -> bool {
        self.owes_since.is_some_and(|since| now - since >= STUCK_MS)
    }

    /// Adds the regions that may still differ. Returns false if they are not known yet.
    pub fn add_doubtful(&self, regions: &mut FixedBitSet) -> bool {
        if let Phase::Resyncing(resync) = &self.phase {
            regions.union_with(&resync.left);
        }
        !matches!(self.phase, Phase::Begun)
    }

    pub fn percent(&self) -> u8 {
        match &self.phase {
            Phase::Begun => 0,
            Phase::Resyncing(resync) => (99 - 99 * resync.left.count_ones(..) / resync.total.max(1)) as u8,
            Phase::Current => 99,
        }
    }
}

impl<D: Disk> Mirror<D> {
    pub(crate) fn streams(&self) -> impl Iterator<Item = (PeerId, &Stream)> {
        self.links.open.iter().filter_map(|(peer, link)| Some((*peer, link.stream.as_ref()?)))
    }

    pub(crate) fn stream(&self, peer: PeerId) -> Option<&Stream> {
        self.links.open.get(&peer)?.stream.as_ref()
    }

    fn stream_mut(&mut self, peer: PeerId) -> Option<&mut Stream> {
        self.links.open.get_mut(&peer)?.stream.as_mut()
    }

    fn resync_mut(&mut self, peer: PeerId) -> Option<&mut Resync> {
        if let Phase::Resyncing(resync) = &mut self.stream_mut(peer)?.phase { Some(resync) } else { None }
    }

    pub(crate) fn is_resyncing(&self) -> bool {
        self.streams().any(|(_, stream)| !stream.is_current())
    }

    pub(crate) fn end_streams(&mut self) {
        self.close_links(|_, _, link| link.stream.is_some());
    }

    /// The primary's periodic work: it grows the volume, and brings every reachable copy up to date.
    pub(crate) fn lead(&mut self) -> store::Result<()> {
        let Some(epoch) = self.primary.as_ref().map(|primary| primary.epoch) else { return Ok(()) };
        self.grow()?;
        // No copy gets data before the format has ended, so a whole copy always has a file system.
        if !self.saved.is_whole {
            return Ok(());
        }
        for peer in self.links.open.keys().copied().collect::<Vec<_>>() {
            self.begin_stream(peer, epoch)?;
            while self.advance_resync(peer)? {}
        }
        self.note_answers();
        Ok(())
    }

    /// Grows to the ordered size, or to that of a copy which an earlier primary has grown.
    fn grow(&mut self) -> store::Result<()> {
        let sizes = self.links.open.values().filter_map(|link| Some(link.status.as_ref()?.size));
        let size = sizes.fold(self.order.size / BLOCK * BLOCK, u64::max);
        let Some(primary) = &mut self.primary else { return Ok(()) };
        if size <= self.store.size() {
            primary.failed_growth = None;
        } else if primary.failed_growth.as_ref().is_none_or(|(at, _)| self.now - at >= RETRY_MS) {
            primary.failed_growth = None;
            match self.store.grow(size) {
                Ok(()) => self.broadcast(Command::Grow { size }, Bytes::new()),
                Err(error @ (Error::Full | Error::Invalid(_))) => primary.failed_growth = Some((self.now, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn begin_stream(&mut self, peer: PeerId, epoch: u64) -> store::Result<()> {
        let Some(link) = self.links.open.get(&peer).filter(|link| link.stream.is_none()) else { return Ok(()) };
        let is_ready = link.status.as_ref().is_some_and(|status| {
            let knows_me =
                status.register.as_ref().is_some_and(|known| (known.primary, known.epoch) == (self.me, epoch));
            let knows_me = knows_me || self.has_bug(InjectedBug::FollowOldEpoch);
            knows_me && status.can_follow && status.size <= self.store.size()
        });
        if !is_ready {
            return Ok(());
        }
        let begin = Begin {
            epoch,
            size: self.store.size(),
            snapshots: self.store.snapshots(),
            last_snapshot: self.last_snapshot(),
            relative: self.saved.family.get(&peer).copied(),
            marked: Regions::of(self.store.marked()),
            used: Regions::of(&self.store.used_regions()?),
        };
        self.send(peer, &Message::Stream(Command::Begin(begin)));
        self.checkpoints.keep_marks();
        let checkpointed = self.checkpoints.last_round();
        if let Some(link) = self.links.open.get_mut(&peer) {
            link.stream =
                Some(Stream { phase: Phase::Begun, flushed: 0, owes_since: None, joined: None, checkpointed });
        }
        Ok(())
    }

    pub(crate) fn on_answer(&mut self, peer: PeerId, answer: Answer) -> store::Result<()> {
        let Some(link) = self.links.open.get_mut(&peer) else { return Ok(()) };
        let (Some(stream), Some(status)) = (&mut link.stream, &link.status) else { return Err(unexpected("answer")) };
        self.must_decide |= !matches!(answer, Answer::Flushed(_));
        match (answer, &mut stream.phase) {
            (Answer::Following(regions), Phase::Begun) => {
                let left = regions.to_set(self.store.regions());
                let total = left.count_ones(..);
                stream.phase = Phase::Resyncing(Resync { left, total, region: None, differences: None, resume_at: 0 });
                self.saved.family.insert(peer, status.id);
                self.save()?;
            }
            (Answer::Summary(summary), Phase::Resyncing(resync)) if resync.region == Some(summary.region()) => {
                let mut chunks = self.store.differences(&summary)?;
                chunks.reverse();
                resync.differences = Some((summary, chunks));
                resync.resume_at = self.now + PAUSE_MS;
            }
            (Answer::Flushed(number), Phase::Current) => return self.on_flushed(peer, number),
            (Answer::Checkpointed(number), _) => stream.checkpointed = number,
            _ => return Err(unexpected("answer")),
        }
        Ok(())
    }

    /// Takes the next step of a resync, if one is due. Returns whether it has.
    fn advance_resync(&mut self, peer: PeerId) -> store::Result<bool> {
        // Flushes wait for an in-sync copy, so its resync is not throttled.
        let is_throttled = self.requests.is_busy(self.now) && !self.is_required(peer);
        let has_room = self.links.open.get(&peer).is_some_and(|link| link.backlog < BACKLOG_MAX);
        let now = self.now;
        let Some(resync) = self.resync_mut(peer).filter(|_| has_room) else { return Ok(false) };
        if let Some((summary, chunks)) = resync.differences.take() {
            self.send_batch(peer, summary, chunks)?;
            return Ok(true);
        }
        if resync.region.is_some() {
            return Ok(false);
        }
        match resync.left.minimum() {
            Some(_) if is_throttled && now < resync.resume_at => {}
            Some(region) => {
                resync.region = Some(region as u64);
                self.send(peer, &Message::Stream(Command::Summarise { region: region as u64 }));
            }
            None => {
                if let Some(stream) = self.stream_mut(peer) {
                    stream.phase = Phase::Current;
                }
                self.begin_flush();
            }
        }
        Ok(false)
    }

    fn send_batch(&mut self, peer: PeerId, summary: Summary, mut chunks: Vec<u64>) -> store::Result<()> {
        let (mut patches, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(chunk) = chunks.pop()
        {
            let patch = self.store.export(chunk, Some(&summary))?;
            if patch.is_damaged() {
                self.repairs.want(chunk, 1);
            }
            bytes += patch.bytes() as u64;
            patches.push(patch);
        }
        if !patches.is_empty() {
            self.send(peer, &Message::Stream(Command::Import(patches)));
        }
        if let Some(resync) = self.resync_mut(peer) {
            resync.resume_at += bytes / BYTES_PER_MS;
            if chunks.is_empty() {
                resync.left.remove(summary.region() as usize);
                resync.region = None;
            } else {
                resync.differences = Some((summary, chunks));
            }
        }
        Ok(())
    }
}

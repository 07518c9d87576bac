//! Checkpoints, which shorten the recovery after a crash, and the clearing of marks that they allow.
//!
//! The primary begins a round at one point of all streams. Once every copy has finished its checkpoint, the regions
//! without a recent write are equal and durable everywhere, and their marks can go.

use std::collections::BTreeMap;

use bytes::Bytes;
use rialto_data::base::ids::PeerId;

use crate::flushes::{Job, SyncJob};
use crate::message::{Answer, Command, Message, Regions};
use crate::store::{self, Disk, FixedBitSet, Synced};
use crate::{InjectedBug, LinkId, Mirror, Output};

/// A mark stays for one to two intervals after its region's last write. A longer interval saves syncs of the bitmap,
/// and a shorter one speeds up the resync after a failover.
const INTERVAL_MS: u64 = 10_000;
/// How long an unmounted primary waits for its last rounds before it hands over or stops.
const WIND_DOWN_MS: u64 = 5_000;

#[derive(Default)]
pub(crate) struct Checkpoints {
    is_running: bool,
    wanted: Option<Purpose>,
    due_at: u64,
    /// The number of the last round, and of the last one whose checkpoint has finished on this copy.
    begun: u64,
    finished: u64,
    round: Option<Round>,
    /// The rounds that follow without a pause, and until when the primary waits for them.
    last_rounds: Option<(u8, u64)>,
}

struct Round {
    /// The regions that a resync has not reached, or `None` if the round must clear no mark.
    keep: Option<FixedBitSet>,
}

/// Who waits for a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    Own,
    Round(u64),
    Answer { link: LinkId, number: u64 },
}

impl Checkpoints {
    /// Lets the current round clear nothing, because the set of streams has changed.
    pub fn keep_marks(&mut self) {
        if let Some(round) = &mut self.round {
            round.keep = None;
        }
    }

    pub fn last_round(&self) -> u64 {
        self.begun
    }

    /// Clears all marks after an unmount, so that the next primary has nothing to compare.
    pub fn wind_down(&mut self, now: u64) {
        self.last_rounds = Some((2, now + WIND_DOWN_MS));
    }

    pub fn cancel_rounds(&mut self) {
        (self.round, self.last_rounds) = (None, None);
    }
}

impl<D: Disk> Mirror<D> {
    pub(crate) fn is_winding_down(&self) -> bool {
        self.checkpoints.last_rounds.is_some_and(|(_, until)| self.now < until)
    }

    pub(crate) fn run_checkpoints(&mut self) -> store::Result<()> {
        self.finish_round()?;
        if self.following.is_some() || self.checkpoints.round.is_some() {
            return Ok(());
        }
        let last_rounds = self.checkpoints.last_rounds.take().filter(|(left, _)| *left > 0 && self.primary.is_some());
        self.checkpoints.last_rounds = last_rounds.map(|(left, until)| (left - 1, until));
        if last_rounds.is_none() && self.now < self.checkpoints.due_at {
            return Ok(());
        }
        self.checkpoints.due_at = self.now + INTERVAL_MS;
        let has_marks = |peer| self.reachable(peer).is_some_and(|status| status.has_marks);
        let is_needed = !self.store.marked().is_clear() || self.streams().any(|(peer, _)| has_marks(peer));
        if self.primary.is_some() && (is_needed || last_rounds.is_some()) {
            self.begin_round();
        } else if !self.store.is_settled() {
            self.want_checkpoint(Purpose::Own);
        }
        Ok(())
    }

    fn begin_round(&mut self) {
        let mut keep = FixedBitSet::new();
        let is_known = self.streams().all(|(_, stream)| stream.add_doubtful(&mut keep));
        if self.has_bug(InjectedBug::ClearAheadOfResync) {
            keep.clear();
        }
        // A relative that is absent needs the marks. One that has left the volume is compared in full if it returns.
        let is_absent = |peer: &PeerId| self.order.others.contains_key(peer) && self.stream(*peer).is_none();
        let is_complete = !self.saved.family.keys().any(is_absent) || self.has_bug(InjectedBug::ClearWhileAbsent);
        self.checkpoints.round = Some(Round { keep: (is_known && is_complete && self.saved.is_whole).then_some(keep) });
        self.checkpoints.begun += 1;
        self.broadcast(Command::Checkpoint(self.checkpoints.begun), Bytes::new());
        self.want_checkpoint(Purpose::Round(self.checkpoints.begun));
    }

    fn finish_round(&mut self) -> store::Result<()> {
        let number = self.checkpoints.begun;
        let is_done =
            self.checkpoints.finished == number && self.streams().all(|(_, stream)| stream.checkpointed == number);
        let Some(Round { keep: Some(keep) }) = self.checkpoints.round.take_if(|_| is_done) else { return Ok(()) };
        let streaming = self.links.open.iter().filter(|(_, link)| link.stream.is_some());
        let ids = streaming.filter_map(|(peer, link)| Some((*peer, link.status.as_ref()?.id)));
        let mut family: BTreeMap<PeerId, u64> = ids.chain([(self.me, self.saved.id)]).collect();
        if self.has_bug(InjectedBug::ClearWhileAbsent) {
            family.extend(&self.saved.family);
        }
        self.broadcast(Command::Clear { family: family.clone(), keep: Regions::of(&keep) }, Bytes::new());
        self.clear_marks(family, &keep)
    }

    /// Every copy that has not taken part must leave the family before a mark goes.
    pub(crate) fn clear_marks(&mut self, mut family: BTreeMap<PeerId, u64>, keep: &FixedBitSet) -> store::Result<()> {
        family.remove(&self.me);
        self.saved.family = family;
        self.save()?;
        self.store.clear_marks(keep)
    }

    /// Begins a checkpoint after the running one. The delay is safe: a checkpoint settles only regions without a write
    /// since the running one began.
    pub(crate) fn want_checkpoint(&mut self, purpose: Purpose) {
        if self.checkpoints.is_running {
            self.checkpoints.wanted = Some(purpose);
        } else {
            self.checkpoints.is_running = true;
            self.out.push(Output::Sync(SyncJob(Job::Checkpoint(self.store.begin_checkpoint(), purpose))));
        }
    }

    pub(crate) fn on_checkpointed(&mut self, synced: Synced, purpose: Purpose) -> store::Result<()> {
        (self.checkpoints.is_running, self.must_decide) = (false, true);
        self.store.finish_checkpoint(synced)?;
        match purpose {
            Purpose::Own => {}
            Purpose::Round(number) => self.checkpoints.finished = number,
            Purpose::Answer { link, number } => {
                if let Some(peer) = self.peer_of(link) {
                    self.send(peer, &Message::Answer(Answer::Checkpointed(number)));
                }
            }
        }
        if let Some(next) = self.checkpoints.wanted.take() {
            self.want_checkpoint(next);
        }
        Ok(())
    }
}

//! Flushes: the syncs of this copy's disk, and the rule by which the primary completes a flush.
//!
//! The primary numbers its flushes. It sends each to the secondaries and syncs at the same time. One sync covers all
//! flushes that arrived before it began.

use bytes::Bytes;
use rialto_data::base::ids::PeerId;

use crate::checkpoints::Purpose;
use crate::links::unexpected;
use crate::message::{Command, Frame, Message};
use crate::mirror::Trouble;
use crate::requests::BLOCKED_MS;
use crate::store::{self, Checkpoint, Disk, Error, Handle, Synced};
use crate::{Failure, InjectedBug, LinkId, Mirror, Output};

#[derive(Default)]
pub(crate) struct Flushes {
    /// The number of the last flush.
    pub last: u64,
    /// The last flush that this copy's disk has synced.
    pub synced: u64,
    running_since: Option<u64>,
}

impl Flushes {
    pub fn want_sync(&mut self) {
        self.last += 1;
    }
}

/// A sync of the copy's disk, which can take long.
pub struct SyncJob<D>(pub(crate) Job<D>);

pub(crate) enum Job<D> {
    Flush(Handle<D>, Covered),
    Checkpoint(Checkpoint<D>, Purpose),
}

/// The flushes that a sync covers.
#[derive(Debug)]
pub(crate) struct Covered {
    own: u64,
    /// On a secondary, the stream and the primary's number.
    primary: Option<(LinkId, u64)>,
}

/// The outcome of a [`SyncJob`].
#[derive(Debug)]
pub struct SyncResult(store::Result<Finished>);

#[derive(Debug)]
enum Finished {
    Flush(Covered),
    Checkpoint(Synced, Purpose),
}

impl<D: Disk> SyncJob<D> {
    /// Whether a task may be waiting for the job.
    pub fn is_flush(&self) -> bool {
        matches!(self.0, Job::Flush(..))
    }

    pub fn run(self) -> SyncResult {
        SyncResult(match self.0 {
            Job::Flush(handle, covered) => handle.flush().map(|()| Finished::Flush(covered)),
            Job::Checkpoint(checkpoint, purpose) => {
                checkpoint.run().map(|synced| Finished::Checkpoint(synced, purpose))
            }
        })
    }
}

impl<D: Disk> Mirror<D> {
    /// On the primary, begins a flush of everything that it has applied.
    pub(crate) fn begin_flush(&mut self) {
        self.flushes.want_sync();
        self.requests.has_unflushed = false;
        let frame = Frame::encode(&Message::Stream(Command::Flush(self.flushes.last)), Bytes::new());
        for link in self.links.open.values_mut() {
            if let Some(stream) = link.stream.as_mut().filter(|stream| stream.is_current()) {
                stream.owes_since.get_or_insert(self.now);
                link.send(frame.clone(), &mut self.out);
            }
        }
    }

    pub(crate) fn start_sync(&mut self) {
        let is_due = self.flushes.synced < self.flushes.last && self.flushes.running_since.is_none();
        if is_due && !self.has_failed() && self.ended.is_none() {
            self.flushes.running_since = Some(self.now);
            let following = self.following.as_ref().filter(|following| following.flush > 0);
            let covered = Covered {
                own: self.flushes.last,
                primary: following.map(|following| (following.link, following.flush)),
            };
            self.out.push(Output::Sync(SyncJob(Job::Flush(self.store.handle(), covered))));
        }
    }

    pub(crate) fn on_synced(&mut self, result: SyncResult) -> store::Result<()> {
        if self.has_failed() {
            return Ok(());
        }
        // After a failed sync the kernel may have dropped the data, so even a full disk is final here.
        match result.0.map_err(|error| Error::Failed(format!("a sync failed: {error}")))? {
            Finished::Checkpoint(synced, purpose) => self.on_checkpointed(synced, purpose),
            Finished::Flush(covered) => {
                (self.flushes.synced, self.flushes.running_since) = (covered.own, None);
                self.trouble.take_if(|trouble| *trouble == Trouble::Stalled);
                self.must_decide |= self.primary.is_some() && !self.front.is_attached();
                covered.primary.map_or(Ok(()), |(link, number)| self.answer_flush(link, number))
            }
        }
    }

    pub(crate) fn on_flushed(&mut self, peer: PeerId, number: u64) -> store::Result<()> {
        let last = self.flushes.last;
        let stream = self.links.open.get_mut(&peer).and_then(|link| link.stream.as_mut());
        let Some(stream) = stream.filter(|_| number <= last) else { return Err(unexpected("flush")) };
        self.must_decide |= !self.front.is_attached() || stream.joined.is_none_or(|first| stream.flushed < first);
        stream.flushed = number;
        stream.owes_since = (number < last).then_some(self.now);
        // The first sync after a resync can be slow, so the tasks' flushes wait only for the later ones.
        if stream.joined.is_none() {
            stream.joined = Some(last + 1);
            self.begin_flush();
        }
        Ok(())
    }

    /// On the primary, the last flush that is durable on enough copies, and on every copy that could become the primary.
    pub(crate) fn flushed(&self) -> u64 {
        let Some(primary) = self.primary.as_ref().filter(|_| !self.lacks_copies()) else { return 0 };
        let own = if self.has_bug(InjectedBug::SkipOwnSync) { self.flushes.last } else { self.flushes.synced };
        if self.has_bug(InjectedBug::FlushAlone) {
            return own;
        }
        let required = primary.required.keys().map(|peer| self.stream(*peer).map_or(0, |stream| stream.flushed));
        let joined = self.streams().filter(|(_, stream)| stream.joined.is_some()).map(|(_, stream)| stream.flushed);
        required.chain(joined).fold(own, u64::min)
    }

    /// Whether fewer than `min_copies` copies are in sync. The format does not count, as it holds no user's data.
    pub(crate) fn lacks_copies(&self) -> bool {
        let in_sync = self.saved.register.as_ref().map_or(0, |register| register.in_sync.len());
        in_sync < self.order.min_copies.into() && self.saved.is_whole && !self.has_bug(InjectedBug::IgnoreMinCopies)
    }

    /// Gives up on a disk or a request that has waited too long.
    pub(crate) fn watch_flushes(&mut self) {
        if self.trouble.is_none() && self.flushes.running_since.is_some_and(|since| self.now - since >= BLOCKED_MS) {
            self.trouble = Some(Trouble::Stalled);
        }
        if self.requests.longest_wait(self.now) >= BLOCKED_MS && !self.has_bug(InjectedBug::NeverFence) {
            self.fence(Failure::Blocked);
        }
    }
}

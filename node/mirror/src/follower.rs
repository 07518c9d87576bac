//! A secondary: it accepts a primary's stream and applies it in order.
//!
//! The primary's flushes wait for an in-sync copy, so that copy always holds a state that a crash could have left. They do
//! not wait for any other copy, which therefore records that it is inconsistent until its resync has ended.

use bytes::Bytes;
use rialto_data::base::ids::PeerId;

use crate::checkpoints::Purpose;
use crate::links::unexpected;
use crate::message::{Answer, Begin, Command, Message, Regions, Status};
use crate::mirror::Trouble;
use crate::store::{self, Disk};
use crate::{InjectedBug, LinkId, Mirror};

pub(crate) struct Following {
    pub primary: PeerId,
    pub link: LinkId,
    /// The number of the primary's last flush, or 0 during the resync.
    pub flush: u64,
    /// Whether the copy has answered a flush of this stream, which ends the resync.
    has_caught_up: bool,
    /// Whether a flush has arrived that the next change could overtake on the disk.
    has_open_flush: bool,
    /// Only for [`InjectedBug::ReorderWrites`].
    delayed: Option<(u64, Bytes)>,
}

impl<D: Disk> Mirror<D> {
    /// A copy without data may have replaced one that had stored a newer epoch. It must read the register first, or a
    /// superseded primary could fill it with old data.
    pub(crate) fn can_follow(&self) -> bool {
        let knows_epoch = self.saved.is_whole || self.register.group().is_some();
        self.trouble.is_none() && !self.is_leaving() && (knows_epoch || self.has_bug(InjectedBug::FollowUnread))
    }

    pub(crate) fn stop_following(&mut self) {
        if let Some(following) = self.following.take() {
            self.close(following.primary);
        }
    }

    pub(crate) fn on_command(&mut self, peer: PeerId, command: Command, payload: &Bytes) -> store::Result<()> {
        let reorders = self.has_bug(InjectedBug::ReorderWrites);
        let changes_data = matches!(
            command,
            Command::Write { .. } | Command::Discard { .. } | Command::Import(_) | Command::CreateSnapshot { .. }
        );
        if changes_data && self.following.as_ref().is_some_and(|following| following.primary == peer) {
            self.prepare_change()?;
        }
        let Some(following) = self.following.as_mut().filter(|following| following.primary == peer) else {
            return if let Command::Begin(begin) = command {
                self.follow(peer, &begin)
            } else {
                Err(unexpected("command"))
            };
        };
        let (link, delayed) = (following.link, following.delayed.take());
        if let Some((offset, data)) = delayed {
            if let Command::Write { offset: next } = command {
                self.store.write(next, payload)?;
                return self.store.write(offset, &data);
            }
            self.store.write(offset, &data)?;
        }
        match command {
            Command::Begin(_) => return Err(unexpected("stream")),
            Command::Write { offset } if reorders => following.delayed = Some((offset, payload.clone())),
            Command::Flush(number) => {
                following.flush = number;
                following.has_open_flush = true;
                self.flushes.want_sync();
                if self.has_bug(InjectedBug::AnswerUnsynced) {
                    self.answer_flush(link, number)?;
                }
            }
            Command::Summarise { region } => {
                let summary = self.store.summary(region)?;
                self.send(peer, &Message::Answer(Answer::Summary(summary)));
            }
            Command::Import(patches) => self.store.import(&patches)?,
            Command::Checkpoint(number) => self.want_checkpoint(Purpose::Answer { link, number }),
            Command::Clear { family, keep } => self.clear_marks(family, &keep.to_set(self.store.regions()))?,
            change => self.apply(&change, payload)?,
        }
        Ok(())
    }

    /// The primary's status announces a removal from the set before any write that has not waited for this copy.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.saved.register.as_ref().is_some_and(|known| known.in_sync.contains(&self.me))
    }

    /// Before the stream changes a copy that is not in sync, keeps the copy consistent or records that it is not.
    fn prepare_change(&mut self) -> store::Result<()> {
        if self.is_in_sync() {
            return Ok(());
        }
        let Some(following) = &mut self.following else { return Ok(()) };
        if following.has_caught_up {
            let must_sync = std::mem::take(&mut following.has_open_flush);
            if must_sync && !self.has_bug(InjectedBug::OvertakeFlushes) {
                self.store.handle().flush()?;
            }
        } else if self.saved.has_data() && !self.has_bug(InjectedBug::OfferInconsistent) {
            self.saved.is_inconsistent = true;
            self.must_decide = true;
            self.save()?;
        }
        Ok(())
    }

    /// A full copy follows no stream. It learns of deleted snapshots from the primary's status, and so gets room again.
    pub(crate) fn drop_deleted_snapshots(&mut self, peer: PeerId, status: &Status) -> store::Result<()> {
        let is_full = matches!(self.trouble, Some(Trouble::Full { .. }));
        let is_from_primary = status.register == self.saved.register
            && status.register.as_ref().is_some_and(|register| register.primary == peer);
        let Some(kept) = status.snapshots.as_ref().filter(|_| is_full && is_from_primary) else { return Ok(()) };
        for snapshot in self.store.snapshots() {
            if !kept.contains(&snapshot.id) && !self.has_bug(InjectedBug::KeepDeletedSnapshots) {
                self.store.delete_snapshot(snapshot.id)?;
            }
        }
        Ok(())
    }

    /// Accepts a stream, and marks the regions in which the two copies may differ.
    fn follow(&mut self, peer: PeerId, begin: &Begin) -> store::Result<()> {
        let is_named =
            self.saved.register.as_ref().is_some_and(|known| (known.primary, known.epoch) == (peer, begin.epoch));
        let is_named = is_named || self.has_bug(InjectedBug::FollowOldEpoch) && self.primary.is_none();
        let link = self.links.open.get(&peer).and_then(|link| Some((link.id, link.status.as_ref()?.id)));
        let Some((link, their_id)) = link.filter(|_| is_named && self.can_follow() && begin.size >= self.store.size())
        else {
            return Err(unexpected("stream"));
        };
        self.stop_following();
        // From here on, an error closes the link.
        self.following = Some(Following {
            primary: peer,
            link,
            flush: 0,
            has_caught_up: false,
            has_open_flush: false,
            delayed: None,
        });
        self.must_decide = true;
        self.store.grow(begin.size)?;
        // A new snapshot has its content only after the resync.
        let own = self.store.snapshots();
        if begin.snapshots.iter().any(|snapshot| !own.contains(snapshot)) {
            self.prepare_change()?;
        }
        if !self.has_bug(InjectedBug::SkipSnapshots) {
            self.store.adopt_snapshots(&begin.snapshots)?;
        }

        let regions = self.store.regions();
        let mut doubtful = begin.used.to_set(regions);
        doubtful.union_with(&self.store.used_regions()?);
        let is_relative = begin.relative == Some(self.saved.id) && self.saved.family.get(&peer) == Some(&their_id);
        if is_relative || self.has_bug(InjectedBug::TrustUnknownHistory) {
            let mut marked = begin.marked.to_set(regions);
            if self.has_bug(InjectedBug::IgnorePrimaryMarks) {
                marked.clear();
            }
            if !self.has_bug(InjectedBug::IgnoreSecondaryMarks) {
                marked.union_with(self.store.marked());
            }
            doubtful.intersect_with(&marked);
        }
        // With these marks the copies are relatives whatever their history was, so an interrupted resync can resume.
        self.store.mark(doubtful.ones().map(|region| region as u64))?;
        self.saved.family.insert(peer, their_id);
        self.saved.last_snapshot = self.saved.last_snapshot.max(begin.last_snapshot);
        self.save()?;
        self.send(peer, &Message::Answer(Answer::Following(Regions::of(&doubtful))));
        Ok(())
    }

    /// Tells the primary that everything before its flush `number` is durable here.
    pub(crate) fn answer_flush(&mut self, link: LinkId, number: u64) -> store::Result<()> {
        let Some(peer) = self.peer_of(link) else { return Ok(()) };
        if let Some(following) = &mut self.following {
            following.has_caught_up = true;
        }
        if !self.saved.has_data() {
            // The writes that arrived during the sync may belong to later flushes.
            if !self.has_bug(InjectedBug::OvertakeFlushes) {
                self.store.handle().flush()?;
            }
            self.saved.is_whole = true;
            self.saved.is_inconsistent = false;
            self.must_decide = true;
            self.save()?;
        }
        self.send(peer, &Message::Answer(Answer::Flushed(number)));
        Ok(())
    }
}

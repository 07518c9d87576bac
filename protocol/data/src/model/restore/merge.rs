//! Merges the records that several peers have written about the restores of one app.

use std::collections::BTreeMap;

use super::update::NOTES_MAX;
use super::{Restore, RestoreEnd, Stage, VolumeRestore};
use crate::base::ids::ChangeId;

impl VolumeRestore {
    fn inherit(&mut self, theirs: &Self) {
        if theirs.stage == Stage::Returned {
            // Its snapshot is deleted once it has been used.
            if self.attempts == 0 {
                self.was_returned = true;
                self.is_in_doubt = false;
                self.older_snapshots = None;
                self.kept = None;
            }
        } else if theirs.older_snapshots.is_some() {
            self.former = theirs.former;
            self.may_discard |= theirs.may_discard || theirs.stage == Stage::Replaced && theirs.kept.is_none();
            self.was_unused = theirs.was_unused;
            self.older_snapshots.clone_from(&theirs.older_snapshots);
            self.kept = theirs.kept.clone().or(self.kept.take());
        }
    }

    fn join(&mut self, theirs: &Self) {
        let has_begun = self.attempts > 0;
        self.stage = self.stage.max(theirs.stage);
        self.attempts = self.attempts.max(theirs.attempts);
        self.may_discard |= theirs.may_discard;

        // What a record has inherited is void if the replaced restore has returned the volume.
        if self.was_returned && !theirs.was_returned && theirs.attempts == 0 {
            return;
        }
        if theirs.was_returned && !self.was_returned && !has_begun {
            self.was_returned = true;
            self.is_in_doubt = false;
            self.older_snapshots = None;
            self.kept = None;
        }

        self.is_in_doubt |= theirs.is_in_doubt;
        if self.older_snapshots.is_none() {
            self.former = theirs.former;
            self.older_snapshots.clone_from(&theirs.older_snapshots);
        }
        self.kept = self.kept.take().or_else(|| theirs.kept.clone());
    }
}

impl Restore {
    /// The app's present restore. The records must come in the order of their owners, so that all peers agree.
    pub fn merged(records: impl IntoIterator<Item = Restore>) -> Option<Restore> {
        let mut restores: BTreeMap<(u64, ChangeId), Restore> = BTreeMap::new();
        for record in records {
            let key = (record.number, record.id);
            restores.entry(key).and_modify(|known| known.join(&record)).or_insert(record);
        }

        // The author may not have seen all that the replaced restore had done.
        let (_, mut present) = restores.pop_last()?;
        if let Some(replaced) = restores.values().find(|other| Some(other.id) == present.replaces) {
            present.inherit(replaced);
        }

        // Two restores have the same number if neither author knew of the other.
        let number = present.number;
        for rival in restores.values().filter(|other| other.number == number) {
            if rival.volumes.iter().any(|volume| volume.attempts > 0 && volume.is_touched()) {
                present.rival = Some(rival.author.clone());
                present.inherit(rival);
            }
        }
        Some(present)
    }

    /// Takes over what an unfinished restore knows about the earlier data of the volumes that it has changed.
    pub(super) fn inherit(&mut self, other: &Restore) {
        // The machine of the next volume may have begun it. Its own record then casts doubt on the volume after that.
        let next = if other.is_aborted { None } else { other.next_volume().map(|next| &next.name) };
        for volume in self.volumes.iter_mut().filter(|volume| !volume.was_returned) {
            let Some(theirs) = other.volume(&volume.name) else { continue };
            volume.is_in_doubt |= next == Some(&volume.name) || theirs.is_in_doubt;
            volume.inherit(theirs);
        }
    }

    fn join(&mut self, other: &Restore) {
        for (volume, theirs) in self.volumes.iter_mut().zip(&other.volumes) {
            volume.join(theirs);
        }

        self.is_stopped |= other.is_stopped;
        self.is_aborted |= other.is_aborted;
        self.withdrawal = self.withdrawal.take().or_else(|| other.withdrawal.clone());
        self.rival = self.rival.take().max(other.rival.clone());

        // The end must describe the release that counts. Of two ends of one release, the first stays.
        let earliest = |end: &RestoreEnd| (end.at, end.state.name());
        if other.release > self.release {
            self.release.clone_from(&other.release);
            self.end.clone_from(&other.end);
        } else if other.release == self.release {
            self.end = self.end.take().into_iter().chain(other.end.clone()).min_by_key(earliest);
        }

        self.active_at = self.active_at.max(other.active_at);
        self.obstacle = self.obstacle.clone().max(other.obstacle.clone());
        self.notes.extend(other.notes.iter().cloned());
        while self.notes.len() > NOTES_MAX {
            self.notes.pop_first();
        }
    }

    /// Whether peers that could not reach each other have changed the volumes in different ways.
    pub fn is_in_conflict(&self) -> bool {
        let is_started = matches!(self.release, Some(super::Release::Started(_)));
        self.rival.is_some() || is_started && self.is_aborted
    }
}

//! Merges the records that several peers have written about the restores of one app.

use std::collections::BTreeMap;

use super::update::NOTES_MAX;
use super::{Restore, RestoreEnd, VolumeRestore};
use crate::base::ids::ChangeId;

impl Restore {
    /// The app's present restore. The records must come in the order of their owners, so that all peers agree.
    pub fn merged(records: impl IntoIterator<Item = Restore>) -> Option<Restore> {
        let mut restores: BTreeMap<(u64, ChangeId), Restore> = BTreeMap::new();
        for record in records {
            let key = (record.number, record.id);
            restores.entry(key).and_modify(|known| known.join(&record)).or_insert(record);
        }

        // Two restores have the same number if neither author knew of the other.
        let (_, mut present) = restores.pop_last()?;
        let number = present.number;
        for rival in restores.values().filter(|other| other.number == number) {
            if rival.volumes.iter().any(VolumeRestore::is_touched) {
                present.rival = Some(rival.author.clone());
                present.inherit(rival);
            }
        }
        Some(present)
    }

    fn join(&mut self, other: &Restore) {
        for (volume, theirs) in self.volumes.iter_mut().zip(&other.volumes) {
            volume.stage = volume.stage.max(theirs.stage);
            volume.attempts = volume.attempts.max(theirs.attempts);
            if volume.older_snapshots.is_none() {
                volume.former = theirs.former;
                volume.older_snapshots.clone_from(&theirs.older_snapshots);
            }
            volume.kept = volume.kept.take().or_else(|| theirs.kept.clone());
        }

        self.is_stopped |= other.is_stopped;
        self.is_aborted |= other.is_aborted;
        self.withdrawal = self.withdrawal.take().or_else(|| other.withdrawal.clone());
        self.rival = self.rival.take().max(other.rival.clone());

        // The end must describe the release that counts. Of two ends of one release, the first stays.
        let earliest = |one: &RestoreEnd| (one.at, one.state.name());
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

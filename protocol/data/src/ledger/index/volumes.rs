//! The index of volumes: which exist, which machine stores each, and which were released.

use std::collections::{BTreeMap, BTreeSet};

use super::awaited::AwaitedVolumes;
use super::backups::BackupRecords;
use super::copies::{BlockVolume, Copies};
use super::volume_moves::VolumeMoves;
use super::volume_sets::VolumeSet;
use crate::base::ids::{PeerId, VolumeId};
use crate::model::Volume;
use crate::model::snapshots::SnapshotRecord;
use crate::model::volume::Released;

/// All volumes in the ledger.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    held: BTreeMap<(PeerId, VolumeId), Volume>,
    names: BTreeMap<String, BTreeSet<(PeerId, VolumeId)>>,
    /// The `release` records, by volume and author.
    released: BTreeMap<VolumeId, BTreeMap<PeerId, Released>>,
    /// The volumes whose data has not come back since the cluster was restored.
    #[doc(hidden)]
    pub awaited: AwaitedVolumes,
    #[doc(hidden)]
    pub moves: VolumeMoves,
    #[doc(hidden)]
    pub backups: BackupRecords,
    /// The copies of block volumes. Each machine with a copy also has a `volume` record with the same ID.
    #[doc(hidden)]
    pub copies: Copies,
    /// The volumes whose machines cannot find their data.
    #[doc(hidden)]
    pub missing: VolumeSet,
    /// The anonymous volumes that machines keep for replicas.
    #[doc(hidden)]
    pub anonymous: VolumeSet,
    /// The copies of block volumes that came with a disk, and that their machines do not run.
    #[doc(hidden)]
    pub stray_copies: VolumeSet,
    /// The `snapshots` records.
    #[doc(hidden)]
    pub snapshots: BTreeMap<(VolumeId, PeerId), SnapshotRecord>,
    /// The disk space that volumes reserve, in bytes.
    sizes: BTreeMap<(PeerId, VolumeId), u64>,
}

impl Volumes {
    /// Indexes a `volume` record, or removes it if `volume` is `None`.
    pub fn take(&mut self, owner: PeerId, id: VolumeId, volume: Option<Volume>) {
        let key = (owner, id);
        if let Some(old) = self.held.remove(&key)
            && let Some(same) = self.names.get_mut(&old.name)
        {
            same.remove(&key);
            if same.is_empty() {
                self.names.remove(&old.name);
            }
        }
        if let Some(volume) = volume {
            self.names.entry(volume.name.clone()).or_default().insert(key);
            self.held.insert(key, volume);
        }
    }

    /// Indexes a `release` record, or removes it if `released` is `None`.
    pub fn release(&mut self, owner: PeerId, id: VolumeId, released: Option<Released>) {
        match released {
            Some(released) => drop(self.released.entry(id).or_default().insert(owner, released)),
            None => {
                let by = self.released.entry(id).or_default();
                by.remove(&owner);
                if by.is_empty() {
                    self.released.remove(&id);
                }
            }
        }
    }

    /// The disk space that a volume reserves, in bytes.
    #[doc(hidden)]
    pub fn size(&self, owner: &PeerId, id: &VolumeId) -> u64 {
        self.sizes.get(&(*owner, *id)).copied().unwrap_or(0)
    }

    /// The volumes that have a size, each with its machine and that size.
    pub(super) fn sized(&self) -> impl Iterator<Item = (PeerId, &Volume, u64)> {
        self.sizes.iter().filter_map(|(key, size)| Some((key.0, self.held.get(key)?, *size)))
    }

    /// Sets a volume's size, and returns the size before.
    pub(super) fn set_size(&mut self, owner: PeerId, id: VolumeId, size: u64) -> u64 {
        let before = if size > 0 { self.sizes.insert((owner, id), size) } else { self.sizes.remove(&(owner, id)) };
        before.unwrap_or(0)
    }

    /// Resolves a name to its volume and machine. Volumes of departed machines are ignored.
    ///
    /// The machine of a block volume is its primary. That may have departed, as long as another copy's machine has not.
    pub fn holder(&self, name: &str, departed: impl Fn(&PeerId) -> bool) -> Option<(PeerId, &Volume)> {
        let all = self.names.get(name)?.iter().filter_map(|key| Some((key.0, self.held.get(key)?)));
        let counts = |(owner, volume): &(PeerId, &Volume)| self.counts(volume) && !departed(owner);
        let (owner, volume) = all.filter(counts).min_by_key(|(owner, volume)| (volume.made_at, *owner, volume.id))?;
        let primary = self.copies.get(&volume.id).map_or(owner, BlockVolume::primary);
        Some((primary, self.get(&primary, &volume.id).unwrap_or(volume)))
    }

    /// One machine's record of a volume.
    #[doc(hidden)]
    pub fn get(&self, owner: &PeerId, id: &VolumeId) -> Option<&Volume> {
        self.held.get(&(*owner, *id))
    }

    /// The record of a block volume: its primary's, or else that of another copy.
    #[doc(hidden)]
    pub fn of_block(&self, id: &VolumeId) -> Option<(PeerId, &Volume)> {
        let block = self.copies.get(id)?;
        let mut owners = [block.primary()].into_iter().chain(block.copies().map(|(owner, _)| owner));
        owners.find_map(|owner| Some((owner, self.get(&owner, id)?)))
    }

    /// Whether a record stands for its volume. That is true of one record of a block volume, until it is removed.
    #[doc(hidden)]
    pub fn is_listed(&self, owner: &PeerId, volume: &Volume) -> bool {
        let is_first = || self.of_block(&volume.id).is_some_and(|(first, _)| first == *owner);
        self.copies.get(&volume.id).is_none_or(|block| !block.is_removed() && is_first())
    }

    /// Whether the volume has not been released. One copy gives up a block volume for all.
    pub fn counts(&self, volume: &Volume) -> bool {
        let has_ended = |block: &BlockVolume| {
            let mut records = block.copies().filter_map(|(owner, _)| self.get(&owner, &volume.id));
            block.is_removed() || records.any(|record| record.given_up)
        };
        !volume.given_up
            && !self.released.contains_key(&volume.id)
            && !self.copies.get(&volume.id).is_some_and(has_ended)
    }

    /// The volumes of one machine.
    pub fn of(&self, owner: &PeerId) -> impl Iterator<Item = &Volume> {
        let (first, last) = ((*owner, VolumeId([0; 16])), (*owner, VolumeId([0xff; 16])));
        self.held.range(first..=last).map(|(_, volume)| volume)
    }

    /// All volumes, with their machines.
    pub fn iter(&self) -> impl Iterator<Item = (&PeerId, &Volume)> {
        self.held.iter().map(|((owner, _), volume)| (owner, volume))
    }

    /// The volumes that `owner` released and whose machine has acknowledged the release.
    pub fn settled(&self, owner: &PeerId) -> Vec<VolumeId> {
        let own = self.released.iter().filter_map(|(id, by)| Some((id, by.get(owner)?)));
        let knows =
            |released: &Released| self.held.get(&(released.holder, released.id)).is_none_or(|volume| volume.given_up);
        own.filter(|(_, released)| knows(released)).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "shop/data";

    fn volume(id: u8, made_at: u64) -> Volume {
        Volume { id: VolumeId([id; 16]), name: NAME.into(), made_at, given_up: false }
    }

    #[test]
    fn the_older_of_two_volumes_wins_until_it_is_released() {
        let (a, b) = (PeerId([1; 32]), PeerId([2; 32]));
        let nobody = |_: &PeerId| false;
        let mut volumes = Volumes::default();
        assert!(volumes.holder(NAME, nobody).is_none());
        volumes.take(a, VolumeId([1; 16]), Some(volume(1, 20)));
        volumes.take(b, VolumeId([2; 16]), Some(volume(2, 10)));
        assert_eq!(volumes.holder(NAME, nobody).unwrap().0, b);
        assert_eq!(volumes.holder(NAME, |peer| *peer == b).unwrap().0, a, "a departed machine has no volumes");
        let released = Released { id: VolumeId([2; 16]), name: NAME.into(), holder: b, at: 30 };
        volumes.release(a, released.id, Some(released));
        assert_eq!(volumes.holder(NAME, nobody).unwrap().0, a);
        assert!(volumes.settled(&a).is_empty(), "its machine does not know yet");
        volumes.take(b, VolumeId([2; 16]), Some(Volume { given_up: true, ..volume(2, 10) }));
        assert_eq!(volumes.settled(&a), [VolumeId([2; 16])]);
        volumes.release(a, VolumeId([2; 16]), None);
        assert_eq!(volumes.holder(NAME, nobody).unwrap().0, a, "the release is permanent");
        volumes.take(a, VolumeId([1; 16]), None);
        assert!(volumes.holder(NAME, nobody).is_none());
        assert_eq!((volumes.of(&a).count(), volumes.of(&b).count()), (0, 1));
    }
}

//! Applies the records about volumes, their sizes, their copies and their moves.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::{checked, unreadable};
use crate::base::ids::{MoveId, PeerId, VolumeId};
use crate::brain::context::Context;
use crate::ledger::index::awaited::AwaitedVolume;
use crate::ledger::index::copies::BlockVolume;
use crate::model::Volume;
use crate::model::backup_record::BackupRecord;
use crate::model::copy_records::{Conversion, CopyRecord, Leftover};
use crate::model::namespace::stored_fault;
use crate::model::snapshots::SnapshotRecord;
use crate::model::volume::{Released, SIZE_BYTES_MAX, whole_name_fault};
use crate::model::volume_move::{Arrival, MOVED_VOLUMES_MAX, VolumeMove};

impl State {
    pub(super) fn read_volume(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let volume = checked(cx, owner, value, |one: &Volume| one.id == id && one.fault().is_none())?;
        let is_shared = volume.as_ref().is_some_and(|volume| !volume.name.contains('/'));
        self.index.volumes.take(owner, id, volume);
        Some(Applied::Volume { is_shared })
    }

    pub(super) fn read_release(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let is_valid = |one: &Released| one.id == id && stored_fault(&one.name, whole_name_fault).is_none();
        self.index.volumes.release(owner, id, checked(cx, owner, value, is_valid)?);
        Some(Applied::Volume { is_shared: false })
    }

    pub(super) fn read_awaited(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        name: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let awaited = checked(cx, owner, value, |one: &AwaitedVolume| one.name == name && one.fault().is_none())?;
        self.index.volumes.awaited.take(owner, name, awaited);
        Some(Applied::AwaitedVolume { name: name.into() })
    }

    /// Only views read this record, so no component follows it.
    pub(super) fn read_backup(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        name: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let record = checked(cx, owner, value, |one: &BackupRecord| one.name == name && one.fault().is_none())?;
        self.index.volumes.backups.take(owner, name, record);
        None
    }

    pub(super) fn read_volume_size(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let size = checked(cx, owner, value, |size: &u64| *size <= SIZE_BYTES_MAX)?.unwrap_or(0);
        Some(Applied::VolumeSize { owner, before: self.index.volume_size(owner, id, size), size })
    }

    pub(super) fn read_snapshots(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let key = (VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?, owner);
        match checked(cx, owner, value, SnapshotRecord::is_valid)? {
            Some(record) => self.index.volumes.snapshots.insert(key, record),
            None => self.index.volumes.snapshots.remove(&key),
        };
        Some(Applied::Snapshots)
    }

    pub(super) fn read_missing_volume(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        exists: bool,
    ) -> Option<Applied> {
        self.index.volumes.missing.set(owner, VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?, exists);
        Some(Applied::Volume { is_shared: false })
    }

    /// Only later placements read this record, so no component follows it.
    pub(super) fn read_anonymous_volume(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        exists: bool,
    ) -> Option<Applied> {
        self.index.volumes.anonymous.set(owner, VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?, exists);
        None
    }

    /// Only requests and views read this record, so no component follows it.
    pub(super) fn read_stray_copy(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        exists: bool,
    ) -> Option<Applied> {
        self.index.volumes.stray_copies.set(owner, VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?, exists);
        None
    }

    pub(super) fn read_copy(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let record = checked(cx, owner, value, CopyRecord::is_valid)?;
        let copies = &mut self.index.volumes.copies;
        let summary =
            |block: &BlockVolume| ((block.primary(), block.is_serving(), block.is_removed()), block.quota_bytes());
        let before = copies.get(&id).map(summary).unzip();
        copies.set(owner, id, record);
        let after = copies.get(&id).map(summary).unzip();
        Some(Applied::Copy { id, is_turn: before.0 != after.0, has_new_bytes: before.1 != after.1 })
    }

    pub(super) fn read_conversion(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let after = checked(cx, owner, value, Conversion::is_valid)?;
        let before = self.index.volumes.copies.set_conversion(owner, id, after.clone());
        Some(Applied::Conversion { name: after.or(before)?.name })
    }

    /// Only its owner's reviews and views read this record, so no component follows it.
    pub(super) fn read_leftover(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = VolumeId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let leftover = checked(cx, owner, value, |leftover: &Leftover| leftover.mirror != id)?;
        self.index.volumes.copies.set_leftover(owner, id, leftover);
        None
    }

    pub(super) fn read_move(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = MoveId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let after = checked(cx, owner, value, |one: &VolumeMove| one.is_valid() && one.to != owner)?.map(Arc::new);
        let before = self.index.volumes.moves.get(&(owner, id)).cloned();
        self.index.volumes.moves.set_move((owner, id), after.clone());
        let has_new_phase = before.as_ref().zip(after.as_ref()).is_some_and(|(old, new)| old.phase != new.phase);
        Some(Applied::VolumeMove { owner, id, record: after.or(before)?, has_new_phase })
    }

    pub(super) fn read_arrival(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = MoveId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let arrival = checked(cx, owner, value, |one: &Arrival| one.copies.len() <= MOVED_VOLUMES_MAX)?;
        let source = arrival.as_ref().map(|arrival| arrival.from);
        self.index.volumes.moves.set_arrival(owner, id, arrival);
        let record = source.and_then(|source| self.index.volumes.moves.get(&(source, id))).cloned();
        Some(Applied::Arrival { owner, source, record })
    }
}

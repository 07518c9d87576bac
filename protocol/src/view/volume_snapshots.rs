//! Queries about the options and the snapshots of volumes.

use std::collections::BTreeSet;

use super::explain::{NoVolume, VolumeAt};
use super::restore_holds::is_needed;
use super::{Reach, View};
use crate::api::findings::Finding;
use crate::api::{SnapshotList, SnapshotRow, SnapshotSummary, VolumeRow};
use crate::base::ids::{PeerId, VolumeId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::volumes;
use crate::model::Volume;
use crate::model::copies::CopyReport;
use crate::model::format::amount;
use crate::model::namespace::{qualify, unqualify};
use crate::model::options::DeclaredVolume;
use crate::model::protection::SnapshotPolicy;
use crate::model::resources::DISK_BYTES;
use crate::model::setting::Report;
use crate::model::snapshots::{Origin, Snapshot, SnapshotFailure, SnapshotRecord, SupersededCopy};
use crate::wire::PROTOCOL_POOL;

/// A snapshot, and the volume that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotAt {
    pub at: VolumeAt,
    pub snapshot: Snapshot,
    /// An estimate of the size of its files, in bytes.
    pub content_bytes: u64,
    /// Whether it is a copy that a forced promotion has superseded. `at` then names the machine that has set it aside.
    pub is_superseded_copy: bool,
}

/// What this machine must do about the snapshots of one of its volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotDuty {
    pub volume: Volume,
    /// Whether tasks use this machine's copy of the volume.
    pub is_holder: bool,
    pub is_block: bool,
    /// The schedule. Only the holder has one.
    pub policy: Option<SnapshotPolicy>,
    /// Why the volume can get no snapshot now.
    pub obstacle: Option<String>,
    /// This machine's record.
    pub published: SnapshotRecord,
    /// All snapshots that the ledger lists, including those of a block volume.
    pub listed: Vec<Snapshot>,
    /// While the restore of an app has the volume, the ID of the backup or the snapshot that it reads.
    restored_from: Option<String>,
    /// The snapshot that undoes the last restore of its app, and the time until which it stays.
    promised_undo: Option<(String, u64)>,
}

impl SnapshotDuty {
    /// When a snapshot of replaced data is deleted.
    pub fn lapses_at(&self, snapshot: &Snapshot) -> Option<u64> {
        let promised = self.promised_undo.as_ref().filter(|(id, _)| *id == snapshot.id);
        crate::steward::snapshots::lapses_at(snapshot).map(|at| promised.map_or(at, |(_, until)| at.max(*until)))
    }

    /// Whether the restore of an app needs a snapshot, so that neither its age nor a policy deletes it.
    pub fn must_keep(&self, snapshot: &Snapshot) -> bool {
        self.restored_from.as_ref().is_some_and(|source| is_needed(source, snapshot))
    }
}

/// Describes a snapshot for the API.
fn row_of(at: &VolumeAt, snapshot: &Snapshot) -> SnapshotRow {
    build!(SnapshotRow {
        id: snapshot.id.clone(),
        volume: unqualify(&at.volume.name).1.into(),
        machine: at.machine.clone(),
        taken_at: rfc3339(snapshot.taken_at),
        origin: snapshot.origin.name().into(),
        bytes: snapshot.bytes,
        is_given_up: !at.counts,
    })
}

impl SnapshotAt {
    pub fn new(at: VolumeAt, snapshot: Snapshot) -> Self {
        Self { content_bytes: snapshot.bytes, at, snapshot, is_superseded_copy: false }
    }

    /// Describes the snapshot for the API.
    pub fn row(&self) -> SnapshotRow {
        row_of(&self.at, &self.snapshot)
    }
}

impl View<'_> {
    /// What the deployed apps say about the volume with this stored name. `None` if they say nothing.
    pub fn declared_volume(&self, stored: &str) -> Option<DeclaredVolume> {
        self.brain.state().declared_volume(stored)
    }

    /// The `snapshots` record of a plain volume, with its machine. A disk that has changed machines leaves one ID on both.
    fn snapshot_record(&self, id: VolumeId) -> Option<(PeerId, &SnapshotRecord)> {
        let records = self.brain.index().volumes.snapshots.range((id, PeerId([0; 32]))..=(id, PeerId([0xff; 32])));
        records.map(|((_, owner), record)| (*owner, record)).find(|(owner, _)| !self.has_departed(owner))
    }

    /// What the primary of a block volume has published.
    fn primary_report(&self, id: VolumeId) -> Option<&CopyReport> {
        let block = self.brain.index().volumes.copies.get(&id)?;
        Some(&block.copy(&block.primary())?.report)
    }

    /// The bytes that the files of a block volume can take.
    pub fn block_capacity(&self, id: VolumeId) -> Option<u64> {
        let report = self.primary_report(id)?;
        // The process of an older version does not measure its file system.
        [report.room.bytes, report.size].into_iter().find(|bytes| *bytes > 0)
    }

    /// Whether a block volume doubles while a restore fills it.
    pub fn doubles_in_use(&self, id: VolumeId) -> bool {
        let doubles = self.brain.index().volumes.copies.get(&id).is_some_and(|block| block.layout().grows);
        doubles && self.primary_report(id).is_some_and(|report| !report.grows_only_unused)
    }

    /// All snapshots of a volume, oldest first.
    pub(super) fn all_snapshots(&self, id: VolumeId) -> Vec<Snapshot> {
        match self.primary_report(id) {
            Some(report) => report.snapshots.iter().filter_map(Snapshot::of_block).collect(),
            None => self.snapshot_record(id).map(|(_, record)| record.all()).unwrap_or_default(),
        }
    }

    /// The snapshots of a volume that users see, oldest first.
    fn snapshots_of(&self, id: VolumeId) -> Vec<Snapshot> {
        self.all_snapshots(id).into_iter().filter(|snapshot| snapshot.origin != Origin::Backup).collect()
    }

    /// The failure of the schedule of the volume with this stored name.
    fn snapshot_failure(&self, stored: &str) -> Option<(VolumeId, &SnapshotFailure)> {
        let (holder, volume) = volumes::holder(&self.brain.env, stored)?;
        Some((volume.id, self.brain.index().volumes.snapshots.get(&(volume.id, holder))?.failure.as_ref()?))
    }

    /// The namespace's volumes that `is_meant` selects, including the released ones.
    fn volumes_that(&self, is_meant: impl Fn(&Volume) -> bool) -> Vec<VolumeAt> {
        let all = self.brain.index().volumes.iter().map(|(_, volume)| volume);
        let meant = all.filter(|volume| self.local_name(&volume.name).is_some() && is_meant(volume));
        let ids: BTreeSet<VolumeId> = meant.map(|volume| volume.id).collect();
        let locate = |id: VolumeId| {
            let primary = self.brain.index().volumes.copies.get(&id).map(|block| block.primary());
            let machine = primary.or_else(|| self.snapshot_record(id).map(|(owner, _)| owner));
            self.volume(&id.hex(), machine.as_ref()).ok()
        };
        ids.into_iter().filter_map(locate).collect()
    }

    /// The snapshots of all volumes with this name or ID, including the released ones.
    ///
    /// # Errors
    ///
    /// Fails if there is no such volume.
    pub fn snapshot_list(&self, name: &str) -> Result<SnapshotList, NoVolume> {
        let all = self.volumes_that(|volume| is_called(volume, name));
        if all.is_empty() {
            return Err(NoVolume::Missing(name.into()));
        }
        let mut snapshots = self.superseded_copies(Some(name));
        for at in all {
            let own = self.snapshots_of(at.volume.id).into_iter();
            snapshots.extend(own.map(|snapshot| SnapshotAt::new(at.clone(), snapshot)));
        }
        snapshots.order_by_key(|found| found.snapshot.taken_at);
        Ok(build!(SnapshotList { snapshots: snapshots.iter().map(SnapshotAt::row).collect() }))
    }

    /// The copies that machines have set aside, of the volumes with this name or ID, or else of all in the namespace.
    fn superseded_copies(&self, name: Option<&str>) -> Vec<SnapshotAt> {
        let locate = |report: Report<SupersededCopy>| {
            let SupersededCopy { volume, snapshot, .. } = report.value;
            let found = self.volume(&volume.hex(), None).ok().filter(|_| snapshot.is_valid())?;
            name.is_none_or(|name| is_called(&found.volume, name)).then_some(())?;
            let machine = self.name_of(&report.peer);
            let at = VolumeAt { owner: report.peer, machine, reachable: self.is_up_now(&report.peer), ..found };
            Some(SnapshotAt { is_superseded_copy: true, ..SnapshotAt::new(at, snapshot) })
        };
        self.reports().into_iter().filter_map(locate).collect()
    }

    /// The snapshots with this ID, in the volumes with this name or ID, or else in all of the namespace's.
    pub fn find_snapshots(&self, id: &str, name: Option<&str>) -> Vec<SnapshotAt> {
        let find = |volume: VolumeId| self.snapshots_of(volume).into_iter().find(|snapshot| snapshot.id == id);
        let is_meant = |volume: &Volume| name.is_none_or(|name| is_called(volume, name)) && find(volume.id).is_some();
        let found = self.volumes_that(is_meant).into_iter().filter_map(|at| Some((find(at.volume.id)?, at)));
        let sized = |(snapshot, at): (Snapshot, VolumeAt)| {
            let content_bytes = self.primary_report(at.volume.id).map_or(snapshot.bytes, |report| report.used);
            SnapshotAt { content_bytes, ..SnapshotAt::new(at, snapshot) }
        };
        let superseded = self.superseded_copies(name).into_iter().filter(|copy| copy.snapshot.id == id);
        found.map(sized).chain(superseded).collect()
    }

    /// Sums up the snapshots of the volume in a row of [`View::volumes`].
    pub(super) fn snapshot_summary(&self, row: &VolumeRow) -> Option<SnapshotSummary> {
        let id = VolumeId::from_hex(&row.id)?;
        let snapshots = self.snapshots_of(id);
        let failure = self.snapshot_failure(&qualify(self.namespace, &row.name)).filter(|(failed, _)| *failed == id);
        (!snapshots.is_empty() || failure.is_some()).then(|| {
            build!(SnapshotSummary {
                count: snapshots.len() as u32,
                bytes: snapshots.iter().map(|snapshot| snapshot.bytes).sum(),
                last_at: snapshots.last().map(|snapshot| rfc3339(snapshot.taken_at)),
                failure: failure.map(|(_, failure)| failure.message.clone()),
            })
        })
    }

    /// A warning for the removal of a volume that has snapshots.
    pub(super) fn snapshot_loss(&self, id: &VolumeId) -> Option<String> {
        let snapshots = self.snapshots_of(*id);
        let bytes = amount(DISK_BYTES, snapshots.iter().map(|snapshot| snapshot.bytes).sum());
        match snapshots.len() {
            0 => None,
            1 => Some(format!("the volume has 1 snapshot of {bytes}, which goes with it")),
            count => Some(format!("the volume has {count} snapshots of {bytes} in total, which go with it")),
        }
    }

    /// One warning for each volume whose last scheduled snapshot has failed.
    pub(super) fn snapshot_findings(&self, reach: Reach) -> Vec<Finding> {
        let index = &self.brain.index().volumes;
        let failed = index.snapshots.iter().filter(|(_, record)| record.failure.is_some()).map(|(key, _)| key);
        let warning = |(id, owner): &(VolumeId, PeerId)| {
            let volume = index.get(owner, id)?;
            let (namespace, name) = unqualify(&volume.name);
            let is_shown = volumes::volume_counts(&self.brain.env, owner, volume)
                && self.only(reach).is_none_or(|only| only == namespace);
            let (_, SnapshotFailure { at, message, .. }) = self.snapshot_failure(&volume.name).filter(|_| is_shown)?;
            let text = format!("the scheduled snapshot of volume {name} failed at {}: {message}", rfc3339(*at));
            Some(self.of_volume(Finding::VOLUME_FAULT, &volume.name, text))
        };
        failed.filter_map(warning).collect()
    }

    /// Whether a machine's peer is new enough to take snapshots.
    pub fn has_snapshots(&self, machine: &PeerId) -> bool {
        self.brain.state().supports(machine, PROTOCOL_POOL)
    }

    /// Why one of this machine's volumes can get no snapshot now.
    pub fn snapshot_obstacle(&self, volume: &Volume) -> Option<String> {
        let (env, index, me) = (&self.brain.env, &self.brain.index().volumes, self.brain.me());
        let is_moving =
            index.moves.of_source(me).any(|(_, record)| !record.phase.is_settled() && record.has(&volume.id));
        let obstacles = [
            (self.part_in_restore(&volume.name).is_some(), "it is being restored with its app"),
            (index.missing.has(&me, &volume.id), "its data is missing"),
            (is_moving, "it is moving to another machine"),
            (!volumes::volume_counts(env, &me, volume), "it was released"),
            (index.awaited.get(&volume.name).is_some(), "it still awaits its data"),
        ];
        obstacles.into_iter().find_map(|(applies, reason)| applies.then(|| reason.into()))
    }

    /// The duties for this machine's volumes, in all namespaces.
    pub fn snapshot_duties(&self) -> Vec<SnapshotDuty> {
        let (index, me) = (&self.brain.index().volumes, self.brain.me());
        let mut services = self.brain.documents().values().flat_map(|document| document.spec.services.values());
        let has_schedules = index.of(&me).next().is_some()
            && services.any(|service| service.options().volumes().any(|(_, options)| options.snapshots.is_some()));
        let duty = |volume: &Volume| {
            let is_holder = volumes::volume_counts(&self.brain.env, &me, volume);
            let declared = (is_holder && has_schedules).then(|| self.declared_volume(&volume.name)).flatten();
            SnapshotDuty {
                volume: volume.clone(),
                is_holder,
                is_block: self.is_block_volume(&volume.id),
                policy: declared.and_then(|declared| declared.options.snapshots),
                obstacle: self.snapshot_obstacle(volume),
                published: index.snapshots.get(&(volume.id, me)).cloned().unwrap_or_default(),
                listed: self.all_snapshots(volume.id),
                promised_undo: self.promised_undo(&volume.name),
                restored_from: self.part_in_restore(&volume.name).map(|part| part.from.clone()),
            }
        };
        index.of(&me).map(duty).collect()
    }
}

fn is_called(volume: &Volume, name: &str) -> bool {
    unqualify(&volume.name).1 == name || VolumeId::from_hex(name) == Some(volume.id)
}

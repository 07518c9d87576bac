//! The index of block volumes: their copies, their conversions, and the machines that cannot store a copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{PeerId, VolumeId};
use crate::model::copy_records::{Conversion, CopyRecord, Layout, Leftover};
use crate::model::register::Register;

/// The `copy`, `conversion`, `leftover` and `no copies` records.
#[derive(Clone, Debug, Default)]
pub struct Copies {
    volumes: BTreeMap<VolumeId, BlockVolume>,
    /// By machine and old volume.
    conversions: BTreeMap<(PeerId, VolumeId), Conversion>,
    /// By machine and plain volume.
    leftovers: BTreeMap<(PeerId, VolumeId), Leftover>,
    /// The machines that cannot store a copy, each with the reason.
    unsupported: BTreeMap<PeerId, String>,
}

/// The `copy` records of one volume, including those of removed machines. There is at least one.
#[derive(Clone, Debug)]
pub struct BlockVolume {
    records: BTreeMap<PeerId, Arc<CopyRecord>>,
    /// The record with the newest layout, and its machine.
    newest: (PeerId, Arc<CopyRecord>),
}

impl BlockVolume {
    /// One machine's record.
    pub fn record(&self, machine: &PeerId) -> Option<&CopyRecord> {
        self.records.get(machine).map(Arc::as_ref)
    }

    /// One machine's record, unless the machine is deleting its copy.
    pub fn copy(&self, machine: &PeerId) -> Option<&CopyRecord> {
        self.record(machine).filter(|record| !record.is_dropped)
    }

    /// The copies that are not being deleted, with their machines. Those may be down or removed.
    pub fn copies(&self) -> impl Iterator<Item = (PeerId, &CopyRecord)> {
        self.records.iter().map(|(machine, record)| (*machine, &**record)).filter(|(_, record)| !record.is_dropped)
    }

    /// The newest value of the register that any copy has published. `None` while the volume is being created.
    pub fn register(&self) -> Option<&Register> {
        let all = self.records.values().filter_map(|record| record.report.register.as_ref());
        all.max_by_key(|register| (register.epoch, register.version))
    }

    /// The epoch of that value, or 0.
    pub fn epoch(&self) -> u64 {
        self.register().map_or(0, |register| register.epoch)
    }

    /// The newest layout. It has the wanted number of copies, the size and the machines that should have a copy.
    pub fn layout(&self) -> &Layout {
        &self.newest.1.layout
    }

    /// The machine that holds the volume.
    pub fn primary(&self) -> PeerId {
        self.register().map(|register| register.primary).or(self.layout().author).unwrap_or(self.newest.0)
    }

    /// Whether the register names a machine's copy as in sync.
    pub fn is_in_sync(&self, machine: &PeerId) -> bool {
        self.register().is_some_and(|register| register.in_sync.contains(machine))
    }

    /// Whether a machine's copy has every flushed write and could serve, provided that the machine is up.
    pub fn is_usable(&self, machine: &PeerId) -> bool {
        let is_sound = |record: &CopyRecord| record.report.is_formatted && record.report.fault.is_none();
        self.is_in_sync(machine) && self.copy(machine).is_some_and(is_sound)
    }

    /// Whether the primary has mounted the volume and accepts tasks.
    pub fn is_serving(&self) -> bool {
        self.copy(&self.primary()).is_some_and(|record| {
            record.report.is_mounted && record.report.fault.is_none() && record.switches_to.is_none()
        })
    }

    /// Whether the volume's file system has ever been created.
    pub fn is_formatted(&self) -> bool {
        self.records.values().any(|record| record.was_formatted)
    }

    /// Whether a user has removed the volume.
    pub fn is_removed(&self) -> bool {
        self.records.values().any(|record| record.removed_at.is_some())
    }

    /// The bytes that count against the namespace's quota: the size and the snapshots, once for each granted copy.
    pub fn quota_bytes(&self) -> u64 {
        let snapshots = self.copy(&self.primary()).into_iter().flat_map(|record| &record.report.snapshots);
        let each = snapshots.fold(self.layout().size, |sum, snapshot| sum.saturating_add(snapshot.bytes));
        each.saturating_mul(self.layout().granted.into())
    }
}

impl Copies {
    /// Indexes a `copy` record, or removes it if `record` is `None`.
    pub fn set(&mut self, owner: PeerId, id: VolumeId, record: Option<CopyRecord>) {
        let mut records = self.volumes.remove(&id).map(|volume| volume.records).unwrap_or_default();
        match record {
            Some(record) => records.insert(owner, Arc::new(record)),
            None => records.remove(&owner),
        };
        let newest = records.iter().max_by_key(|(_, record)| record.layout.rank());
        if let Some(newest) = newest.map(|(machine, record)| (*machine, record.clone())) {
            self.volumes.insert(id, BlockVolume { records, newest });
        }
    }

    /// Indexes a `conversion` record, or removes it if `conversion` is `None`. Returns the previous one.
    pub fn set_conversion(
        &mut self,
        owner: PeerId,
        id: VolumeId,
        conversion: Option<Conversion>,
    ) -> Option<Conversion> {
        match conversion {
            Some(conversion) => self.conversions.insert((owner, id), conversion),
            None => self.conversions.remove(&(owner, id)),
        }
    }

    /// Indexes a `leftover` record, or removes it if `leftover` is `None`.
    pub fn set_leftover(&mut self, owner: PeerId, id: VolumeId, leftover: Option<Leftover>) {
        match leftover {
            Some(leftover) => self.leftovers.insert((owner, id), leftover),
            None => self.leftovers.remove(&(owner, id)),
        };
    }

    /// The `leftover` record of a plain volume, with its machine.
    pub fn leftover(&self, id: &VolumeId) -> Option<(PeerId, &Leftover)> {
        let (key, leftover) = self.leftovers.iter().find(|((_, plain), _)| plain == id)?;
        Some((key.0, leftover))
    }

    /// The plain volumes that one machine will delete, each with its ID.
    pub fn leftovers(&self, machine: PeerId) -> impl Iterator<Item = (VolumeId, &Leftover)> {
        let keys = (machine, VolumeId([0; 16]))..=(machine, VolumeId([0xff; 16]));
        self.leftovers.range(keys).map(|((_, id), leftover)| (*id, leftover))
    }

    /// Indexes a `no copies` record, or removes it if `reason` is `None`.
    pub fn set_unsupported(&mut self, owner: PeerId, reason: Option<String>) {
        match reason {
            Some(reason) => self.unsupported.insert(owner, reason),
            None => self.unsupported.remove(&owner),
        };
    }

    /// The reason in a machine's `no copies` record.
    pub fn unsupported(&self, machine: &PeerId) -> Option<&str> {
        self.unsupported.get(machine).map(String::as_str)
    }

    /// The records of a volume. `None` for a plain volume.
    pub fn get(&self, id: &VolumeId) -> Option<&BlockVolume> {
        self.volumes.get(id)
    }

    /// All block volumes, including those that were removed or given up, or that a conversion is still filling.
    pub fn iter(&self) -> impl Iterator<Item = (&VolumeId, &BlockVolume)> {
        self.volumes.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    /// The conversion of a volume on its machine. It may have failed.
    pub fn conversion(&self, machine: &PeerId, id: &VolumeId) -> Option<&Conversion> {
        self.conversions.get(&(*machine, *id))
    }

    /// The conversions on one machine, each with the ID of its old volume.
    pub fn conversions(&self, machine: PeerId) -> impl Iterator<Item = (VolumeId, &Conversion)> {
        let keys = (machine, VolumeId([0; 16]))..=(machine, VolumeId([0xff; 16]));
        self.conversions.range(keys).map(|((_, id), conversion)| (*id, conversion))
    }
}

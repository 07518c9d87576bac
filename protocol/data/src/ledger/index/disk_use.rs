//! The index of the disk space that namespaces reserve with their volumes, and that machines have measured.

use std::collections::BTreeMap;

use super::LedgerIndex;
use super::copies::BlockVolume;
use super::set_by_owner;
use crate::base::ids::PeerId;
use crate::model::disk_use::DiskUse;
use crate::model::namespace::unqualify;
use crate::model::resources::DISK_BYTES;

/// The `disk use` records, by namespace and machine.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct DiskUses(BTreeMap<String, BTreeMap<PeerId, DiskUse>>);

impl DiskUses {
    /// Indexes a record, or removes it if `record` is `None`.
    pub fn take(&mut self, owner: PeerId, namespace: &str, record: Option<DiskUse>) {
        set_by_owner(&mut self.0, namespace.into(), owner, record);
    }

    pub fn get(&self, namespace: &str, owner: &PeerId) -> Option<&DiskUse> {
        self.0.get(namespace)?.get(owner)
    }

    /// The records of a namespace, with their machines.
    pub fn of(&self, namespace: &str) -> impl Iterator<Item = (&PeerId, &DiskUse)> + use<'_> {
        self.0.get(namespace).into_iter().flatten()
    }

    /// The namespaces for which a machine has a record.
    pub fn namespaces_on(&self, owner: PeerId) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(_, machines)| machines.contains_key(&owner)).map(|(name, _)| name.as_str())
    }
}

impl LedgerIndex {
    /// A namespace's disk limit in bytes, if it has one.
    #[doc(hidden)]
    pub fn disk_limit(&self, namespace: &str) -> Option<u64> {
        self.namespaces.get(namespace)?.quota.limit.0.get(DISK_BYTES).copied()
    }

    /// Whether any namespace has a disk limit.
    #[doc(hidden)]
    pub fn has_disk_limits(&self) -> bool {
        self.namespaces.iter().any(|namespace| namespace.quota.limit.0.contains_key(DISK_BYTES))
    }

    /// By namespace, the sum of its volumes' sizes in bytes. A released volume does not count, and one that is moving
    /// counts once. A block volume counts with all its copies and snapshots.
    #[doc(hidden)]
    pub fn volume_bytes(&self) -> BTreeMap<&str, u64> {
        let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
        for (owner, volume, size) in self.volumes.sized() {
            let holder = self.volumes.holder(&volume.name, |peer| self.departed.contains_key(peer));
            if holder.is_some_and(|(holder, held)| (holder, held.id) == (owner, volume.id)) {
                let sum = sums.entry(unqualify(&volume.name).0).or_default();
                *sum = sum.saturating_add(self.volumes.copies.get(&volume.id).map_or(size, BlockVolume::quota_bytes));
            }
        }
        sums
    }
}

//! The index of a record kind that states one fact about a volume of its owner.

use std::collections::BTreeSet;

use crate::base::ids::{PeerId, VolumeId};

/// The machines and volumes that have such a record. The record's key is the volume's ID, and its value is not read.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct VolumeSet {
    by_owner: BTreeSet<(PeerId, VolumeId)>,
    by_volume: BTreeSet<(VolumeId, PeerId)>,
}

impl VolumeSet {
    /// Indexes a record, or removes it.
    pub fn set(&mut self, owner: PeerId, id: VolumeId, exists: bool) {
        if exists {
            self.by_owner.insert((owner, id));
            self.by_volume.insert((id, owner));
        } else {
            self.by_owner.remove(&(owner, id));
            self.by_volume.remove(&(id, owner));
        }
    }

    pub fn has(&self, owner: &PeerId, id: &VolumeId) -> bool {
        self.by_owner.contains(&(*owner, *id))
    }

    pub fn is_empty(&self) -> bool {
        self.by_owner.is_empty()
    }

    /// The volumes of one machine.
    pub fn of(&self, owner: PeerId) -> impl Iterator<Item = VolumeId> {
        self.by_owner.range((owner, VolumeId([0; 16]))..=(owner, VolumeId([0xff; 16]))).map(|(_, id)| *id)
    }

    /// The machines that have a record of one volume.
    pub fn owners(&self, id: VolumeId) -> impl Iterator<Item = PeerId> {
        self.by_volume.range((id, PeerId([0; 32]))..=(id, PeerId([0xff; 32]))).map(|(_, owner)| *owner)
    }
}

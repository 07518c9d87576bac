//! The list of volumes, with what protects the data of each.

use super::View;
use crate::api::{VolumeDetails, VolumeList, VolumeRow};
use crate::base::ids::VolumeId;
use crate::model::namespace::qualify;

impl View<'_> {
    /// Like [`View::volumes`], with details.
    pub fn volume_list(&self) -> VolumeList {
        VolumeList { volumes: self.volumes().into_iter().map(|row| self.volume_details(row)).collect() }
    }

    /// Adds the details to a row of [`View::volumes`].
    pub fn volume_details(&self, row: VolumeRow) -> VolumeDetails {
        let stored = qualify(self.namespace, &row.name);
        let mirror = VolumeId::from_hex(&row.id).and_then(|id| self.mirror_status(&id, &stored));
        VolumeDetails { mirror, snapshots: self.snapshot_summary(&row), backup: self.backup_of_row(&row), row }
    }
}

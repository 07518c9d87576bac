//! The list of volumes, with what protects the data of each.

use std::collections::BTreeMap;

use super::View;
use crate::api::{VolumeDetails, VolumeList, VolumeRow};
use crate::base::ids::VolumeId;
use crate::model::namespace::qualify;

impl View<'_> {
    /// Like [`View::volumes`], with details.
    pub fn volume_list(&self) -> VolumeList {
        let volumes = self.volumes().into_iter().map(|row| self.volume_details(row)).collect();
        build!(VolumeList { volumes, copies_per_site: self.copies_per_site() })
    }

    fn copies_per_site(&self) -> Option<u32> {
        let (state, index, mut sites) = (self.brain.state(), self.brain.index(), BTreeMap::new());
        let live: Vec<_> = index.has_several_sites().then(|| self.brain.members().live().collect())?;
        for peer in self.lasting(&live).iter().filter(|peer| state.lacks_copy_support(peer).is_none()) {
            *sites.entry(index.site_of(peer)).or_insert(0) += 1;
        }
        sites.into_values().max()
    }

    /// Adds the details to a row of [`View::volumes`].
    pub fn volume_details(&self, row: VolumeRow) -> VolumeDetails {
        let stored = qualify(self.namespace, &row.name);
        let mirror = VolumeId::from_hex(&row.id).and_then(|id| self.mirror_status(&id, &stored));
        build!(VolumeDetails { mirror, snapshots: self.snapshot_summary(&row), backup: self.backup_of_row(&row), row })
    }
}

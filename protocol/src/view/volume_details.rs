//! The list of volumes, with what protects the data of each.

use std::collections::BTreeMap;

use super::View;
use crate::api::{VolumeDeletion, VolumeDetails, VolumeList, VolumeRow};
use crate::base::ids::VolumeId;
use crate::base::time::rfc3339;
use crate::brain::copies::{Blocker, deletion_blocker};
use crate::model::namespace::{qualify, unqualify};

impl View<'_> {
    /// Like [`View::volumes`], with details.
    pub fn volume_list(&self) -> VolumeList {
        let volumes = self.volumes().into_iter().map(|row| self.volume_details(row)).collect();
        build!(VolumeList { volumes, copies_per_site: self.copies_per_site() })
    }

    /// The services that mount the volume with this stored name, as `APP/SERVICE`. A finished single run is left out.
    pub(super) fn users_of_volume(&self, stored: &str) -> Vec<String> {
        let view = self.in_namespace(unqualify(stored).0);
        let has_finished = |user: &str| {
            let (app, name) = user.split_once('/')?;
            let (app, document) = view.living_of(Some(app)).next().filter(|(_, document)| document.spec.single_run)?;
            let mut entries = self.brain.index().slots(app, name).into_iter().flat_map(|all| all.values()).flatten();
            Some(entries.all(|entry| entry.claim.state.has_ended()) && self.waiting(document, name).next().is_none())
        };
        let mut users = self.brain.state().services_with(stored);
        users.retain(|user| has_finished(user) != Some(true));
        users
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
        let deletion = self.deletion_of(&row, &stored);
        build!(VolumeDetails {
            mirror,
            snapshots: self.snapshot_summary(&row),
            backup: self.backup_of_row(&row),
            deletion,
            row
        })
    }

    /// When the volume with this row and stored name is deleted. `None` if it stays.
    fn deletion_of(&self, row: &VolumeRow, stored: &str) -> Option<VolumeDeletion> {
        let id = VolumeId::from_hex(&row.id)?;
        let index = &self.brain.index().volumes;
        let (machine, leftover) = index.copies.leftover(&id).filter(|(machine, _)| !self.has_departed(machine))?;
        let plain = index.get(&machine, &id).filter(|plain| plain.name == stored)?;

        let blocker = match deletion_blocker(&self.brain.env, &machine, plain, leftover) {
            Some(Blocker::MirrorGone) => return None,
            Some(Blocker::Degraded) => Some("the mirror is not healthy"),
            Some(Blocker::Damaged) => Some("the mirror is damaged"),
            Some(Blocker::Unverified) => Some("no scrub has verified the mirror"),
            Some(Blocker::Snapshots) => Some("it has snapshots that a user took"),
            Some(Blocker::Restore) => Some("a restore or its undo may need it"),
            None => None,
        };
        Some(build!(VolumeDeletion { at: leftover.deletes_at.map(rfc3339), blocker: blocker.map(String::from) }))
    }
}

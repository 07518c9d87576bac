//! Queries about the volumes of a restored cluster whose data has not come back.

use crate::api::{VOLUME_AWAITED, VolumeRow};
use crate::base::time::rfc3339;
use crate::brain::volumes;
use crate::ledger::index::awaited::AwaitedVolume;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::view::View;

impl View<'_> {
    /// The row of an awaited volume, selected by its name or by its ID in the old cluster.
    pub fn awaited_volume(&self, name: &str) -> Option<VolumeRow> {
        let awaited = &self.brain.index().volumes.awaited;
        let by_id = || self.awaited().find(|volume| volume.id.hex() == name);
        awaited.get(&qualify(self.namespace, name)).or_else(by_id).map(|volume| self.awaited_row(volume))
    }

    /// The reason why tasks wait for a volume, if it is awaited.
    pub fn awaited_reason(&self, name: &str) -> Option<String> {
        let volume = self.brain.index().volumes.awaited.get(&qualify(self.namespace, name))?;
        let cli = cli_for(self.namespace);
        if let Some((holder, _)) = volumes::holder(&self.brain.env, &volume.name).filter(|(_, own)| own.id == volume.id)
        {
            return Some(format!(
                "volume {name} from before the restore was found on {}; run `{cli} volume release {name}` to start \
                 with that data, or `{cli} volume restore {name} FILE` to replace it",
                self.name_of(&holder)
            ));
        }
        if let Some(reason) = self.recovery_reason(&volume.name) {
            return Some(reason);
        }
        if let Some(advice) = volumes::stray_copy_advice(&self.brain.env, &volume.name) {
            return Some(format!("volume {name} awaits its data after the cluster was restored: {advice}"));
        }
        let place = volume.former_machine().map(|machine| format!(" (it was on {machine})")).unwrap_or_default();
        Some(format!(
            "volume {name} awaits its data after the cluster was restored{place}; run `{cli} volume restore {name} \
             FILE`, or `{cli} volume release {name}` to start without the data"
        ))
    }

    /// Marks the rows of awaited volumes, and adds rows for those that no machine has created yet.
    pub(super) fn mark_awaited(&self, rows: &mut Vec<VolumeRow>) {
        for volume in self.awaited() {
            let id = volumes::holder(&self.brain.env, &volume.name).map(|(_, held)| held.id.hex());
            match rows.iter_mut().find(|row| Some(&row.id) == id.as_ref()) {
                Some(row) => row.state = VOLUME_AWAITED.into(),
                None => rows.push(self.awaited_row(volume)),
            }
        }
    }

    /// The awaited volumes of the view's namespace.
    fn awaited(&self) -> impl Iterator<Item = &AwaitedVolume> {
        self.brain.index().volumes.awaited.iter().filter(|volume| self.local_name(&volume.name).is_some())
    }

    fn awaited_row(&self, volume: &AwaitedVolume) -> VolumeRow {
        VolumeRow {
            name: unqualify(&volume.name).1.into(),
            id: volume.id.hex(),
            machine: volume.former_machine().unwrap_or("-").into(),
            state: VOLUME_AWAITED.into(),
            made_at: rfc3339(volume.made_at),
            services: self.brain.state().services_with(&volume.name),
            bytes: None,
            files: None,
            path: None,
        }
    }
}

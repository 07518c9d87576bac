//! The index of awaited volumes: those that a restored cluster knows by name, but whose data has not come back.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::set_by_owner;
use crate::base::ids::{PeerId, VolumeId};
use crate::model::app::is_dns_label;
use crate::model::namespace::stored_fault;
use crate::model::volume::whole_name_fault;

/// The value of an `awaited volume` record. Its key is the volume's name.
///
/// The founder of a restored cluster writes one for each volume of the backup. Any peer ends the wait for good by
/// writing a settled record for the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedVolume {
    pub name: String,
    /// The volume's ID in the old cluster, which is the name of its directory there. Zero if it did not exist yet.
    pub id: VolumeId,
    /// The machine that stored the volume in the old cluster. Empty if the volume did not exist yet.
    pub machine: String,
    /// The creation time in the old cluster, in ms since the Unix epoch.
    pub made_at: u64,
    /// Whether a user has restored the data or chosen to do without it.
    pub settled: bool,
}

impl AwaitedVolume {
    /// Returns an error message if the record is invalid.
    pub fn fault(&self) -> Option<String> {
        stored_fault(&self.name, whole_name_fault)
    }

    /// The old machine's name for display, if there is a valid one.
    pub fn former_machine(&self) -> Option<&str> {
        Some(self.machine.as_str()).filter(|machine| is_dns_label(machine))
    }
}

/// All `awaited volume` records, by name and owner.
#[derive(Clone, Debug, Default)]
pub struct AwaitedVolumes(BTreeMap<String, BTreeMap<PeerId, AwaitedVolume>>);

impl AwaitedVolumes {
    /// Indexes a record, or removes it if `volume` is `None`.
    pub fn take(&mut self, owner: PeerId, name: &str, volume: Option<AwaitedVolume>) {
        set_by_owner(&mut self.0, name.into(), owner, volume);
    }

    /// The volume with this name, if it still awaits its data.
    pub fn get(&self, name: &str) -> Option<&AwaitedVolume> {
        let records = self.0.get(name)?;
        records.values().next().filter(|_| records.values().all(|volume| !volume.settled))
    }

    /// All volumes that still await their data, in name order.
    pub fn iter(&self) -> impl Iterator<Item = &AwaitedVolume> {
        self.0.keys().filter_map(|name| self.get(name))
    }
}

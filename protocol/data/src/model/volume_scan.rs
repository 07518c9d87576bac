//! What a machine finds of its volumes on its disks, and the identity of anonymous volumes.

use std::collections::BTreeSet;

use super::Volume;
use crate::base::ids::{TaskId, VolumeId};

/// Stands for a machine's [unfetched outputs](VolumeScan::has_unfetched_outputs) among its anonymous volumes. No task
/// has this ID, so an older peer ignores the record.
#[doc(hidden)]
pub const UNFETCHED_OUTPUTS: VolumeId = VolumeId(*b"rialto unfetched");

/// The differences between a machine's disks and its ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumeScan {
    /// The named volumes that once had a directory, and have none or an empty replacement now.
    pub missing: BTreeSet<VolumeId>,
    /// The machine's own volumes that the ledger does not have, as they were last recorded.
    pub forgotten: Vec<Volume>,
    /// The other volumes on the disk that the ledger does not have, each with its stored name. The newest comes first.
    pub unknown: Vec<(VolumeId, String)>,
    /// The tasks whose anonymous volumes the machine keeps.
    pub anonymous: BTreeSet<TaskId>,
    /// The block volumes that have the files of a copy on the disk, and no `volume` record of this machine.
    pub stray_copies: BTreeSet<VolumeId>,
    /// Whether the machine has the output directory of a task that runs, or that has succeeded and was never fetched.
    pub has_unfetched_outputs: bool,
}

/// The ID of all anonymous volumes of a task. It stays the same across restarts and updates.
pub fn anonymous_id(task: &TaskId) -> VolumeId {
    let TaskId { app, service, slot } = task;
    let name = format!("{} {} {} {service} {slot}", app.namespace, app.name, app.generation);
    let mut id = [0; 16];
    id.copy_from_slice(&blake3::hash(name.as_bytes()).as_bytes()[..16]);
    VolumeId(id)
}

//! The disk space that a namespace really uses on a machine: what the driver measures, and what the machine publishes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::codec::is_default;
use crate::base::ids::{AppId, ClaimId, VolumeId};

/// How often a machine stops a namespace's services for its disk limit before the namespace starts no task at all. Each
/// new task can write for a moment, so their number must be bounded.
#[doc(hidden)]
pub const STOPS_MAX: usize = 8;
/// The largest use that a machine reports, in bytes. It keeps sums from overflowing.
pub(crate) const USE_BYTES_MAX: u64 = 1 << 50;

/// What the brain knows of a namespace's data on this machine. The driver finds the rest on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskTargets {
    /// The live claims.
    pub tasks: BTreeSet<ClaimId>,
    /// The named volumes.
    pub volumes: BTreeSet<VolumeId>,
}

/// The sizes of a namespace's data on this machine, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskMeasurement {
    /// The data that is deleted with each task, such as its writable layer.
    pub tasks: BTreeMap<ClaimId, u64>,
    /// The data that outlives tasks: named volumes, the [anonymous](super::volume_scan::anonymous_id) volumes of
    /// replicas, [written files](written_file_id), [caches](cache_id) and [snapshots](snapshots_id).
    pub volumes: BTreeMap<VolumeId, u64>,
}

impl DiskMeasurement {
    /// The sum of all sizes.
    pub fn bytes(&self) -> u64 {
        let all = self.tasks.values().chain(self.volumes.values());
        all.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes)).min(USE_BYTES_MAX)
    }
}

/// The key of a machine's writable copy of a shipped file. `name` is that of its image, or of the copy, which has `+`
/// in the place of `/`.
pub fn written_file_id(name: &str) -> VolumeId {
    let hash = blake3::hash(name.replace('/', "+").as_bytes());
    VolumeId(std::array::from_fn(|at| hash.as_bytes()[at]))
}

/// Identifies a namespace's caches that have this [key](super::options::Cache::key), whatever their images are.
pub fn cache_id(key: &str) -> VolumeId {
    let hash = blake3::derive_key("rialto cache 1", key.as_bytes());
    VolumeId(std::array::from_fn(|at| hash[at]))
}

/// Identifies the snapshots of a plain volume.
pub fn snapshots_id(volume: &VolumeId) -> VolumeId {
    let hash = blake3::derive_key("rialto snapshots 1", &volume.0);
    VolumeId(std::array::from_fn(|at| hash[at]))
}

/// The value of a `disk use` record. Its key is the name of a namespace that has a disk limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct DiskUse {
    /// The namespace's volumes and writable layers on the record's machine, apart from those of drills.
    pub bytes: u64,
    /// The data of drills there. It counts only against drills, so a peer that ignores it stops no task because of it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drill_bytes: u64,
    /// The services whose tasks that machine has stopped since the namespace was last within its limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<StoppedService>,
}

impl DiskUse {
    /// Whether a record from another peer is within the bounds.
    pub fn is_valid(&self) -> bool {
        self.bytes.max(self.drill_bytes) <= USE_BYTES_MAX && self.stopped.len() <= STOPS_MAX
    }
}

/// One revision of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct StoppedService {
    pub app: AppId,
    pub service: String,
    pub revision: u64,
}

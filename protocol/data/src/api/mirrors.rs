//! Request and response types for the copies of block volumes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of a block volume that has all its copies in sync.
pub const MIRROR_HEALTHY: &str = "healthy";
/// The state of a block volume that works with fewer copies than it should have.
pub const MIRROR_DEGRADED: &str = "degraded";
/// The state of a block volume that works while a copy catches up.
pub const MIRROR_RESYNCING: &str = "resyncing";
/// The state of a block volume that cannot be written.
pub const MIRROR_BLOCKED: &str = "blocked";

/// The state of a copy that has every flushed write and whose machine is up.
pub const COPY_IN_SYNC: &str = "in sync";
/// The state of a copy that has every flushed write, on a machine that cannot mount block volumes.
pub const COPY_CANNOT_MOUNT: &str = "cannot mount";

/// The state of a block volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct MirrorStatus {
    /// `healthy`, `degraded` (copies are missing), `resyncing` (a copy catches up) or `blocked` (writes wait).
    pub state: String,
    /// The number of copies that it should have.
    pub wanted: u8,
    /// Rises whenever a copy begins to act as the primary.
    pub epoch: u64,
    /// The limit of the volume, in bytes.
    pub size: u64,
    /// The bytes that its file system uses, rounded.
    pub used: u64,
    /// The primary comes first.
    pub copies: Vec<CopyRow>,
    /// One message for each problem, as in `rialto status`.
    pub problems: Vec<String>,
    /// Remarks that need no action, such as that the copies are in several sites.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// For each copy whose newer writes a forced promotion has discarded, a message that says how to get them back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub superseded: Vec<String>,
    /// Whether a user has promoted the primary in the last ten minutes. A promotion that names no machine then does
    /// nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_newly_promoted: bool,
}

/// One copy of a block volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct CopyRow {
    pub machine: String,
    /// Whether tasks use this copy.
    pub is_primary: bool,
    /// `in sync`, `resyncing`, `behind` (it lacks writes and is not catching up), `silent` (it does not answer the
    /// primary), `down` (its machine is down), `disk full`, `missing` (its files are gone), `failed` or
    /// `cannot mount` (it has all writes, but its machine cannot run the tasks on it).
    pub state: String,
    /// The progress of a resync, in percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
    /// Whether its process runs another build than its peer.
    pub is_outdated: bool,
    /// The current or last scrub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubRow>,
}

/// A pass that verifies the checksum of every block of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ScrubRow {
    /// The time in RFC 3339.
    pub began_at: String,
    /// 100 once it has ended.
    pub percent: u8,
    /// The blocks that another copy has repaired.
    pub repaired: u64,
    /// The blocks that no copy could repair.
    pub damaged: u64,
}

/// The body of `POST /v1/volumes/{name}/promote`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct PromoteBody {
    /// The machine whose copy becomes the primary, by name or id. The default is the best one that is up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Promotes the copy even if it may lack acknowledged writes.
    pub accept_data_loss: bool,
}

impl MirrorStatus {
    /// The number of copies that are in sync on machines that are up and can mount them.
    pub fn in_sync(&self) -> usize {
        self.copies.iter().filter(|copy| copy.state == COPY_IN_SYNC).count()
    }

    /// Lists the machines, as in `m1, m2 (down)`.
    pub fn copies_text(&self) -> String {
        let text = |copy: &CopyRow| match (copy.state.as_str(), copy.percent) {
            (COPY_IN_SYNC, _) => copy.machine.clone(),
            (_, Some(percent)) => format!("{} ({percent}%)", copy.machine),
            (state, None) => format!("{} ({state})", copy.machine),
        };
        self.copies.iter().map(text).collect::<Vec<_>>().join(", ")
    }
}

//! Request and response types for the snapshots of volumes, and for restores from a snapshot or a backup.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ErrorBody;

/// The response of `GET /v1/volumes/{name}/snapshots`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct SnapshotList {
    /// Oldest first.
    pub snapshots: Vec<SnapshotRow>,
}

/// One snapshot of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct SnapshotRow {
    pub id: String,
    /// The volume's name.
    pub volume: String,
    pub machine: String,
    /// The time in RFC 3339.
    pub taken_at: String,
    /// `request` (it stays until it is deleted), `schedule` (the volume's `keep` deletes it) or `restore` (the data
    /// that a restore or a forced promotion replaced, which stays for 24 hours).
    pub origin: String,
    /// Its disk space on one machine. The snapshot of a block volume grows as the volume changes.
    pub bytes: u64,
    /// Whether it belongs to a released volume of that name, such as the one from before a conversion.
    pub is_given_up: bool,
}

/// The snapshots of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct SnapshotSummary {
    pub count: u32,
    /// Their disk space on one machine.
    pub bytes: u64,
    /// The time of the newest one, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_at: Option<String>,
    /// Why the last scheduled one failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// The body of `POST /v1/volumes/{name}/restore`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RestoreBody {
    /// The ID of a snapshot or a backup, or `latest` for the newest backup.
    pub from: String,
    /// The volume that it was taken from. By default, a snapshot is looked up in all volumes, and a backup in those of
    /// the restored volume's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_volume: Option<String>,
    /// The namespace of that volume, if it is another one. The caller must be a deployer there too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_namespace: Option<String>,
    /// The machine for a volume that is new or whose machine is down, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The target from which a backup is read, and the name of its secret. The default is the volume's own target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_target: Option<(String, String)>,
    /// Adds the line `kept` to the response, if the restore keeps the data that it replaces. It then keeps an empty
    /// volume too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports_kept: bool,
    /// Fails, and changes nothing, if the data that the restore replaces cannot stay as a snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_keep: bool,
}

impl RestoreBody {
    pub fn new(from: impl Into<String>) -> Self {
        Self {
            from: from.into(),
            from_volume: None,
            from_namespace: None,
            from_target: None,
            machine: None,
            reports_kept: false,
            must_keep: false,
        }
    }
}

/// One line of the response to a request for a snapshot or a restore (`application/x-ndjson`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TransferLine {
    /// A message for the user.
    Note(String),
    /// The bytes that are copied, and an estimate of their total.
    Progress { done: u64, total: u64 },
    /// The last line of a successful snapshot.
    Snapshot(SnapshotRow),
    /// The last line of a successful restore, with the machine that has the volume.
    Restored { machine: String },
    /// The last line of a failure.
    Failed(ErrorBody),
    /// The ID of the snapshot with the data that a restore replaces. Only a request with `reports_kept` gets it.
    Kept(String),
}

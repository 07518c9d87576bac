//! When a volume gets snapshots and backups, and how long they stay.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::volume::Named;
use crate::base::codec::is_default;

/// `x-rialto.snapshots` of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct SnapshotPolicy {
    /// A cron expression in UTC.
    pub schedule: String,
    pub keep: Retention,
}

/// `x-rialto.backup` of a volume, or the default of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupPolicy {
    /// The target in restic's syntax: `s3:URL`, `sftp:USER@HOST:PATH` or an absolute path.
    pub to: String,
    /// The secret with the repository's password and the target's credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Named>,
    /// A cron expression in UTC.
    pub schedule: String,
    pub keep: Retention,
    /// A command that runs in a task of the volume. Its output is saved instead of the volume's files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dump: Vec<String>,
}

/// Which snapshots or backups stay. One stays if any field selects it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Retention {
    /// The number of most recent ones.
    #[serde(skip_serializing_if = "is_default")]
    pub last: u32,
    /// The number of hours that keep their last one. Periods without one do not count.
    #[serde(skip_serializing_if = "is_default")]
    pub hourly: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub daily: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub weekly: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub monthly: u32,
}

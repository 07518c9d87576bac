//! Request and response types for the backups of volumes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ErrorBody;
use crate::model::protection::{BackupPolicy, Retention};
use crate::model::volume::Named;

/// The state of a volume's scheduled backup. Times are in RFC 3339.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct VolumeBackupStatus {
    pub namespace: String,
    pub volume: String,
    /// The restic repository of the next backup. It is absent if no target is set.
    pub repository: Option<String>,
    /// The start of the last backup that was stored, and the time since then.
    pub succeeded_at: Option<String>,
    pub age_ms: Option<u64>,
    /// The last time that a check found the repository sound.
    pub checked_at: Option<String>,
    /// The time and the reason of the last failure, even if a later attempt succeeded.
    pub failed_at: Option<String>,
    pub error: Option<String>,
    /// The start of the next attempt.
    pub next_at: Option<String>,
    pub running: bool,
    /// Whether the latest attempt failed or could not check or prune the repository, or the settings rule the next one out.
    pub failed: bool,
    /// Whether a scheduled backup is more than an hour late.
    pub overdue: bool,
    /// Whether the target or its secret has changed since the last backup that was stored.
    pub outdated: bool,
}

/// The response of `GET /v1/volumes/{name}/backups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct VolumeBackups {
    /// The restic repository.
    pub repository: String,
    /// Oldest first.
    pub backups: Vec<VolumeBackupRow>,
    /// Says that a damaged backup is missing from the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// One backup in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct VolumeBackupRow {
    /// The first eight digits of restic's snapshot ID.
    pub id: String,
    /// The time in RFC 3339.
    pub taken_at: String,
    /// Whether it holds the output of the `dump` command instead of the volume's files.
    pub dump: bool,
    /// The size of its content. restic records it since version 0.17.
    pub bytes: Option<u64>,
    /// The ID that the volume had. A release or a restore on another machine gives it a new one.
    pub volume_id: Option<String>,
    /// Whether a user asked for it. Retention spares it for seven days.
    #[serde(default)]
    pub requested: bool,
    /// Whether another cluster took it, such as the one from which this cluster was restored.
    #[serde(default)]
    pub of_other_cluster: bool,
}

/// One line of the response of `POST /v1/volumes/{name}/backups`. The last line is `saved` or `failed`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VolumeBackupLine {
    /// The current step, with the bytes that it has handled. `total_bytes` is 0 if it is unknown.
    Progress {
        step: String,
        bytes: u64,
        total_bytes: u64,
    },
    /// The backup is stored. `added_bytes` were new to the repository. `warning` says why it was not checked or pruned.
    Saved {
        id: String,
        repository: String,
        bytes: u64,
        added_bytes: u64,
        warning: Option<String>,
    },
    Failed(ErrorBody),
}

/// Changes to the default backup of a namespace. A setting that is absent keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DefaultBackupBody {
    /// The target. An empty one removes the default.
    pub to: Option<String>,
    /// The name of a shared secret in the namespace.
    pub secret: Option<String>,
    /// A cron expression in UTC.
    pub schedule: Option<String>,
    pub keep: Option<Retention>,
}

impl DefaultBackupBody {
    pub(super) fn apply(&self, before: Option<BackupPolicy>) -> Option<BackupPolicy> {
        let (Self { to, secret, schedule, keep }, before) = (self.clone(), before.unwrap_or_default());
        (to.as_deref() != Some("")).then(|| BackupPolicy {
            to: to.unwrap_or(before.to),
            secret: secret.map(|name| Named::Shared { name, external: true }).or(before.secret),
            schedule: schedule.unwrap_or(before.schedule),
            keep: keep.unwrap_or(before.keep),
            ..BackupPolicy::default()
        })
    }
}

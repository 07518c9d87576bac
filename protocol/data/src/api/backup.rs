//! Request and response types for cluster backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::cluster_backup::ClusterBackupPolicy;

/// The response header of `POST /v1/backup` that holds the [`BackupSummary`] as JSON.
pub const BACKUP_SUMMARY_HEADER: &str = "rialto-backup";
/// The environment variable from which `rialto` and `rialtod` read the passphrase of a backup.
pub const BACKUP_PASSPHRASE_VARIABLE: &str = "RIALTO_BACKUP_PASSPHRASE";
/// The environment variable that names the file with the target's credentials for `rialtod --restore`.
pub const BACKUP_CREDENTIALS_VARIABLE: &str = "RIALTO_BACKUP_CREDENTIALS";

/// The body of `POST /v1/backup`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BackupBody {
    pub passphrase: String,
    /// Write the backup even if the peer cannot confirm that its state is current.
    #[serde(default)]
    pub allow_stale: bool,
}

impl BackupBody {
    pub fn new(passphrase: String, allow_stale: bool) -> Self {
        Self { passphrase, allow_stale }
    }
}

/// Omits the passphrase.
impl std::fmt::Debug for BackupBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BackupBody(…)")
    }
}

/// The contents of a backup, in numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The time of the backup in RFC 3339.
    pub taken_at: String,
    pub apps: u64,
    /// Secrets and external configs.
    pub secrets: u64,
    pub logins: u64,
    /// The keys of the lock store that have no lease.
    pub lock_keys: u64,
    /// The named volumes, whose contents are not in the backup.
    pub volumes: u64,
    /// One message for each part that may be out of date.
    pub warnings: Vec<String>,
}

/// The body of `PUT /v1/backups`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BackupScheduleBody {
    pub policy: ClusterBackupPolicy,
    pub passphrase: String,
    /// The target's credentials, in the format of the secret of a volume's backup. It needs no password.
    #[serde(default)]
    pub credentials: String,
}

impl BackupScheduleBody {
    pub fn new(policy: ClusterBackupPolicy, passphrase: String, credentials: String) -> Self {
        Self { policy, passphrase, credentials }
    }
}

/// Omits the passphrase and the credentials.
impl std::fmt::Debug for BackupScheduleBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BackupScheduleBody({:?}, …)", self.policy)
    }
}

/// The state of the cluster's scheduled backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct ClusterBackupStatus {
    /// `null` if no backup is scheduled.
    pub policy: Option<ClusterBackupPolicy>,
    /// This cluster's newest backup at the target.
    pub last: Option<ClusterBackupRow>,
    /// The machine that is taking a backup.
    pub running_on: Option<String>,
    /// The time of the next attempt in RFC 3339.
    pub next_at: Option<String>,
    /// Whether a request for an immediate backup is still open.
    pub requested: bool,
    /// Why the last attempt failed, or why no machine can make one.
    pub error: Option<String>,
    /// Whether the scheduled time passed more than an hour ago without a backup.
    pub overdue: bool,
    /// After a restore, one message for each volume whose data is not back yet.
    pub awaited: Vec<String>,
}

/// One backup of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct ClusterBackupRow {
    /// The ID of restic's snapshot.
    pub id: String,
    /// The time in RFC 3339.
    pub taken_at: String,
    pub age_seconds: u64,
    /// The machine that took it.
    pub machine: String,
    /// Its size before deduplication.
    pub bytes: u64,
    /// What it lacks, or why older backups were not removed.
    pub warning: Option<String>,
}

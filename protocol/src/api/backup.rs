//! Request and response types for cluster backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response header of `POST /v1/backup` that holds the [`BackupSummary`] as JSON.
pub const BACKUP_SUMMARY_HEADER: &str = "rialto-backup";
/// The environment variable from which `rialto` and `rialtod` read the passphrase of a backup.
pub const BACKUP_PASSPHRASE_VARIABLE: &str = "RIALTO_BACKUP_PASSPHRASE";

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

//! The scheduled backup of the cluster: its setting, the records of its runs, and the recovery of volumes after a
//! restore. All times are in ms since the Unix epoch, by the clock on which most machines agree.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup_record::Checked;
use super::backup_target::Target;
use super::protection::{Retention, schedule_fault};

/// The secret with the passphrase and the target's credentials. No app can name it.
pub const SECRET: &str = "@backup";
/// The subject of the error in a cluster with older peers.
pub const FEATURE: &str = "a scheduled backup of the cluster";
/// The maximum length of a message in a record, in characters.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// Where and when the cluster is backed up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ClusterBackupPolicy {
    /// The target: `s3:URL`, `sftp:USER@HOST:PATH` or an absolute path.
    pub to: String,
    /// A cron expression in UTC.
    pub schedule: String,
    pub keep: Retention,
    /// Whether a backup includes the imported and built images.
    pub images: bool,
}

impl ClusterBackupPolicy {
    pub fn new(to: String, schedule: String, keep: Retention, images: bool) -> Self {
        Self { to, schedule, keep, images }
    }

    /// The invalid field and an error message, if there is one.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let faults = [
            ("to", Target::parse(&self.to).err()),
            ("schedule", schedule_fault(&self.schedule)),
            ("keep", self.keep.fault()),
        ];
        faults.into_iter().find_map(|(field, fault)| Some((field, fault?)))
    }
}

/// The value of a `backup setting` record, whose key is empty. The highest version wins, then the highest owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Setting {
    /// `None` if an administrator has ended the backups.
    pub policy: Option<ClusterBackupPolicy>,
    pub version: u64,
    /// When this cluster began to use the target.
    pub since: u64,
    /// If this cluster was restored from a target: that target as the lost cluster named it, and as the restore did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<(String, String)>,
}

impl Setting {
    pub fn fault(&self) -> Option<String> {
        self.policy.as_ref()?.fault().map(|(_, message)| message)
    }
}

/// One machine's part in the backups. It is the value of a `backup run` record with an empty key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Runs {
    /// The [`Setting::since`] to which the other fields belong.
    pub since: u64,
    /// The number of the last immediate backup that a user requested at this machine.
    pub requested: u64,
    /// The highest such number that an ended run of this machine has covered.
    pub served: u64,
    pub running: Option<Running>,
    pub success: Option<Success>,
    pub failure: Option<Failure>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Running {
    pub began_at: u64,
    /// The highest request at that time.
    pub serves: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Success {
    pub began_at: u64,
    pub saved: Saved,
}

/// The result of a successful run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Saved {
    /// The ID of restic's snapshot.
    pub id: String,
    /// The size of the backup before deduplication.
    pub bytes: u64,
    /// What the backup lacks, or why the repository was not checked or pruned.
    pub warning: Option<String>,
    pub checked: Checked,
}

impl Saved {
    pub fn new(id: &str, bytes: u64, warning: Option<&str>) -> Self {
        Self { id: shortened(id), bytes, warning: warning.map(shortened), checked: Checked::default() }
    }
}

/// The last of one machine's consecutive failures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Failure {
    pub at: u64,
    pub count: u32,
    pub message: String,
}

impl Failure {
    pub fn after(earlier: Option<&Failure>, at: u64, message: &str) -> Self {
        Self { at, count: earlier.map_or(0, |earlier| earlier.count).saturating_add(1), message: shortened(message) }
    }
}

/// One machine's attempts to recover an awaited volume. It is the value of a `backup run` record whose key is the
/// volume's stored name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Recovery {
    /// The bytes that the current attempt has restored, and their total, which is 0 if unknown.
    pub progress: Option<(u64, u64)>,
    pub failure: Option<Failure>,
}

/// A change that the API or the daemon makes to these records.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum BackupChange {
    /// Sets the policy, or ends the backups.
    Set { user: String, policy: Option<ClusterBackupPolicy> },
    /// Asks for a backup now.
    Request,
    /// This machine begins a backup.
    Begin,
    /// This machine's backup has ended. An error is a message for users.
    End(Result<Saved, String>),
    /// This machine is recovering the volume with this stored name.
    Recovering { volume: String, done: u64, total: u64 },
    /// This machine's attempt to recover a volume has ended.
    Recovered { volume: String, result: Result<(), String> },
    /// The daemon has started. Its earlier backup was interrupted, and its recoveries get new attempts.
    Restarted,
}

fn shortened(text: &str) -> String {
    text.chars().take(MESSAGE_CHARS_MAX).collect()
}

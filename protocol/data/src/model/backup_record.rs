//! The ledger record of a volume's backups: where they go, and how the last ones ended.

use serde::{Deserialize, Serialize};

use super::backup_target::Target;
use super::namespace::stored_fault;
use super::setting::Topic;
use super::volume::{STAMP_MS_MAX, whole_name_fault};

/// The maximum length of a message in a record, in characters.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// The value of a `backup` record. Its key is the volume's stored name, so it outlives the volume and its machine.
///
/// The holder of the volume writes it. The highest version wins, then the highest owner. All times are in ms since the
/// Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct BackupRecord {
    pub name: String,
    /// That of the namespace, so that a later namespace of the same name learns nothing from the record.
    pub incarnation: u32,
    pub version: u64,
    /// The start of the first attempt.
    pub first_at: u64,
    /// The start of the latest attempt, and its target.
    pub started_at: u64,
    pub to: String,
    /// How many attempts have repeated the same run.
    pub retries: u32,
    pub outcome: Outcome,
    pub success: Option<Success>,
    pub failure: Option<Failure>,
}

/// How the latest attempt ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum Outcome {
    /// It has not ended, and the one before it did not fail.
    #[default]
    Running,
    /// It has not ended, and the one before it failed.
    Repeating,
    Succeeded,
    Failed,
}

/// The last backup that was stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Success {
    pub started_at: u64,
    pub ended_at: u64,
    /// The name of the machine that took it.
    pub machine: String,
    pub stored: StoredBackup,
}

/// A backup in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StoredBackup {
    pub id: String,
    pub bytes: u64,
    pub is_dump: bool,
    /// The target, and the name of its secret in the namespace.
    pub to: String,
    pub secret: String,
    /// When that secret was set. Older peers omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_version: Option<u64>,
    /// Why the repository was not checked, or the old backups were not deleted.
    pub warning: Option<String>,
    pub checked: Checked,
}

/// A target with one value of its secret. A backup or a drill proves nothing about another.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct BackupAccess {
    pub to: String,
    /// The name of the secret in the namespace.
    pub secret: String,
    /// When the secret was set, which reveals nothing about its value. It is 0 if the secret is not set.
    pub version: u64,
    /// Set if a drill reads a directory on the machine that wrote to it, because no other one can run restic.
    pub is_local: bool,
}

/// Where the last backup of a whole app went. The setting has the name of the app, and outlives it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct AppRepository {
    /// The target, and the name of its secret in the namespace.
    pub to: String,
    pub secret: String,
    /// The name of the machine that wrote to it.
    pub machine: String,
}

impl AppRepository {
    /// The last part of the repository's path. No volume can have this name.
    pub const NAME_IN_APP: &'static str = "_app";
}

impl Topic for AppRepository {
    const NAME: &'static str = "app-repository";
    const MAX: usize = 4_096;
}

/// The checks that have found a repository sound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Checked {
    /// The time of the last one.
    pub at: u64,
    pub count: u64,
}

impl Checked {
    /// Adds a check that passed at this time.
    pub fn next(self, at: u64) -> Self {
        Self { at: at.min(STAMP_MS_MAX), count: self.count.saturating_add(1) }
    }

    /// The time of the last check, if there was one.
    pub fn last_at(self) -> Option<u64> {
        (self.count > 0).then_some(self.at.min(STAMP_MS_MAX))
    }
}

/// The last attempt that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Failure {
    pub at: u64,
    pub message: String,
}

/// What the holder of a volume reports about an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupEvent {
    Started { to: String, is_retry: bool },
    Succeeded(StoredBackup),
    Failed(String),
}

impl Outcome {
    pub fn is_running(self) -> bool {
        matches!(self, Outcome::Running | Outcome::Repeating)
    }

    /// Whether the latest attempt that has ended failed.
    pub fn is_failing(self) -> bool {
        matches!(self, Outcome::Repeating | Outcome::Failed)
    }
}

impl BackupRecord {
    /// Applies an event that `machine` reported at the time `now`.
    pub fn note(&mut self, event: BackupEvent, machine: String, now: u64) {
        match event {
            BackupEvent::Started { to, is_retry } => {
                self.first_at = if self.first_at == 0 { now } else { self.first_at };
                self.retries = if is_retry { self.retries.saturating_add(1) } else { 0 };
                self.outcome = if self.outcome.is_failing() { Outcome::Repeating } else { Outcome::Running };
                (self.started_at, self.to) = (now, to);
            }
            BackupEvent::Succeeded(mut stored) => {
                stored.warning = stored.warning.as_deref().map(plain);
                self.success = Some(Success { started_at: self.started_at, ended_at: now, machine, stored });
                self.outcome = Outcome::Succeeded;
            }
            BackupEvent::Failed(message) => {
                (self.outcome, self.failure) = (Outcome::Failed, Some(Failure { at: now, message: plain(&message) }));
            }
        }
    }

    /// Returns an error message if the record is invalid.
    pub fn fault(&self) -> Option<String> {
        let mut times = vec![self.first_at, self.started_at];
        times.extend(self.success.iter().flat_map(|success| [success.started_at, success.ended_at]));
        times.extend(self.failure.iter().map(|failure| failure.at));
        let of_times = times.into_iter().any(|at| at > STAMP_MS_MAX).then(|| "a time is out of range".into());
        let of_success = |Success { stored, .. }: &Success| {
            Target::parse(&stored.to).err().or_else(|| whole_name_fault(&stored.secret))
        };
        stored_fault(&self.name, whole_name_fault).or(of_times).or_else(|| self.success.as_ref().and_then(of_success))
    }
}

/// Shortens a message from another program, and makes it one line.
fn plain(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

//! Request and response types.

use rialto_data::api::ErrorBody;
use rialto_data::model::snapshots::is_snapshot_id;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The newest backup of the whole app.
pub const LATEST: &str = "latest";
/// The newest backup of each volume, with the app's present revision.
pub const VOLUMES: &str = "volumes";
/// The `where` of a failure that is the outcome of a restore. After any other, the restore may still go on.
pub const RESTORE_VERDICT: &str = "restore";
/// The most volumes of an app that one request backs up or restores.
pub const VOLUMES_MAX: usize = 200;

/// Where the backups of an app are, if the cluster does not know that. Set both fields or neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupPlace {
    /// The target, as in `x-rialto.backup.to`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The name of the secret with its password and credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
}

/// The response of `GET /v1/apps/{app}/backups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AppBackups {
    /// The restic repository with the app's revisions.
    pub repository: String,
    /// Oldest first.
    pub backups: Vec<AppBackupRow>,
    /// What could not be read.
    pub warnings: Vec<String>,
}

/// One backup of a whole app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AppBackupRow {
    pub id: String,
    /// The time in RFC 3339.
    pub taken_at: String,
    /// The ID that the app's revision had in its history.
    pub revision: String,
    pub volumes: Vec<String>,
    /// The volumes whose part of the backup is gone, usually because of their retention.
    pub missing: Vec<String>,
    /// Whether another cluster took it.
    pub of_other_cluster: bool,
}

/// The body of `POST /v1/volume-backups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct JointBackupBody {
    /// The names of volumes of the responding machine.
    pub volumes: Vec<String>,
}

/// The body of `POST /v1/apps/{app}/restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct AppRestoreBody {
    /// The ID of a backup of the app, `latest` (the default), `volumes` for the newest backup of each volume, or the
    /// IDs of snapshots, separated by commas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// With `volumes` or snapshots, the last digits of a revision of the app's history. The default is the present one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    pub place: BackupPlace,
    /// Only describes and checks the restore.
    pub dry_run: bool,
    /// Adds the line `accepted` to the response, once the cluster has recorded the restore.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reports_id: bool,
}

/// The body of `POST /v1/apps/{app}/restore/cancel`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CancelRestoreBody {
    /// Ends the restore at once, without going back. The volumes may then have the data of two moments.
    pub force: bool,
}

/// The body of `POST /v1/apps/{app}/drill`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct DrillBody {
    /// The ID of a backup of the app, `latest`, or `volumes` (the default) for the newest backup of each volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The service in which `command` runs. An app with one service needs none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Replaces the commands of `x-rialto.drill`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Replaces the timeout of `x-rialto.drill`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// One line of the response to a backup, a restore or a drill of an app (`application/x-ndjson`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RecoveryLine {
    /// A message for the user.
    Note(String),
    /// The output of a drill's command.
    Output(String),
    /// The last line of a backup.
    Saved { id: String, repository: String },
    /// The last line of a dry run, with the value of `from` that selects the same data later.
    Planned { from: String },
    /// The last line of a restore, with the command that undoes it.
    Restored { undo: Option<String> },
    /// The last line of a drill, with the time until the copy was healthy.
    Passed { took_ms: u64 },
    /// The last line of a failure.
    Failed(ErrorBody),
    /// The cluster has recorded a restore. `GET /v1/changes/{id}` waits for its result.
    Accepted { id: String },
    /// The last line of a cancellation, with the state of the app in words.
    Cancelled { outcome: String },
}

/// What a restore or a drill reads.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Source {
    /// The start of an ID, or [`LATEST`].
    Backup(String),
    Volumes,
    Snapshots(Vec<String>),
}

impl Source {
    /// Parses the field `from`.
    ///
    /// # Errors
    ///
    /// Returns a message for any other text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let ids: Vec<String> = text.split(',').map(String::from).collect();
        let is_id = (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match text {
            VOLUMES => Ok(Self::Volumes),
            _ if text == LATEST || is_id => Ok(Self::Backup(text.to_ascii_lowercase())),
            _ if ids.len() <= VOLUMES_MAX && ids.iter().all(|id| is_snapshot_id(id)) => Ok(Self::Snapshots(ids)),
            _ => Err(format!("expected the ID of a backup, {LATEST}, {VOLUMES}, or the IDs of snapshots with commas")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_a_backup_the_volumes_or_snapshots() {
        assert_eq!(Source::parse("latest"), Ok(Source::Backup("latest".into())));
        assert_eq!(Source::parse("4F2a"), Ok(Source::Backup("4f2a".into())));
        assert_eq!(Source::parse("volumes"), Ok(Source::Volumes));
        assert_eq!(Source::parse("snap-1,snap-2"), Ok(Source::Snapshots(vec!["snap-1".into(), "snap-2".into()])));
        for text in ["", "yesterday", "snap-1,", "snap-1,4f2a", "--help"] {
            assert!(Source::parse(text).is_err(), "{text}");
        }
    }
}

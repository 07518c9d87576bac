//! Responses that extend those of release 0a461c7 with typed fields, so that clients need not match messages.
//!
//! Each type serializes as the released response plus new fields. Each also deserializes from a released peer's
//! response, and then derives the new fields from the text.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ClusterBackupStatus, History, PathRow, RevisionRow, SiteRow, Status};
use crate::model::change::{ChangeClass, ChangeKind, classify_legacy_change};

/// The response of `GET /v1/apps/{app}/history`: a [`History`] whose revisions are classified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct TypedHistory {
    /// The app's name.
    pub app: String,
    /// The app's latest generation.
    pub generation: u32,
    /// The revisions, oldest first.
    pub revisions: Vec<TypedRevision>,
    /// One message per unresolved conflict between concurrent changes.
    pub conflicts: Vec<String>,
}

impl From<TypedHistory> for History {
    fn from(TypedHistory { app, generation, revisions, conflicts }: TypedHistory) -> Self {
        Self { app, generation, revisions: revisions.into_iter().map(|revision| revision.row).collect(), conflicts }
    }
}

/// One change to an app, with its classification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(from = "ReceivedRevision")]
#[schemars(!from, rename = "Revision")]
#[non_exhaustive]
pub struct TypedRevision {
    /// The revision's ID, time, author and summary.
    #[serde(flatten)]
    pub row: RevisionRow,
    /// The operation that produced the change.
    pub kind: ChangeKind,
    /// Whether a steward made the change without a request from a user.
    pub by_steward: bool,
    /// What became of the change. A pause has no result, and neither has a change that an older peer has handled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<super::ChangeResult>,
}

#[derive(Deserialize)]
struct ReceivedRevision {
    #[serde(flatten)]
    row: RevisionRow,
    #[serde(default)]
    kind: Option<ChangeKind>,
    #[serde(default)]
    by_steward: bool,
    #[serde(default)]
    result: Option<super::ChangeResult>,
}

impl From<ReceivedRevision> for TypedRevision {
    fn from(ReceivedRevision { row, kind, by_steward, result }: ReceivedRevision) -> Self {
        let ChangeClass { kind, by_steward } = match kind {
            Some(kind) => ChangeClass { kind, by_steward },
            None => classify_legacy_change(&row.author, &row.summary),
        };
        Self { row, kind, by_steward, result }
    }
}

/// The start of the warning about held replacements. The CLI of release 0a461c7 matches it, so it must not change.
#[doc(hidden)]
pub const HOLD_PREFIX: &str = "holding back ";

/// The response of `GET /v1/status`: a [`Status`] that identifies its warning about held replacements.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(from = "ReceivedStatus")]
#[schemars(!from, rename = "Status")]
#[non_exhaustive]
pub struct TypedStatus {
    /// The summary of the cluster.
    #[serde(flatten)]
    pub status: Status,
    /// Present while replacements are held back.
    pub hold: Option<HoldWarning>,
    /// The volumes that have scheduled backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_backups: Vec<super::VolumeBackupStatus>,
    /// The apps that have scheduled drills, or the result of one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drills: Vec<super::DrillStatus>,
    /// The scheduled backup of the cluster, if there is one and the caller is a cluster administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<ClusterBackupStatus>,
    /// The machine pools, if the caller is a cluster administrator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<super::PoolSummary>,
    /// The number of services that sleep. Their replicas are neither running nor pending.
    #[serde(default, skip_serializing_if = "crate::base::codec::is_default")]
    pub services_sleeping: u32,
    /// Present if there are spare tasks. They also count in `tasks_running` and `tasks_pending`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spare: Option<super::SpareStatus>,
    /// The site of the responding machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The sites, if there are several, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteRow>,
    /// The paths to the other members that have a task network, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<PathRow>,
    /// The names of the machines that are up and can relay, if this machine needs the tunnel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub relays: Vec<String>,
}

/// The warning that replacements are held back after a mass failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct HoldWarning {
    /// The position of this warning in [`Status::warnings`].
    pub index: usize,
    /// The warning without its opening words: the number of replacements, the duration, the cause and the next step.
    pub detail: String,
}

#[derive(Deserialize)]
struct ReceivedStatus {
    #[serde(flatten)]
    status: Status,
    #[serde(default)]
    hold: Option<HoldWarning>,
    #[serde(default)]
    volume_backups: Vec<super::VolumeBackupStatus>,
    #[serde(default)]
    drills: Vec<super::DrillStatus>,
    #[serde(default)]
    backup: Option<ClusterBackupStatus>,
    #[serde(default)]
    pools: Vec<super::PoolSummary>,
    #[serde(default)]
    services_sleeping: u32,
    #[serde(default)]
    spare: Option<super::SpareStatus>,
    #[serde(default)]
    site: Option<String>,
    #[serde(default)]
    sites: Vec<SiteRow>,
    #[serde(default)]
    paths: Vec<PathRow>,
    #[serde(default)]
    relays: Vec<String>,
}

impl From<ReceivedStatus> for TypedStatus {
    fn from(received: ReceivedStatus) -> Self {
        let ReceivedStatus {
            status,
            hold,
            volume_backups,
            drills,
            backup,
            pools,
            services_sleeping,
            spare,
            site,
            sites,
            paths,
            relays,
        } = received;
        let hold = hold.or_else(|| find_legacy_hold(&status));
        Self {
            status,
            hold,
            volume_backups,
            drills,
            backup,
            pools,
            services_sleeping,
            spare,
            site,
            sites,
            paths,
            relays,
        }
    }
}

/// Finds the warning about held replacements in a response from release 0a461c7, which does not identify it.
fn find_legacy_hold(status: &Status) -> Option<HoldWarning> {
    // Other warnings can start with a user-supplied name, so the count must agree.
    let start = format!("{HOLD_PREFIX}{} replacement", status.holding_back);
    let index = status.warnings.iter().position(|warning| status.holding_back > 0 && warning.starts_with(&start))?;
    Some(HoldWarning { index, detail: status.warnings[index][HOLD_PREFIX.len()..].to_string() })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use super::*;

    fn history(revision: Value) -> Value {
        let mut row = json!({ "revision": "1a", "at": "2026-01-01T00:00:00Z", "machine": "m1", "generation": 1 });
        row.as_object_mut().unwrap().extend(from_value::<serde_json::Map<_, _>>(revision).unwrap());
        json!({ "app": "shop", "generation": 1, "revisions": [row], "conflicts": [] })
    }

    fn status(holding_back: u32, warnings: &[&str]) -> Value {
        json!({
            "cluster_id": "00", "machine": "m1", "version": "0.1.0", "machines_alive": 1, "machines_known": 3,
            "tasks_running": 0, "tasks_pending": 0, "holding_back": holding_back, "warnings": warnings,
        })
    }

    #[test]
    fn a_revision_is_classified_by_its_fields_or_else_by_its_text() {
        let class = |revision| {
            let revision = from_value::<TypedHistory>(history(revision)).unwrap().revisions.remove(0);
            (revision.kind, revision.by_steward)
        };
        let typed = json!({ "author": "steward", "summary": "restart", "kind": "deploy", "by_steward": false });
        assert_eq!(class(typed), (ChangeKind::Deploy, false));
        let later = json!({ "author": "ada", "summary": "restart", "kind": "new_kind" });
        assert_eq!(class(later), (ChangeKind::Unknown, false));
        let released = json!({ "author": "steward", "summary": "roll web back" });
        assert_eq!(class(released), (ChangeKind::ServiceRollback, true));
    }

    #[test]
    fn the_hold_is_identified_by_its_field_or_else_by_its_text() {
        let hold = |status| from_value::<TypedStatus>(status).unwrap().hold.map(|hold| (hold.index, hold.detail));
        let warnings = ["holding back x is a machine", "holding back 2 replacements for 9 s"];
        assert_eq!(hold(status(2, &warnings)), Some((1, "2 replacements for 9 s".into())));
        assert_eq!(hold(status(0, &["holding back 0 replacements is a machine"])), None);

        let mut typed = status(2, &warnings);
        typed["hold"] = json!({ "index": 0, "detail": "two" });
        assert_eq!(hold(typed), Some((0, "two".into())));
    }

    #[test]
    fn released_clients_can_parse_the_typed_responses() {
        let released = history(json!({ "author": "ada", "summary": "deploy" }));
        let typed = to_value(from_value::<TypedHistory>(released.clone()).unwrap()).unwrap();
        assert_eq!(typed["revisions"][0]["kind"], "deploy");
        assert_eq!(from_value::<History>(typed).unwrap(), from_value(released).unwrap());

        let released = status(1, &["holding back 1 replacement for 9 s"]);
        let typed = to_value(from_value::<TypedStatus>(released.clone()).unwrap()).unwrap();
        assert_eq!(typed["hold"]["index"], 0);
        assert_eq!(from_value::<Status>(typed).unwrap(), from_value(released).unwrap());
    }
}

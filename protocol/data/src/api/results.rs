//! What became of a change that a user can wait for.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ChangeState;

/// The response of `GET /v1/changes/{change}`: the result of a change, or what the change waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ChangeResult {
    /// The change's ID. It is empty in the result of an app's present definition.
    pub id: String,
    /// `deploy`, `rollback`, `restart`, `scale`, `restore` or `drain`.
    pub kind: String,
    /// The app that was changed. A drain has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The machine that is drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Who asked for the change.
    pub author: String,
    /// When the change was accepted, in RFC 3339.
    pub asked_at: String,
    /// When the change ended, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    pub state: ChangeState,
    /// What an open change waits for, or why a change did not succeed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The service that has caused the failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The task that has caused the failure, as `APP.SERVICE.SLOT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    /// The claim of that task's failed attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// The ID of the change that has superseded, cancelled or rolled back this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    /// The ID of the app's last earlier change that succeeded. `rialto rollback --revision` accepts it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<String>,
    /// The services whose canaries are ready and stable. It is filled only if an open change waits for nothing else.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub awaits_promotion: Vec<String>,
    /// The services whose rollout a user has paused. It is filled only if an open change waits for nothing else.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paused: Vec<String>,
    /// The jobs that had started, but not ended, when the change succeeded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub running_jobs: Vec<String>,
    /// What is wrong although it does not fail the change, such as a closed port.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether the cluster has stored the end. Otherwise the responding peer has judged the change itself.
    pub recorded: bool,
}

//! The types of the framework API, `/v1/frameworks`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ErrorCode;
use crate::framework::Refusal;
pub use crate::framework::{Cause, GroupRequest, NamedTask, Preference, TaskState};
use crate::model::Resources;

/// The body of `PUT /v1/frameworks/{framework}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OpenFramework {
    /// How long the tasks outlive the last contact with the framework.
    pub failover_seconds: u64,
    /// The priority of all its tasks. Without it, the earlier priority stays, or else that of each template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// The epoch to renew. Without it, the call opens the framework or takes it over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
}

/// The body of `POST /v1/frameworks/{framework}/tasks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SubmitTasks {
    pub epoch: u64,
    pub tasks: Vec<NamedTask>,
}

/// The body of `POST /v1/frameworks/{framework}/ack`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AckEvents {
    pub epoch: u64,
    /// The cursor of the last event that the framework has handled.
    pub cursor: String,
}

/// The response to every call that changes a framework.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[non_exhaustive]
pub struct FrameworkReceipt {
    /// The current epoch. It is below 2^53.
    pub epoch: u64,
    /// The number of tasks that the call created.
    #[serde(default)]
    pub created: u32,
    /// For a group, the ids of its workers that are neither finished nor being stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<String>,
}

/// The response of `GET /v1/frameworks`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[non_exhaustive]
pub struct Frameworks {
    pub frameworks: Vec<FrameworkSummary>,
}

/// An open framework without its tasks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct FrameworkSummary {
    pub name: String,
    pub epoch: u64,
    pub failover_seconds: u64,
    pub priority: Option<i32>,
    /// The user who opened the current epoch.
    pub user: String,
    /// When the current epoch began, in RFC 3339.
    pub opened_at: String,
    /// The machine whose peer leads the framework.
    pub leader: String,
    pub groups: Vec<FrameworkGroup>,
    /// The number of unacknowledged tasks in each state.
    pub counts: BTreeMap<String, u32>,
    /// The resources of the tasks that are placed and not finished.
    pub allocated: Resources,
    /// The largest fraction of the namespace's limit that `allocated` takes. Without a limit, the guarantee counts.
    /// Without a quota, the cluster's capacity counts.
    pub share: f64,
    /// The cursor of the last event that this state includes.
    pub cursor: String,
    /// The cursor of the last acknowledged event.
    pub acknowledged: String,
}

/// A group of identical workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct FrameworkGroup {
    pub name: String,
    pub image: String,
    pub want: u32,
    pub gang: bool,
    /// The number of workers that are not placed yet.
    pub pending: u32,
    /// The number of workers that are placed and not finished.
    pub active: u32,
}

/// The response of `GET /v1/frameworks/{framework}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct FrameworkDetail {
    #[serde(flatten)]
    pub summary: FrameworkSummary,
    /// The latest event of each task that is unfinished or unacknowledged, in the order of submission.
    pub tasks: Vec<FrameworkEvent>,
}

/// One line of `GET /v1/frameworks/{framework}/events`: a change of a task's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Build)]
#[non_exhaustive]
pub struct FrameworkEvent {
    /// An opaque position. Any peer resumes after it.
    pub cursor: String,
    pub id: String,
    /// The task's name for `ps`, `logs` and `exec`.
    pub task: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    pub state: TaskState,
    /// Whether this is the task's final event.
    pub finished: bool,
    /// The time of the change by the leader's clock, in ms since the Unix epoch.
    pub at: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The task's IP address, or its machine's if it uses the host network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Why the task has ended or is being stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// A message for users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The task's rank in its gang.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<u32>,
    /// Whether the event reports a second copy from a partition, which is being stopped. The task itself continues.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// A page of a framework's events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct FrameworkEvents {
    pub events: Vec<FrameworkEvent>,
    /// The cursor from which to continue.
    pub cursor: String,
    pub epoch: u64,
    /// Whether the framework is closed and no event will follow this page.
    pub is_over: bool,
}

impl Refusal {
    /// The kind of error in the API.
    pub fn code(&self) -> ErrorCode {
        match self {
            Refusal::Invalid(_) => ErrorCode::Invalid,
            Refusal::Denied(_) => ErrorCode::Denied,
            Refusal::NotFound(_) => ErrorCode::NotFound,
            Refusal::Conflict(_) | Refusal::StaleEpoch { .. } | Refusal::CursorTooOld | Refusal::CursorUnknown => {
                ErrorCode::Conflict
            }
            Refusal::Busy(_) => ErrorCode::Busy,
            Refusal::TimedOut => ErrorCode::TimedOut,
        }
    }
}

//! The calls that a framework makes, and their outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::ServiceSpec;

/// A call from a framework. Any peer accepts it and forwards it to the framework's leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Call {
    /// Opens the framework or takes it over. With an epoch, renews it. `driver` is the app and the service of the
    /// calling task.
    Open { failover_ms: u64, priority: Option<i32>, epoch: Option<u64>, driver: Option<(String, String)> },
    /// Closes the framework and stops its tasks.
    Close { epoch: Option<u64> },
    /// Creates or changes a group.
    Group { name: String, request: GroupRequest },
    /// Adds named tasks.
    Submit { epoch: u64, tasks: Vec<NamedTask> },
    /// Stops a task, or cancels it if it is pending.
    Kill { epoch: Option<u64>, id: String, grace_ms: Option<u64> },
    /// Allows the tasks that had finished at the cursor to be dropped.
    Ack { epoch: u64, cursor: String },
    /// Keeps the framework alive. The peer responds at once.
    Touch,
}

impl Call {
    /// The epoch that the caller believes to be current.
    #[doc(hidden)]
    pub fn epoch(&self) -> Option<u64> {
        match self {
            Call::Open { epoch, .. } | Call::Close { epoch } | Call::Kill { epoch, .. } => *epoch,
            Call::Submit { epoch, .. } | Call::Ack { epoch, .. } => Some(*epoch),
            Call::Group { request, .. } => Some(request.epoch),
            Call::Touch => None,
        }
    }
}

/// The body of `PUT /v1/frameworks/{framework}/groups/{group}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupRequest {
    pub epoch: u64,
    /// The specification of new workers. It may be omitted once the group exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<Arc<ServiceSpec>>,
    /// The number of unfinished workers after this call. A lower number cancels only pending workers.
    pub want: u32,
    /// The ids of workers to end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
    /// Whether the workers that one call adds start together. Without it, the earlier setting stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang: Option<bool>,
}

/// A task with an id that the framework chose. It has either a `group` or a `template`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NamedTask {
    /// 1 to 63 letters, digits, hyphens and underscores.
    pub id: String,
    /// The group whose template the task uses. The task is not one of its workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<Arc<ServiceSpec>>,
    /// Replaces the template's command unless it is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Variables in addition to the template's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// Text that the task's events repeat.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Preference>,
}

/// The machines on which a task runs if they have capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Preference {
    /// Machine names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<String>,
    /// Volumes, which stand for the machines that hold them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Outcome {
    /// The call took effect. `created` counts its new tasks, and `workers` lists the workers of a group.
    Accepted {
        epoch: u64,
        created: u32,
        workers: Vec<String>,
    },
    Refused(Refusal),
}

/// The reason why a call or a read failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Refusal {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Denied(String),
    #[error("{0} not found")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    #[error(
        "stale epoch {given}: the framework's epoch is {current}; stop, or take over by opening it without an epoch"
    )]
    StaleEpoch { given: u64, current: u64 },
    #[error("the cursor is too old or belongs to another framework; list again and continue from that cursor")]
    CursorTooOld,
    /// The cursor may come from events that this peer has not received. A reader waits a few seconds before it gives up.
    #[error("this peer does not know the cursor; list again and continue from that cursor")]
    CursorUnknown,
    #[error("{0}")]
    Busy(String),
    #[error("the framework's leader did not respond in time, and the call may have taken effect; repeat it")]
    TimedOut,
}

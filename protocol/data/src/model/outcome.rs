//! The words for how something has ended. Records store them, and the API returns them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The kind of an error, which determines its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    Invalid,
    Unauthorized,
    Denied,
    NotFound,
    Conflict,
    /// No known machine could ever run the task.
    Unplaceable,
    TimedOut,
    /// The machine that has the requested data is unreachable.
    Unreachable,
    Busy,
    NotSupported,
    Internal,
}

/// The state of a change. Every state but `open` is final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ChangeState {
    /// The change has not ended.
    #[default]
    Open,
    /// What the change asked for holds.
    Succeeded,
    /// The change has failed, and the cluster has not undone it.
    Failed,
    /// The change has failed, and the cluster has gone back to an earlier version.
    RolledBack,
    /// A later change replaced it before it ended.
    Superseded,
    /// A user withdrew it before it ended, for example by removing its app.
    Cancelled,
    /// A state from a later version. It is no success.
    #[serde(other)]
    Unknown,
}

impl ChangeState {
    /// The state as users read it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Open => "in progress",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::RolledBack => "rolled back",
            Self::Superseded => "superseded",
            Self::Cancelled => "cancelled",
            Self::Unknown => "unknown",
        }
    }
}

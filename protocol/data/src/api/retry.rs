//! The request that runs the failed tasks of a run again, and its response.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/apps/{app}/retry`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RetryBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = super::CHANGE_PATTERN))]
    pub change: String,
    /// `SERVICE`, `SERVICE.RUN` or `SERVICE.SLOT`. The default is the latest run of each job of the app.
    #[serde(default)]
    pub name: Option<String>,
    /// The job's new memory reservation and limit.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// The job's new time limit for each attempt.
    #[serde(default)]
    pub deadline_ms: Option<u64>,
    /// Also runs the tasks again that have succeeded.
    #[serde(default)]
    pub with_succeeded: bool,
}

/// The response of `POST /v1/apps/{app}/retry`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct Retried {
    pub app: String,
    /// Whether this request has changed anything. A repeated one has not.
    pub changed: bool,
    /// The number of machines that have stored the change.
    pub copies: u32,
    /// The tasks that this request runs again, at most 10,000.
    pub tasks: Vec<String>,
    /// The IDs of the runs whose results show whether the retry has succeeded.
    pub runs: Vec<String>,
}

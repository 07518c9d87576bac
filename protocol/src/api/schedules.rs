//! Response types for schedules whose latest run has failed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Apps;

/// The response of `GET /v1/apps`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Apps")]
#[non_exhaustive]
pub struct AppList {
    #[serde(flatten)]
    pub list: Apps,
    /// The active schedules whose latest run has failed.
    #[serde(default)]
    pub failed_runs: Vec<FailedRun>,
}

/// The latest run of a schedule, which has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FailedRun {
    pub app: String,
    pub service: String,
    /// One of the run's failed tasks, as `app.service.slot`.
    pub task: String,
    /// How that task ended.
    pub reason: String,
}

//! Response types for schedules and their latest runs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Apps, JobRun};

/// The response of `GET /v1/apps`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema, Build)]
#[schemars(rename = "Apps")]
#[non_exhaustive]
pub struct AppList {
    #[serde(flatten)]
    pub list: Apps,
    /// The active schedules whose latest run has failed.
    #[serde(default)]
    pub failed_runs: Vec<FailedRun>,
    /// The latest run of each job without a schedule, if it has failed or cancelled tasks. Its `tasks` are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsuccessful_runs: Vec<JobRun>,
}

/// The response of `GET /v1/schedules`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ScheduleList {
    pub schedules: Vec<ScheduleRow>,
}

/// A scheduled service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ScheduleRow {
    pub app: String,
    pub service: String,
    /// The cron expression.
    pub cron: String,
    /// The time zone of the expression.
    pub time_zone: String,
    /// Whether the service is stopped, so that no run is due.
    pub stopped: bool,
    /// The number of its tasks that run now.
    pub running: u32,
    /// The latest scheduled or dispatched run that has a result.
    pub last_run: Option<RunResult>,
    /// The next scheduled time, in RFC 3339.
    pub next_run: Option<String>,
}

/// The result of a run. A run has failed if any of its tasks has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct RunResult {
    /// The task that decides the result, as `app.service.slot`.
    pub task: String,
    pub succeeded: bool,
    /// Whether the run was cancelled, which is no failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
    pub exit_code: Option<i32>,
    /// Why the run has not succeeded.
    pub reason: Option<String>,
    /// When the task ended, in RFC 3339.
    pub ended_at: Option<String>,
}

/// The latest run of a schedule, which has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct FailedRun {
    pub app: String,
    pub service: String,
    /// One of the run's failed tasks, as `app.service.slot`.
    pub task: String,
    /// How that task ended.
    pub reason: String,
}

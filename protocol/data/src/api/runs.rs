//! The runs of jobs, and their results.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::model::job_state::{JobState, TaskCounts};

/// The response of `GET /v1/apps/{app}/runs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct JobRuns {
    pub runs: Vec<JobRun>,
}

/// One run of a job. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct JobRun {
    /// `APP` for a single run, `APP.SERVICE` for the run that a deploy starts, and else `APP.SERVICE.RUN`.
    pub name: String,
    pub app: String,
    pub service: String,
    /// The last part of the name of a scheduled or requested run.
    pub run: Option<String>,
    /// Tells the run from others that have had its name.
    pub id: String,
    /// Who asked for the run. For a scheduled run, it is who deployed the job. It is empty if that is unknown.
    pub user: String,
    /// When the run was requested or due.
    pub submitted_at_ms: u64,
    /// When its first task started. Machines forget that about an hour after a task's end.
    pub started_at_ms: Option<u64>,
    /// When its last task ended, once the run has ended.
    pub ended_at_ms: Option<u64>,
    pub state: JobState,
    /// What the run waits for, or why it has not succeeded.
    pub reason: Option<String>,
    /// Whether it waits for a job that has failed or was cancelled, so that it cannot go on without a user.
    pub blocked: bool,
    pub counts: TaskCounts,
    /// Its tasks, in the order of their indexes.
    pub tasks: Vec<JobTask>,
}

/// One task of a run. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct JobTask {
    /// `APP.SERVICE.SLOT`.
    pub task: String,
    pub slot: String,
    /// Its number in the run, from 1. It is 0 for the task of a global job.
    pub index: u32,
    pub state: JobState,
    /// The number of its latest attempt, or 0.
    pub attempt: u32,
    /// The name of that attempt's machine.
    pub machine: Option<String>,
    pub exit_code: Option<i32>,
    /// Why it has not succeeded. A running task has a reason only while a cancellation stops it.
    pub reason: Option<String>,
    /// When its first attempt started.
    pub started_at_ms: Option<u64>,
    pub ended_at_ms: Option<u64>,
}

impl JobTask {
    /// The task's service. In a pipeline, that may be a later step than the service of its run.
    pub fn service(&self) -> &str {
        self.task.split('.').nth(1).unwrap_or_default()
    }
}

/// The body of `POST /v1/apps/{app}/cancel`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CancelBody {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = super::CHANGE_PATTERN))]
    pub change: String,
    /// `SERVICE`, `SERVICE.RUN` or `SERVICE.SLOT`. The default is all unfinished runs of the app.
    #[serde(default)]
    pub name: Option<String>,
}

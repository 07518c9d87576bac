//! The history of runs and of reserved hours, and the decisions about it.
//!
//! Each machine records the hours of its own tasks, and the ends of the runs that it stewards. The files are named,
//! copied and deleted like those of the [audit log](crate::audit). A query merges the answers of all machines.
//!
//! - `meter` turns a machine's reservations into charges, and `watch` notices the ends of runs.
//! - `recorder` batches the charges and the runs for the disk.
//! - `lines` is the stored layout.
//! - `hours` sums charges, and `runs` selects and merges runs.

mod hours;
mod lines;
mod meter;
mod recorder;
mod runs;
mod watch;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::{
    hours::{CopiedHours, MachineHours, Totals, merge_hours},
    lines::{Charge, Line, Parsed},
    recorder::{Batch, Recorder},
    runs::{MachineRuns, RunSelection},
};

/// How long the history keeps runs and hours.
pub const RETENTION_DAYS: u32 = 30;
/// The maximum number of ended runs in a response.
pub const RUNS_MAX: usize = 1_000;

/// The query of `GET /v1/history/runs`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RunHistoryQuery {
    /// Leaves out the runs that ended before this time, in ms since the Unix epoch.
    pub since: Option<u64>,
    /// Only the runs of this app, which may have been removed.
    pub app: Option<String>,
    /// Only the runs of this service.
    pub service: Option<String>,
    pub user: Option<String>,
    /// The `next` of an earlier response.
    pub before: Option<String>,
    /// The number of ended runs: 100 by default, and at most 1,000.
    pub limit: Option<usize>,
}

impl RunHistoryQuery {
    /// The parameters that are set, with their names.
    #[doc(hidden)]
    pub fn pairs(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("since", self.since.map(|ms| ms.to_string())),
            ("app", self.app.clone()),
            ("service", self.service.clone()),
            ("user", self.user.clone()),
            ("before", self.before.clone()),
            ("limit", self.limit.map(|limit| limit.to_string())),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

/// A run of the present or the past.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RunHistoryRow {
    /// The name by which commands address the run.
    pub run: String,
    /// It tells the runs of one name apart.
    pub serial: String,
    /// Who requested the run, or deployed its job.
    pub user: Option<String>,
    /// `queued`, `running`, `succeeded`, `failed`, `cancelled` or `unknown`. A run that was retried has its latest state.
    pub state: String,
    /// Why the run waits, or has not succeeded.
    pub reason: Option<String>,
    /// For a run whose tasks wait for capacity, its place in its namespace's queue, from 1.
    pub queue_position: Option<u32>,
    pub tasks: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub requested_at: Option<String>,
    pub started_at: Option<String>,
    pub ended_at: Option<String>,
    /// From the request to the start of the first task, in ms. Without a start, it lasts until the end or until now.
    pub waited_ms: Option<u64>,
    /// From the start of the first task to the end, or until now, in ms.
    pub duration_ms: Option<u64>,
}

/// The response of `GET /v1/history/runs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RunHistory {
    /// The runs that have not ended, and then the others, latest first. Only the first page has the former.
    pub runs: Vec<RunHistoryRow>,
    /// Pass it as `before` to get older runs. A later page may repeat a retried run, with an outdated result.
    pub next: Option<String>,
    /// The reasons why runs may be missing.
    pub gaps: Vec<HistoryGap>,
}

/// A reason why an answer may be incomplete.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct HistoryGap {
    pub machine: String,
    pub reason: String,
}

impl HistoryGap {
    pub fn new(machine: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { machine: machine.into(), reason: reason.into() }
    }
}

/// Reserved resources, multiplied by the time for which their tasks ran.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Hours {
    pub cpu_hours: f64,
    pub memory_gib_hours: f64,
    pub gpu_hours: f64,
}

impl Hours {
    /// Adds `other`, multiplied by `factor`.
    #[doc(hidden)]
    pub fn add_scaled(&mut self, other: Self, factor: f64) {
        self.cpu_hours += other.cpu_hours * factor;
        self.memory_gib_hours += other.memory_gib_hours * factor;
        self.gpu_hours += other.gpu_hours * factor;
    }
}

/// The hours of one user in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct HoursRow {
    pub namespace: String,
    /// `null` if the machine did not know who started the tasks.
    pub user: Option<String>,
    #[serde(flatten)]
    pub hours: Hours,
}

/// The response of `GET /v1/history/hours`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct HoursReport {
    /// The start of the period, which is at most 30 days ago. The period lasts until now.
    pub since: String,
    pub rows: Vec<HoursRow>,
    /// The reasons why hours may be missing.
    pub gaps: Vec<HistoryGap>,
}

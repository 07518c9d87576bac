//! Response types for tasks, their resource usage and their logs.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ErrorBody;

/// The `where` of the error that ends a wait because a job that a service depends on has failed.
pub const FAILED_DEPENDENCY: &str = "depends_on";

/// The state of a replica whose service sleeps. It has no task, and counts as ready.
pub const SLEEPING: &str = "sleeping";

/// The response of `GET /v1/tasks?app=&service=&all=true`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Tasks {
    pub tasks: Vec<TaskRow>,
    /// Messages for the user, such as a note about held replacements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// The response of `GET /v1/tasks`, with the numbers of restarts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CountedTasks {
    /// The rows and the remarks.
    #[serde(flatten)]
    pub list: Tasks,
    /// By task, how often it was started again after it had exited, failed or become unhealthy. Deploys, moves and
    /// requested restarts do not count. Tasks without a restart are omitted. An older peer omits the field.
    #[serde(default)]
    pub restarts: Option<BTreeMap<String, u32>>,
    /// The names of the listed tasks that are spare.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub spare: BTreeSet<String>,
    /// The names of the listed tasks in which a peer runs `git`, restic or a pool's provider.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub system: BTreeSet<String>,
}

impl CountedTasks {
    /// Combines a list with its numbers of restarts.
    pub fn new(list: Tasks, restarts: BTreeMap<String, u32>) -> Self {
        Self { list, restarts: Some(restarts), spare: BTreeSet::new(), system: BTreeSet::new() }
    }
}

/// The numbers of spare tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SpareStatus {
    pub running: u32,
    pub pending: u32,
    /// The evictions in the last hour, among the finished tasks that the machines still keep.
    pub evicted: u32,
}

/// One row of `rialto ps`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TaskRow {
    /// `app.service.slot`.
    pub task: String,
    pub app: String,
    pub service: String,
    pub slot: String,
    /// The machine's name.
    pub machine: Option<String>,
    /// The task's state, as `rialto ps` shows it. It is `sleeping` for each replica of a service that sleeps.
    pub state: String,
    /// The task's IP address, or its machine's if it uses the host network.
    pub address: Option<String>,
    pub ports: Vec<PortRow>,
    /// The number of this attempt.
    pub attempt: u32,
    /// The start time in RFC 3339.
    pub started_at: Option<String>,
    pub exit_code: Option<i32>,
    /// The claim id in hexadecimal. It is absent while the task is pending.
    #[serde(default)]
    pub claim: Option<String>,
    /// The reason why the task is pending, failed or was lost.
    #[serde(default)]
    pub reason: Option<String>,
    /// Whether the kernel killed the task for lack of memory.
    #[serde(default)]
    pub oom_killed: bool,
    /// `starting`, `healthy` or `unhealthy`, for a running task with a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// Whether the task's machine was lost. The task may have run, and it will not run again.
    #[serde(default)]
    pub lost: bool,
    /// Whether the steward has recorded the task's final outcome.
    #[serde(default, skip_serializing_if = "is_false")]
    pub done: bool,
    /// Whether the task runs an older revision than the desired one.
    #[serde(default)]
    pub outdated: bool,
    /// The time at which the claim was accepted, in RFC 3339.
    #[serde(default)]
    pub accepted_at: Option<String>,
    /// The end time in RFC 3339.
    #[serde(default)]
    pub ended_at: Option<String>,
}

/// Whether the claim of this row has ended.
pub fn has_ended(row: &TaskRow) -> bool {
    matches!(row.state.as_str(), "exited" | "failed" | "stopped" | "preempted" | "superseded")
}

/// Selects each slot's current row: the live one, or else the first, given rows in newest-first order. A superseded
/// copy is selected only if the slot has no other row.
pub fn present<'a>(rows: impl IntoIterator<Item = &'a TaskRow>) -> BTreeMap<&'a str, &'a TaskRow> {
    let rank = |row: &TaskRow| match (has_ended(row) || row.lost, row.state.as_str()) {
        (false, _) => 2,
        (true, "superseded") => 0,
        (true, _) => 1,
    };
    let mut slots: BTreeMap<&str, &TaskRow> = BTreeMap::new();
    for row in rows {
        let held = slots.entry(&row.task).or_insert(row);
        if rank(row) > rank(held) {
            *held = row;
        }
    }
    slots
}

fn is_false(value: &bool) -> bool {
    !value
}

/// The response of `GET /v1/stats?app=&service=&here=`: the resource usage of running tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Stats {
    pub stats: Vec<StatsRow>,
    /// Messages about machines that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// The resource usage of one task. Counters start with the task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StatsRow {
    /// `app.service.slot`.
    pub task: String,
    pub app: String,
    pub service: String,
    pub slot: String,
    pub machine: String,
    /// The claim id in hexadecimal.
    pub claim: String,
    /// The time of the sample, in ms by the machine's wall clock.
    pub at: u64,
    /// The CPU time since the start, in microseconds.
    pub cpu_us: u64,
    /// The CPU usage between two samples, in thousandths of a core. A single sample gives the mean since the start.
    pub cpu_millis: u64,
    /// The CPU limit, in thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_limit_millis: Option<u64>,
    /// The memory in use, without reclaimable file cache.
    pub memory_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit_bytes: Option<u64>,
    /// The number of processes and threads.
    pub pids: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pids_limit: Option<u64>,
    /// The bytes read from disks since the start.
    pub read_bytes: u64,
    /// The bytes written to disks since the start.
    pub written_bytes: u64,
    /// The bytes received on the task's network. It is absent with the host network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
}

/// One published port or port range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PortRow {
    pub name: Option<String>,
    pub host: u16,
    pub container: u16,
    pub protocol: String,
    /// Whether the port is published on every machine.
    #[serde(default)]
    pub ingress: bool,
    /// The only address at which the port is published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<std::net::IpAddr>,
    /// The number of consecutive ports that follow `host` and `container` in a range.
    #[serde(default, skip_serializing_if = "is_single")]
    pub following: u16,
}

fn is_single(following: &u16) -> bool {
    *following == 0
}

/// One line of a streamed run or log (`application/x-ndjson`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LogLine {
    /// Output of a task, with `data` in base64. `stream` is `stdout` or `stderr`, and `at` is the machine's wall clock
    /// in ms.
    Output { task: String, stream: String, at: u64, data: String },
    /// The task's state changed.
    State(Box<TaskRow>),
    /// A log could not be read. An unreachable machine gives this error, never an empty log.
    Failed(ErrorBody),
}

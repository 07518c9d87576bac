//! Forecasts in a child process, `rialtod foresee`, which has limits on its time and memory.
//!
//! The child reads one line of JSON with the changes and then a ledger snapshot. It prints one JSON result. With the
//! argument [`STANDING`], the line is a job of the standing forecast with its budget, and the result is a [`Checked`].

use std::io;
use std::time::Duration;

use rialto_node_workers::forecast::command;
pub use rialto_node_workers::forecast::{Checked, STANDING};
use rialto_protocol::api::{ErrorBody, ErrorCode, Explanation};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

/// The limit on a forecast's wall time and CPU time.
pub const TIME_MAX: Duration = Duration::from_secs(180);
/// The limit on the child's heap. The largest cluster that can be simulated needs half of it.
pub const MEMORY_BYTES_MAX: u64 = 2 << 30;
/// The most machines that one forecast can lose or add.
pub const MACHINES_MAX: usize = 1_000;

/// The limit on the CPU time of a check of the standing forecast.
pub const STANDING_CPU_MAX: Duration = Duration::from_secs(600);

/// The body of `POST /v1/foresee`. Machines join first, and are lost afterwards.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ForeseeBody")]
pub struct Changes {
    /// The machines that fail at the same time, each by name or by a prefix of its ID. `site=NAME` stands for all
    /// machines of a site.
    #[serde(default)]
    pub lose: Vec<String>,
    #[serde(default)]
    pub add: Vec<AddedMachines>,
}

/// Identical machines that join.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AddedMachines {
    pub count: u16,
    /// The machine whose capacity and labels they copy.
    pub like: String,
}

/// The predicted effect of some changes. Outside `default`, the name of an app or a task starts with `NAMESPACE/`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Forecast {
    /// The names of the machines that fail.
    pub lost: Vec<String>,
    /// The names of the machines that join, in the order of the request.
    pub added: Vec<String>,
    /// The moves that would happen even without the changes.
    pub under_way: Vec<ForecastMove>,
    /// The tasks that move, start or stop because of the changes.
    pub moves: Vec<ForecastMove>,
    /// The tasks that are pending afterwards.
    pub waiting: Vec<String>,
    /// Those of them that were already pending.
    pub waited_before: Vec<String>,
    /// The reasons why tasks are pending.
    pub why: Vec<Explanation>,
    pub remarks: Vec<String>,
    /// The time from the changes to the last task's start. It is `null` if no task moves.
    pub settled_ms: Option<u64>,
}

/// A change in the placement of one task.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ForecastMove {
    pub task: String,
    /// The previous machine, or `null` if the task was not running.
    pub from: Option<String>,
    /// The new machine, or `null` if the task no longer runs.
    pub to: Option<String>,
}

impl Changes {
    /// Rejects changes that no cluster could simulate.
    pub(crate) fn check(&self) -> Result<(), ErrorBody> {
        let count = self.lose.len() + self.add.iter().map(|some| usize::from(some.count)).sum::<usize>();
        if (1..=MACHINES_MAX).contains(&count) && self.add.iter().all(|some| some.count > 0) {
            return Ok(());
        }
        Err(error(ErrorCode::Invalid, format!("a forecast must lose or add 1 to {MACHINES_MAX} machines")))
    }
}

/// Builds an error without a hint.
pub fn error(code: ErrorCode, message: impl ToString) -> ErrorBody {
    ErrorBody { code, message: message.to_string(), hint: None, place: None }
}

/// Computes a forecast in a child process. Dropping the future kills the child.
pub(crate) async fn in_child(changes: &Changes, snapshot: Vec<u8>) -> Result<Forecast, ErrorBody> {
    let elsewhere = |body: ErrorBody| ErrorBody {
        hint: Some("run `rialto simulate`, which simulates on your own computer and has no such limit".into()),
        ..body
    };
    let Ok(output) = tokio::time::timeout(TIME_MAX, run_child(changes, snapshot)).await else {
        let message = format!("the forecast did not finish within {} s", TIME_MAX.as_secs());
        return Err(elsewhere(error(ErrorCode::TimedOut, message)));
    };
    let output = output.map_err(|cause| error(ErrorCode::Internal, format!("cannot start the forecast: {cause}")))?;
    serde_json::from_slice::<Result<Forecast, ErrorBody>>(&output.stdout).unwrap_or_else(|_| {
        let limit = MEMORY_BYTES_MAX >> 30;
        let message = format!("the forecast failed ({}); it may need more than {limit} GiB of memory", output.status);
        Err(elsewhere(error(ErrorCode::Internal, message)))
    })
}

async fn run_child(changes: &Changes, snapshot: Vec<u8>) -> io::Result<std::process::Output> {
    let mut line = serde_json::to_vec(changes)?;
    line.push(b'\n');
    let mut child = command().spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // If the child ends early, its exit status gives the cause.
        let _ = input.write_all(&line).await;
        let _ = input.write_all(&snapshot).await;
    }
    drop(snapshot);
    child.wait_with_output().await
}

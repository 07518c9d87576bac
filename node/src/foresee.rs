//! Forecasts in a child process, `rialtod foresee`, which has limits on its time and memory.
//!
//! The child reads one line of JSON with the changes and then a ledger snapshot. It prints one JSON result.

use std::io::{self, BufRead, Read, Write};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rialto_protocol::api::{ErrorBody, ErrorCode, Explanation};
use rialto_protocol::view::snapshot::Snapshot;
use rialto_sim::foresee::{ForeseeError, MACHINES_MAX, Move, NewMachines, WhatIf, foresee};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The limit on a forecast's wall time and CPU time.
const TIME_MAX: Duration = Duration::from_secs(180);
/// The limit on the child's heap. The largest cluster that can be simulated needs half of it.
const MEMORY_BYTES_MAX: u64 = 2 << 30;

/// The body of `POST /v1/foresee`. Machines join first, and are lost afterwards.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ForeseeBody")]
pub(crate) struct Changes {
    /// The machines that fail at the same time, each by name or by a prefix of its ID.
    #[serde(default)]
    pub lose: Vec<String>,
    #[serde(default)]
    pub add: Vec<AddedMachines>,
}

/// Identical machines that join.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct AddedMachines {
    pub count: u16,
    /// The machine whose capacity and labels they copy.
    pub like: String,
}

/// The predicted effect of some changes. Outside `default`, the name of an app or a task starts with `NAMESPACE/`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct Forecast {
    /// The names of the machines that fail.
    lost: Vec<String>,
    /// The names of the machines that join, in the order of the request.
    added: Vec<String>,
    /// The moves that would happen even without the changes.
    under_way: Vec<ForecastMove>,
    /// The tasks that move, start or stop because of the changes.
    moves: Vec<ForecastMove>,
    /// The tasks that are pending afterwards.
    waiting: Vec<String>,
    /// Those of them that were already pending.
    waited_before: Vec<String>,
    /// The reasons why tasks are pending.
    why: Vec<Explanation>,
    remarks: Vec<String>,
    /// The time from the changes to the last task's start. It is `null` if no task moves.
    settled_ms: Option<u64>,
}

/// A change in the placement of one task.
#[derive(Serialize, Deserialize, JsonSchema)]
struct ForecastMove {
    task: String,
    /// The previous machine, or `null` if the task was not running.
    from: Option<String>,
    /// The new machine, or `null` if the task no longer runs.
    to: Option<String>,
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

fn error(code: ErrorCode, message: impl ToString) -> ErrorBody {
    ErrorBody { code, message: message.to_string(), hint: None, place: None }
}

/// Computes a forecast in a child process. Dropping the future kills the child.
pub(crate) async fn in_child(changes: &Changes, snapshot: Vec<u8>) -> Result<Forecast, ErrorBody> {
    let elsewhere = |body: ErrorBody| ErrorBody {
        hint: Some("run `rialto foresee`, which simulates on your own computer and has no such limit".into()),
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
    let mut command = Command::new("/proc/self/exe");
    command.arg0("rialtod").arg("foresee").env_clear().kill_on_drop(true);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // If the child ends early, its exit status gives the cause.
        let _ = input.write_all(&line).await;
        let _ = input.write_all(&snapshot).await;
    }
    drop(snapshot);
    child.wait_with_output().await
}

/// The entry point of `rialtod foresee`.
pub fn main() -> ExitCode {
    match limit_resources().and_then(|()| serve()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rialtod foresee: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Bounds this process, and makes it give way to the peer and to the tasks.
fn limit_resources() -> io::Result<()> {
    let limits = [
        (Resource::RLIMIT_DATA, MEMORY_BYTES_MAX),
        (Resource::RLIMIT_CPU, TIME_MAX.as_secs()),
        (Resource::RLIMIT_CORE, 0),
    ];
    for (resource, limit) in limits {
        let limit = limit.min(getrlimit(resource)?.0);
        setrlimit(resource, limit, limit)?;
    }
    // SAFETY: the call takes no pointer.
    unsafe { nix::libc::setpriority(nix::libc::PRIO_PROCESS, 0, 19) };
    // The limits above hold even where this file is read-only.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    Ok(())
}

fn serve() -> io::Result<()> {
    let (mut input, mut line, mut snapshot) = (io::stdin().lock(), String::new(), Vec::new());
    input.read_line(&mut line)?;
    input.read_to_end(&mut snapshot)?;
    let result = forecast(serde_json::from_str(&line)?, &snapshot);
    let mut output = io::stdout().lock();
    output.write_all(&serde_json::to_vec(&result)?)?;
    output.flush()
}

fn forecast(Changes { lose, add }: Changes, snapshot: &[u8]) -> Result<Forecast, ErrorBody> {
    let snapshot = Snapshot::from_bytes(snapshot).map_err(|cause| error(ErrorCode::Conflict, cause))?;
    let add = add.into_iter().map(|some| NewMachines { count: some.count.into(), like: some.like }).collect();
    let found =
        foresee(&snapshot, &WhatIf { add, lose, seed: 1, ..WhatIf::default() }).map_err(|cause| match cause {
            ForeseeError::NoMachine(..) => error(ErrorCode::NotFound, cause),
            ForeseeError::NobodyLeft(_) => {
                error(ErrorCode::Conflict, "no machine would remain; lose fewer, or add some")
            }
            ForeseeError::Broken(_) => error(ErrorCode::Internal, cause),
            _ => error(ErrorCode::Conflict, cause),
        })?;
    let moves =
        |moves: Vec<Move>| moves.into_iter().map(|Move { task, from, to }| ForecastMove { task, from, to }).collect();
    Ok(Forecast {
        lost: found.lost,
        added: found.added,
        under_way: moves(found.under_way),
        moves: moves(found.moves),
        waiting: found.waiting,
        waited_before: found.waited_before,
        why: found.why,
        remarks: found.remarks,
        settled_ms: found.settled_ms,
    })
}

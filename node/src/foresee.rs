//! The process `rialtod foresee`, which simulates one forecast for the API and limits its own time and memory.

use std::io::{self, BufRead, Read, Write};
use std::process::ExitCode;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rialto_node_api::foresee::{Changes, Forecast, ForecastMove, MACHINES_MAX, MEMORY_BYTES_MAX, TIME_MAX, error};
use rialto_protocol::api::{ErrorBody, ErrorCode};
use rialto_protocol::view::snapshot::Snapshot;
use rialto_sim::foresee::{ForeseeError, Move, NewMachines, WhatIf, foresee};

const _: () = assert!(MACHINES_MAX == rialto_sim::foresee::MACHINES_MAX, "the API must know the simulator's limit");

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

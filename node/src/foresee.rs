//! The process `rialtod foresee`, which simulates one forecast for the API, or one check of the standing forecast. It
//! limits its own time and memory.

use std::io::{self, BufRead, Read, Write};
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::time::ClockId;
use rialto_foresee::{ForeseeError, Move, NewMachines, WhatIf, check_losses, foresee};
use rialto_node_api::foresee::{
    Changes, Checked, Forecast, ForecastMove, MACHINES_MAX, MEMORY_BYTES_MAX, STANDING, STANDING_CPU_MAX, TIME_MAX,
    error,
};
use rialto_operations::forecast::{Budget, Job};
use rialto_protocol::api::{ErrorBody, ErrorCode};
use rialto_protocol::view::snapshot::Snapshot;

const _: () = assert!(MACHINES_MAX == rialto_foresee::MACHINES_MAX, "the API must know the simulator's limit");

/// The entry point of `rialtod foresee`.
pub fn main() -> ExitCode {
    let is_standing = std::env::args_os().nth(2).is_some_and(|argument| argument == STANDING);
    // Otherwise `top` would call it `exe`.
    let _ = nix::sys::prctl::set_name(c"rialto-foresee");
    match limit_resources(if is_standing { STANDING_CPU_MAX } else { TIME_MAX }).and_then(|()| serve(is_standing)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rialtod foresee: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Bounds this process, and makes it give way to the peer and to the tasks.
fn limit_resources(cpu_time: Duration) -> io::Result<()> {
    let limits = [
        (Resource::RLIMIT_DATA, MEMORY_BYTES_MAX),
        (Resource::RLIMIT_CPU, cpu_time.as_secs()),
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

fn serve(is_standing: bool) -> io::Result<()> {
    let (mut input, mut line, mut snapshot) = (io::stdin().lock(), String::new(), Vec::new());
    input.read_line(&mut line)?;
    input.read_to_end(&mut snapshot)?;
    let result = if is_standing {
        serde_json::to_vec(&check(serde_json::from_str(&line)?, snapshot))?
    } else {
        serde_json::to_vec(&forecast(serde_json::from_str(&line)?, &snapshot))?
    };
    let mut output = io::stdout().lock();
    output.write_all(&result)?;
    output.flush()
}

/// Runs a check of the standing forecast. Between its simulations it rests as long as the budget requires.
fn check((job, mut budget): (Job, Budget), bytes: Vec<u8>) -> Checked {
    let (began, mut accounted) = (Instant::now(), (0, 0));
    let mut account = || {
        let cpu = ClockId::CLOCK_PROCESS_CPUTIME_ID.now().map_or(Duration::ZERO, Duration::from);
        let (passed_ms, cpu_ms) = (began.elapsed().as_millis() as u64, cpu.as_millis() as u64);
        budget.account(passed_ms - accounted.0, cpu_ms.saturating_sub(accounted.1));
        accounted = (passed_ms, cpu_ms);
        budget
    };
    let snapshot = Snapshot::from_bytes(&bytes).map_err(|cause| cause.to_string());
    drop(bytes);
    let found = snapshot.and_then(|snapshot| {
        check_losses(&snapshot, &job, || rest(account().rest_ms())).map_err(|cause| cause.to_string())
    });
    (found, account())
}

/// Sleeps, and exits as soon as the daemon is gone.
fn rest(ms: u64) {
    let output = io::stdout();
    // A pipe without a reader reports an error, whatever events are requested.
    let mut watched = [PollFd::new(output.as_fd(), PollFlags::empty())];
    if poll(&mut watched, PollTimeout::try_from(ms).unwrap_or(PollTimeout::MAX)) == Ok(1) {
        std::process::exit(1);
    }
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

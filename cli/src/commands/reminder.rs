//! Tells the user at intervals that a silent command is still waiting.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::args::{App, CliCommand, Rollout};
use crate::output::{report, silence};

/// The longest time for which a command that waits prints nothing.
pub const SILENCE_MAX: Duration = Duration::from_secs(15);
/// What a command waits for if it knows nothing more precise.
const UNKNOWN: &str = "the cluster";

/// What the command waits for, and since when. Earlier steps, such as builds, do not count towards that time.
static AWAITED: Mutex<Option<(String, Instant)>> = Mutex::new(None);

/// Names what the command waits for, if it knows.
pub fn set_awaited(what: Option<String>) {
    let what = what.unwrap_or_else(|| UNKNOWN.into());
    let mut awaited = AWAITED.lock().unwrap_or_else(PoisonError::into_inner);
    if awaited.as_ref().is_none_or(|(earlier, _)| *earlier != what) {
        *awaited = Some((what, Instant::now()));
    }
}

/// Whether silence means that a command waits. Others stream, or run a program, for as long as the user wants.
pub fn applies_to(command: &CliCommand) -> bool {
    use CliCommand::{
        Backup, Deploy, Down, Image, Job, Machine, Plan, Restart, Rm, Rollback, Scale, Start, Stop, Volume, Wait,
    };
    match command {
        Deploy(_) | Down(_) | Job(_) | Plan(_) | Restart(_) | Rm(_) | Rollback(_) | Scale(_) | Start(_) | Stop(_)
        | Wait(_) => true,
        CliCommand::App(App::Rm(_)) => true,
        CliCommand::Rollout(rollout) => !matches!(rollout, Rollout::Status(_)),
        CliCommand::Foresee(_) | CliCommand::Rebalance(_) | CliCommand::Secret(_) => true,
        // On a terminal, these draw progress bars or let another program prompt.
        Backup(_) | CliCommand::Backups(_) | CliCommand::Snapshot(_) | Image(_) | Machine(_) | Volume(_) => {
            !io::stderr().is_terminal()
        }
        _ => false,
    }
}

/// Runs a command, and reports whenever it has been silent for too long.
pub async fn during<T>(command: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = command => result,
        never = remind() => match never {},
    }
}

async fn remind() -> Infallible {
    let began = Instant::now();
    loop {
        match SILENCE_MAX.checked_sub(silence().unwrap_or_else(|| began.elapsed())) {
            Some(rest) => sleep(rest).await,
            None => {
                let awaited = AWAITED.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let (awaited, since) = awaited.unwrap_or_else(|| (UNKNOWN.into(), began));
                report(format!("still waiting for {awaited} after {} s", since.elapsed().as_secs()));
            }
        }
    }
}

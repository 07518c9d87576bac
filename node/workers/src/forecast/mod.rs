//! The command of the child process that computes forecasts. `worker` keeps the standing forecast current.

mod images;
pub(crate) mod worker;

use std::process::Stdio;

use rialto_operations::forecast::{Budget, Findings};
use tokio::process::Command;

/// The argument that makes the child run a check of the standing forecast.
pub const STANDING: &str = "--standing";

/// The findings of a check or its error, and the budget that it has left.
pub type Checked = (Result<Findings, String>, Budget);

/// The child's command, with pipes for its input and output.
pub fn command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("rialtod").arg("foresee").env_clear().kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

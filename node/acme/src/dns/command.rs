//! Runs the operator's DNS command, with limits on its time and its output.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, copy, sink};
use tokio::process::Command;
use tokio::time::timeout;
use tracing::warn;

use crate::Error;

pub const TIMEOUT: Duration = Duration::from_secs(120);
const OUTPUT_MAX: u64 = 4096;

/// The command's standard error goes only to the machine's log. It may mention the provider's account, and the users of
/// a namespace can read the error.
pub async fn run(program: &Path, arguments: [&str; 3], limit: Duration) -> Result<(), Error> {
    let failed = |cause: String| {
        Error::publication(format!("the DNS command `{} {}` {cause}", program.display(), arguments[..2].join(" ")))
    };
    let mut command = Command::new(program);
    // The daemon's own variables can hold a join token or a passphrase.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"RIALTO_")) {
        command.env_remove(name);
    }
    command
        .args(arguments)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let child = command.process_group(0).kill_on_drop(true).spawn();
    let mut child = child.map_err(|error| failed(format!("cannot start: {error}")))?;

    let (stderr, mut output) = (child.stderr.take(), Vec::new());
    let read = async {
        if let Some(mut stderr) = stderr {
            (&mut stderr).take(OUTPUT_MAX).read_to_end(&mut output).await.ok();
            copy(&mut stderr, &mut sink()).await.ok();
        }
        // Only the exit ends the wait, since a background process of the command may keep the pipe open.
        std::future::pending().await
    };
    let exit = tokio::select! {
        biased;
        never = read => never,
        exit = timeout(limit, child.wait()) => exit,
    };
    let cause = match exit {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("failed with {status}"),
        Ok(Err(error)) => format!("failed: {error}"),
        Err(_) => {
            if let Some(group) = child.id().and_then(|id| i32::try_from(id).ok()) {
                killpg(Pid::from_raw(group), Signal::SIGKILL).ok();
            }
            format!("did not finish within {} s", limit.as_secs())
        }
    };
    warn!(output = ?String::from_utf8_lossy(&output).trim(), "the DNS command {cause}");
    Err(failed(format!("{cause}; the log of the ordering machine has its output")))
}

//! Runs external programs with a timeout.

use std::ffi::OsStr;
use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::de::DeserializeOwned;

use super::{LabError, Result};

/// The timeout for a system tool such as `ip` or `nft`.
pub(super) const TOOL_TIMEOUT: Duration = Duration::from_secs(20);

/// The output and exit code of a program.
#[derive(Clone, Debug)]
pub struct Output {
    /// The command line, for messages.
    pub command: String,
    /// The exit code, or 128 + n after signal n.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
    /// The time from the start of the process until its output was read.
    pub took: Duration,
}

impl Output {
    /// Returns this output if the program succeeded, and an error otherwise.
    pub fn ok(self) -> Result<Self> {
        if self.code == 0 {
            return Ok(self);
        }
        let said = format!("{} {}", self.stdout.trim(), self.stderr.trim());
        Err(LabError::Command { command: self.command, outcome: format!("exited with code {}", self.code), said })
    }

    /// Parses the standard output as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_str(&self.stdout).map_err(|error| LabError::Unreadable {
            what: self.command.clone(),
            error: error.to_string(),
            said: self.stdout.chars().take(2000).collect(),
        })
    }
}

/// Runs `command` and captures its output. Kills it after `limit`.
pub fn run_within(command: &mut Command, limit: Duration) -> Result<Output> {
    let line = describe(command);
    let began = Instant::now();
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| LabError::Io { what: format!("`{line}`"), error })?;
    let pid = Pid::from_raw(child.id() as i32);
    let (ended, end) = mpsc::channel();
    // The thread ends with the child, which is killed at the timeout.
    std::thread::spawn(move || drop(ended.send(child.wait_with_output())));
    let Ok(output) = end.recv_timeout(limit) else {
        kill(pid, Signal::SIGKILL).ok();
        return Err(LabError::Command {
            command: line,
            outcome: format!("ran longer than {limit:?}"),
            said: String::new(),
        });
    };
    let output = output.map_err(|error| LabError::Io { what: format!("`{line}`"), error })?;
    Ok(Output {
        code: exit_code(output.status),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        took: began.elapsed(),
        command: line,
    })
}

/// Runs a system tool and fails unless it succeeds.
pub fn run<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<Output> {
    run_within(Command::new(program).args(arguments), TOOL_TIMEOUT)?.ok()
}

/// Runs a system tool with `input` on its standard input and fails unless it succeeds.
pub(crate) fn feed(program: &str, arguments: &[&str], input: &str) -> Result<()> {
    let line = format!("{program} {}", arguments.join(" "));
    let io = |error| LabError::Io { what: format!("`{line}`"), error };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(io)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that rejects its input may close the pipe early. Its error message is reported below.
        stdin.write_all(input.as_bytes()).ok();
    }
    let output = child.wait_with_output().map_err(io)?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(LabError::Command { command: line, outcome: format!("exited with code {}", exit_code(output.status)), said })
}

/// Runs lines of `ip` commands in a network namespace.
pub(crate) fn in_namespace(netns: &str, lines: &str) -> Result<()> {
    feed("ip", &["-n", netns, "-batch", "-"], lines)
}

/// The exit code as a shell reports it.
pub(crate) fn exit_code(status: std::process::ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

//! The control protocol between the daemon and a shim: JSON lines over a Unix socket.
//!
//! This is version 1. The client sends `{"verb":"hello","version":N}` with its newest version. The shim responds
//! `{"answer":"hello","version":M}` with the lower of N and its own version, and both then use M.
//!
//! A shim lives as long as its task, so a newer daemon talks to older shims. A shim responds to an unknown request with
//! `refused` and changes nothing. Both sides ignore unknown fields.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::dir::Exit;

/// The argument after the task's directory that makes `rialtod enter` kill all of a command's processes when its session
/// closes.
pub const CHECK_FLAG: &str = "--check";
/// The variables of `rialtod enter` that it passes on to the command of its session.
pub const PROXY_VARIABLES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];

/// The argument before the directory that makes `rialtod shim` run a test container.
#[doc(hidden)]
pub const TRIAL_FLAG: &str = "--trial";
/// Begins the name that a test container has in place of a claim ID.
#[doc(hidden)]
pub const TRIAL_PREFIX: &str = "trial-";

/// How long the shim and the daemon wait after a task's end before they tear down its cgroups, namespaces and
/// link. That work occupies the kernel for milliseconds, and would delay the report of the exit.
pub const TEARDOWN_DELAY: Duration = Duration::from_millis(5);

/// The longest time for which a shim keeps its task frozen.
pub const FREEZE_MAX: Duration = Duration::from_secs(5);

/// The maximum line length in either direction.
pub const LINE_BYTES_MAX: usize = 64 << 10;

/// A request to a shim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case")]
pub enum Request {
    Hello {
        version: u32,
    },
    /// Subscribes to the task's state. The shim sends `state` at once and on each change.
    Watch,
    /// Sends the stop signal, then SIGKILL after the grace period. An earlier deadline replaces a later one.
    Stop {
        grace_ms: u64,
    },
    /// Sets the lease deadline, in milliseconds of the boot-time clock. Without another renewal, the task is dead by
    /// then.
    Renew {
        until_ms: u64,
    },
    /// Sends one signal to the container's first process.
    Kill {
        signal: i32,
    },
    /// Waits for output. The shim sends `output` once the log extends past `after`.
    Output {
        after: u64,
    },
    /// Attaches to the task's streams. After `done`, the connection carries [`rialto_data::api::session`] frames.
    Attach,
    /// Requests the task's socket for the Docker API. `done` carries its descriptor as ancillary data.
    DockerSocket,
    /// Begins to freeze the task. The shim thaws it after [`FREEZE_MAX`], when the connection closes, and before it
    /// stops the task. The response is `state` if the task is not running.
    Freeze,
    /// Thaws the task. The response is `done` only if it has stayed frozen since this connection's `freeze`.
    Thaw,
    #[serde(other)]
    Unknown,
}

/// A response from a shim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub enum Response {
    Hello {
        version: u32,
    },
    State {
        state: State,
    },
    Done,
    /// The current end position of the log.
    Output {
        end: u64,
    },
    Refused {
        reason: String,
    },
    #[serde(other)]
    Unknown,
}

/// The state of the task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Starting,
    Running {
        started_at: u64,
        digest: Option<String>,
    },
    /// The container is gone.
    Ended {
        exit: Exit,
    },
}

/// Encodes a message as one line.
pub fn line(message: &impl Serialize) -> Vec<u8> {
    // These types contain only strings and numbers, so encoding cannot fail.
    let mut line = serde_json::to_vec(message).unwrap_or_default();
    line.push(b'\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_requests_and_fields_are_not_errors() {
        let ask: Request = serde_json::from_str(r#"{"verb":"exec","command":["sh"]}"#).unwrap();
        assert_eq!(ask, Request::Unknown);
        let ask: Request = serde_json::from_str(r#"{"verb":"stop","grace_ms":5,"why":"drain"}"#).unwrap();
        assert_eq!(ask, Request::Stop { grace_ms: 5 });
        let answer: Response = serde_json::from_str(r#"{"answer":"resized","cpu":1}"#).unwrap();
        assert_eq!(answer, Response::Unknown);
    }

    #[test]
    fn messages_round_trip() {
        let state = State::Ended { exit: Exit { exit_code: Some(3), oom_killed: true, ..Exit::failed("") } };
        let text = line(&Response::State { state: state.clone() });
        assert_eq!(text.last(), Some(&b'\n'));
        assert_eq!(serde_json::from_slice::<Response>(&text).unwrap(), Response::State { state });
    }
}

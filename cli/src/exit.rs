//! Exit codes and error reporting.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use rialto_client::ssh::SCHEME;
use rialto_client::{Error, Tried};
use rialto_protocol::api::{ErrorBody, ErrorCode, FAILED_DEPENDENCY};
use rialto_recovery::secrets::PLACE_FORCE;
use serde_json::Value;

use crate::output::report;
use crate::peer;

/// The exit codes of `rialto`. Scripts depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// 0: success.
    Done,
    /// 1: a failure without a more specific code.
    Failed,
    /// 2: invalid command line.
    Usage,
    /// 3: the app, task, machine or image does not exist.
    NotFound,
    /// 4: the request was rejected or is invalid.
    Refused,
    /// 5: no peer is reachable.
    NoPeer,
    /// 6: timed out.
    TimedOut,
    /// 7: no known machine could ever run the task.
    Unplaceable,
    /// The code of the program that was run: 128 + n after signal n, 126 if it could not be started, 127 if it was not
    /// found.
    Task(u8),
    /// 124: `lock` or `elect` did not acquire the lock in time.
    NotHeld,
    /// 125: Rialto failed in a command that runs a program.
    Own,
}

impl Exit {
    /// Returns the numeric code.
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NotFound => 3,
            Exit::Refused => 4,
            Exit::NoPeer => 5,
            Exit::TimedOut => 6,
            Exit::Unplaceable => 7,
            Exit::Task(code) => code,
            Exit::NotHeld => 124,
            Exit::Own => 125,
        }
    }

    /// Returns whether a command that runs a program exits with this code instead of 125.
    pub fn is_tasks(self) -> bool {
        matches!(self, Exit::Task(_) | Exit::NotHeld)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit.code())
    }
}

/// An error to report to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub exit: Exit,
    /// Empty if the error was already reported.
    pub message: String,
    pub hint: Option<String>,
    /// The machine-readable form, printed on stdout with `-o json`.
    pub data: Option<Value>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), hint: None, data: None }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a failure that was already reported.
    pub fn silent(exit: Exit) -> Self {
        Self::new(exit, "")
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    pub fn with(mut self, data: Value) -> Self {
        self.data = Some(data);
        self
    }

    /// Prints the failure on stderr, ignoring write errors.
    pub fn print(&self) {
        if self.message.is_empty() {
            return;
        }
        report(format!("rialto: {}", self.message));
        if let Some(hint) = &self.hint {
            report(format!("  hint: {hint}"));
        }
    }
}

/// Converts an error. If the peer is too old to have the route, the failure has `message` and `hint`.
pub fn needing_upgrade(error: Error, message: &str, hint: &str) -> Failure {
    if is_unknown_route(&error) { Failure::new(Exit::Refused, message).hint(hint) } else { error.into() }
}

/// Whether the peer lacks the route. A missing object has the same code, but another place.
pub fn is_unknown_route(error: &Error) -> bool {
    error.is_unknown_route()
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match &error {
            Error::NoPeer(_) => Exit::NoPeer,
            Error::Silent { .. } => Exit::TimedOut,
            Error::BrokeOff { .. } | Error::Unreadable { .. } | Error::Source(_) => Exit::Failed,
            Error::Refused(body) if is_failed_dependency(body) => Exit::Failed,
            Error::Refused(body) => of_code(body.code),
        };
        match error {
            Error::NoPeer(tried) => {
                let hint = crate::service::waiting_reason(&tried).unwrap_or_else(|| no_peer_hint(&tried).into());
                Failure::new(exit, Error::NoPeer(tried).to_string()).hint(hint)
            }
            Error::Refused(body) => {
                let message = match &body.place {
                    _ if is_failed_dependency(&body) => body.message,
                    Some(place) if place == PLACE_FORCE => body.message,
                    Some(place) if !body.message.contains(place.as_str()) => format!("{place}: {}", body.message),
                    _ => body.message,
                };
                Failure { exit, message, hint: body.hint, data: None }
            }
            other => Failure::new(exit, other.to_string()),
        }
    }
}

fn no_peer_hint(tried: &[Tried]) -> &'static str {
    let has_scheme = |scheme: &str| tried.iter().any(|tried| tried.endpoint.starts_with(scheme));
    let is_default = tried.iter().map(|tried| PathBuf::from(&tried.endpoint)).eq(peer::local());

    if has_scheme(SCHEME) {
        "check that `ssh` logs in to a machine of the cluster, and that `rialto status` works there; if the machines \
         or the cluster have changed, use `rialto context create --replace`"
    } else if tried.iter().any(|tried| tried.forbidden) {
        "no permission to open the peer's socket; run as root, or join the socket's group, usually with \
         `usermod -aG rialto USER`, and log in again"
    } else if has_scheme("https://") {
        "check that the peers run with --api-tls; if their addresses or root have changed, get a new connect string, \
         or pass the root with --api-ca"
    } else if is_default && !peer::is_cluster_machine() {
        "no cluster is selected; create one with `rialto machine add root@HOST`, connect to one with \
         `rialto context create NAME ssh://root@HOST`, or choose one from `rialto context ls`"
    } else {
        "start a local peer with `rialtod`, or select another with --api URL (RIALTO_API) or --socket PATH"
    }
}

/// Whether a wait has ended because a service depends on a job that has failed.
pub fn is_failed_dependency(body: &ErrorBody) -> bool {
    body.code == ErrorCode::Unplaceable && body.place.as_deref() == Some(FAILED_DEPENDENCY)
}

/// Maps an API error code to an exit code.
pub fn of_code(code: ErrorCode) -> Exit {
    match code {
        ErrorCode::NotFound => Exit::NotFound,
        ErrorCode::Invalid | ErrorCode::Unauthorized | ErrorCode::Denied => Exit::Refused,
        ErrorCode::Conflict | ErrorCode::NotSupported => Exit::Refused,
        ErrorCode::TimedOut => Exit::TimedOut,
        ErrorCode::Unplaceable => Exit::Unplaceable,
        ErrorCode::Unreachable | ErrorCode::Busy | ErrorCode::Internal => Exit::Failed,
    }
}

/// Converts an output error. A closed pipe is not a failure.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::silent(Exit::Done),
            _ => Failure::new(Exit::Failed, error.to_string()),
        }
    }
}

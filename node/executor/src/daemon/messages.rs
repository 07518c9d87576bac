//! The commands that an executor accepts and the events that it reports.

use std::sync::Arc;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::TaskSpec;
use rialto_data::model::task::TaskReport;

/// The failure reason for a task that this machine never started.
pub(super) const NO_CONTAINER: &str = "this machine has no container for the task";

/// A command for an executor.
#[derive(Clone, Debug)]
pub enum Command {
    /// Starts a task, unless it was already started.
    Start { claim: ClaimId, spec: Arc<TaskSpec> },
    /// Sends the stop signal, then SIGKILL after the grace period. If sent twice, the earlier deadline applies.
    Stop { claim: ClaimId, grace_ms: u64 },
    /// Kills the task if it is running, and deletes its directory and log.
    Forget { claim: ClaimId },
}

/// An event that an executor reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecutorEvent {
    /// The state of a task changed.
    Task { claim: ClaimId, report: TaskReport },
    /// All tasks left by earlier runs of the daemon have been reported. Sent once, after startup.
    Found,
}

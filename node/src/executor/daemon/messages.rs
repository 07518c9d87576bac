//! The commands that an executor accepts and the events that it reports.

use std::sync::Arc;

use rialto_protocol::event::TaskReport;
use rialto_protocol::ids::ClaimId;
use rialto_protocol::model::TaskSpec;

/// Why a task that was never here has ended.
pub(super) const NOTHING_HERE: &str = "this machine has no container of it";

/// Something to do.
#[derive(Clone, Debug)]
pub enum Order {
    /// Start a task, unless it was started already.
    Start { claim: ClaimId, spec: Arc<TaskSpec> },
    /// Its stop signal now, SIGKILL after the grace. The shorter of two graces holds.
    Stop { claim: ClaimId, grace_ms: u64 },
    /// It is of no interest any more: end it if it runs, and drop its log.
    Forget { claim: ClaimId },
}

/// Something that an executor tells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// What became of a task.
    Task { claim: ClaimId, report: TaskReport },
    /// All that earlier lives of this peer left has been told of. Once, after the start.
    Found,
}

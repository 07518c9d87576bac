//! The messages with which the holders of a confined run exchange its records. They need protocol 4.
//!
//! The records are not signed. Their sender is a member, and they can describe nothing but one single run.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::ids::{AppId, PeerId};
use crate::ledger::record::Record;

/// Everything that one peer knows about a confined run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunState {
    pub app: AppId,
    /// The incarnation of the run's namespace.
    pub incarnation: u32,
    pub holders: Vec<PeerId>,
    /// The run's changes, claims and events. A sequence number orders only the versions of one record.
    pub records: Vec<Arc<Record>>,
    /// The run has ended, and the sender has dropped its records.
    pub is_gone: bool,
}

/// A message about confined runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunMessage {
    /// Asks the receiver to store a run. Without a `round`, it need not respond. `is_old` means that a steward may have
    /// acted on the run.
    HoldRun {
        run: Arc<RunState>,
        round: Option<u64>,
        is_old: bool,
    },
    /// Confirms that the run is durable. `more` is the sender's state, if it has anything that the request lacked.
    RunHeld {
        app: AppId,
        round: u64,
        more: Option<Arc<RunState>>,
    },
    /// Asks for the runs with a name, or else for the latest runs. Without a namespace, it covers all of them.
    FindRuns {
        token: u64,
        namespace: Option<String>,
        name: Option<String>,
    },
    RunsFound {
        token: u64,
        runs: Vec<RunState>,
    },
}

impl RunMessage {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::HoldRun { .. } => "hold_run",
            Self::RunHeld { .. } => "run_held",
            Self::FindRuns { .. } => "find_runs",
            Self::RunsFound { .. } => "runs_found",
        }
    }
}

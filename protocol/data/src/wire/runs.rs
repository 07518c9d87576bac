//! The messages that carry confined runs and confined claims. They need protocol 4.
//!
//! Their contents are not signed. The sender is a member, and it can describe nothing but single runs and claims.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::ids::{AppId, BidId, PeerId};
use crate::ledger::record::Record;
use crate::model::Claim;

/// A claim with its machine.
pub type OwnedClaim = (PeerId, Arc<Claim>);

/// Everything that one peer knows about a confined run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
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

/// A message about confined runs or claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunMessage {
    /// Asks the receiver to store a run. Without a `round`, it need not respond. `is_old` means that a steward may have
    /// acted on the run.
    HoldRun { run: Arc<RunState>, round: Option<u64>, is_old: bool },
    /// Confirms that the run is durable. `more` is the sender's state, if it has anything that the request lacked.
    RunHeld { app: AppId, round: u64, more: Option<Arc<RunState>> },
    /// Asks for the runs with a name, or else for the latest runs. Without a namespace, it covers all of them.
    FindRuns { token: u64, namespace: Option<String>, name: Option<String> },
    RunsFound {
        token: u64,
        runs: Vec<RunState>,
        /// Confined claims of jobs and frameworks.
        claims: Vec<OwnedClaim>,
    },
    /// Precedes an award whose claims may stay out of the ledger.
    ConfineClaims { bid: BidId },
    /// The sender's own confined claims, which the receiver holds until their tasks' results are in the ledger.
    HoldClaims { claims: Vec<Arc<Claim>> },
    /// Confined claims for a peer that follows their app, or that may become its steward.
    CopyClaims { claims: Vec<OwnedClaim> },
    /// Asks a machine to write these claims of its own to the ledger.
    PublishClaims { claims: Vec<Arc<Claim>> },
    /// Asks for at most `limit` confined claims of an app. `part` selects a service, a task or a framework's task ID.
    /// The response is [`RunMessage::RunsFound`]. The app's steward also sends the claims that change afterwards.
    FindClaims { token: u64, app: AppId, part: Option<String>, limit: u32 },
}

impl RunMessage {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::HoldRun { .. } => "hold_run",
            Self::RunHeld { .. } => "run_held",
            Self::FindRuns { .. } => "find_runs",
            Self::RunsFound { .. } => "runs_found",
            Self::ConfineClaims { .. } => "confine_claims",
            Self::HoldClaims { .. } => "hold_claims",
            Self::CopyClaims { .. } => "copy_claims",
            Self::PublishClaims { .. } => "publish_claims",
            Self::FindClaims { .. } => "find_claims",
        }
    }
}

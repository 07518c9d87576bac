//! The messages with which stewards learn of the load on services: the requests that the machines' proxies serve, and the
//! peak use of tasks. They need protocol 4. Those about a stopping task need protocol 6.

use rialto_sizing::Summary;
use serde::{Deserialize, Serialize};

use crate::base::ids::{AppId, ClaimId};
use crate::model::traffic::Traffic;

/// A message about the load on services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrafficMessage {
    /// To a steward: what the sender's proxy has seen. A machine with nothing to report sends nothing.
    Traffic(Vec<Traffic>),
    /// From a steward that is about to put a service to sleep. Silence could also be a lost report, so it asks.
    IdleQuery { app: AppId, service: String, round: u64 },
    /// The response: the sender's proxy has had no request for the service for at least this long.
    Idle { app: AppId, service: String, round: u64, idle_ms: u64 },
    /// To a steward: by app and service, the peaks of the sender's tasks that the ledger lacks.
    Peaks(Vec<(AppId, String, Summary)>),
    /// From the machine of a stopping task: it asks for [`TrafficMessage::Withdrawn`].
    Withdraw { claim: ClaimId },
    /// The response: the sender leads no new connections to that task.
    Withdrawn { claim: ClaimId },
}

impl TrafficMessage {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Traffic(_) => "traffic",
            Self::IdleQuery { .. } => "idle_query",
            Self::Idle { .. } => "idle",
            Self::Peaks(_) => "peaks",
            Self::Withdraw { .. } => "withdraw",
            Self::Withdrawn { .. } => "withdrawn",
        }
    }
}

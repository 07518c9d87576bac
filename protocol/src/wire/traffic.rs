//! The messages with which stewards learn of the requests that the machines' proxies serve. They need protocol 4.

use serde::{Deserialize, Serialize};

use crate::base::ids::AppId;
use crate::model::traffic::Traffic;

/// A message about the traffic of services.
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
}

impl TrafficMessage {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Traffic(_) => "traffic",
            Self::IdleQuery { .. } => "idle_query",
            Self::Idle { .. } => "idle",
        }
    }
}

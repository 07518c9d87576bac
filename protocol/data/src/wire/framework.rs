//! The messages about frameworks. Older peers never get one, because a framework needs every member to support them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::StopReason;
use crate::base::ids::{AppId, ClaimId};
use crate::framework::{Call, Outcome};
use crate::model::access::Scope;

/// A message about one framework.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct FrameworkMessage {
    #[doc(hidden)]
    pub app: AppId,
    #[doc(hidden)]
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum Body {
    /// To the leader. The sender repeats it with the same `id` until it gets the result.
    Call { id: u64, by: Scope, call: Arc<Call> },
    /// From the leader. `position` is the stream and the segment that include the call.
    Result { id: u64, outcome: Outcome, position: Option<(u32, u64)> },
    /// To the leader: the framework is in contact with the sender.
    Touch,
    /// From a leader that is about to close a silent framework.
    Poll { id: u64 },
    /// The response to a poll, with the time since the sender's last contact with the framework, in ms.
    Polled { id: u64, silent_ms: Option<u64> },
    /// From the leader: stop these claims, each with an optional grace period in ms.
    Stop(Vec<(ClaimId, StopReason, Option<u64>)>),
    /// From the leader: start these members of a complete gang, each with its rank. The steward of an app sends it too, to
    /// peers of protocol 4.
    Go { members: Vec<(ClaimId, u32)>, addresses: Vec<String> },
}

/// The part of an award that is specific to one task of a framework.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Launch {
    #[doc(hidden)]
    pub submission: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[doc(hidden)]
    pub command: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub environment: BTreeMap<String, String>,
}

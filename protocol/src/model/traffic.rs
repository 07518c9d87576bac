//! The requests that a machine's proxy has seen, and the rollout options that depend on requests.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::codec::is_default;

/// `x-rialto.error_limit`: a rollout fails if the new revision's tasks answer too many requests with a 5xx status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ErrorLimit {
    /// The highest share of such responses, in parts per million.
    pub rate_ppm: u32,
    /// The number of requests from which the share counts.
    pub min_requests: u32,
    /// Whether the failed rollout waits for a user. Otherwise it is rolled back.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pause: bool,
}

impl ErrorLimit {
    /// A limit that rolls back, from 20 requests on.
    pub fn new(rate_ppm: u32) -> Self {
        Self { rate_ppm, min_requests: 20, pause: false }
    }
}

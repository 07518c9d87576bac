//! The response of `GET /v1/advice`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::Resources;

/// The reserved and the used CPU and memory of services, with recommended reservations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Advice {
    pub services: Vec<ServiceAdvice>,
    /// What the ordinary tasks of these services reserve together.
    pub reserved: Resources,
    /// What they would reserve with the recommendations.
    pub recommended: Resources,
    /// An estimate of how many fewer machines the cluster would then need. It is negative if it would need more.
    pub machines_freed: i64,
}

/// The advice for one service. Its amounts are those of one task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ServiceAdvice {
    pub app: String,
    pub service: String,
    /// The number of placed tasks that have not ended.
    pub tasks: u32,
    /// It is empty for a sidecar, because the amount of its owner includes it.
    pub reserved: Resources,
    /// The week's peak for memory, and the use at busy times for CPU. Each is absent until it has been measured.
    pub used: Resources,
    /// It stays within the service's limits, or its bounds if it is sized automatically.
    /// It lacks CPU if the service autoscales by CPU.
    pub recommended: Resources,
    /// How long the service has been measured, in ms. It stops growing after a week.
    pub observed_ms: u64,
    /// Whether the service has been measured for less than a day. The recommendation then has wider margins.
    pub provisional: bool,
    /// Whether the service has `resources: auto`, and so follows the recommendation without a deploy.
    pub automatic: bool,
    /// What else a reader should know about the amounts.
    pub remarks: Vec<String>,
}

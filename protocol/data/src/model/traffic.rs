//! The requests that a machine's proxy has seen, and the rollout options that depend on requests.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AppSpec, ServiceSpec};
use crate::base::codec::is_default;
use crate::base::ids::AppId;

/// The interval at which a driver samples its machine's proxy, in ms.
pub const SAMPLE_MS: u64 = 1_000;
/// A sample is current for this long, in ms.
#[doc(hidden)]
pub const SAMPLE_FRESH_MS: u64 = 2_500;
/// A share of 100%, in parts per million.
#[doc(hidden)]
pub const WHOLE_PPM: u32 = 1_000_000;

/// What one proxy has seen of one service since the previous sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Traffic {
    pub app: AppId,
    pub service: String,
    /// Whether any request was open, including held ones, streams and WebSockets.
    pub is_used: bool,
    /// The average number of open requests, in thousandths.
    pub concurrency_milli: u64,
    /// For each revision that has answered: the revision, the number of its responses, and those with a 5xx status.
    pub responses: Vec<(u64, u64, u64)>,
}

impl Traffic {
    /// The sample of a service that is in use.
    pub fn of(app: AppId, service: String) -> Self {
        Self { app, service, is_used: true, ..Self::default() }
    }
}

/// `x-rialto.error_limit`: a rollout fails if the new revision's tasks answer too many requests with a 5xx status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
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

impl ServiceSpec {
    /// Whether a route leads to the service's tasks.
    #[doc(hidden)]
    pub fn gets_requests(&self) -> bool {
        self.options().routes.iter().any(|route| route.redirect.is_none())
    }

    /// Whether the service's steward needs samples of its traffic.
    #[doc(hidden)]
    pub fn needs_traffic(&self) -> bool {
        let scales = self.autoscale.is_some_and(|policy| policy.min == 0 || policy.requests.is_some());
        self.replicas > 0 && (scales || self.options().error_limit.is_some())
    }

    /// Validates the options that depend on requests. `is_routed` also covers the routes of sidecars.
    fn traffic_fault(&self, is_routed: bool) -> Option<(&'static str, &'static str)> {
        let (share, limit) = (self.options().canary_share, self.options().error_limit);
        let targets_requests = self.autoscale.is_some_and(|policy| policy.requests.is_some());
        let faults = [
            (share.is_some_and(|share| !(1..=99).contains(&share)), "canary_share", "the share must be from 1% to 99%"),
            (
                share.is_some() && self.rollout.canary == 0,
                "canary_share",
                "canary_share needs canaries; set x-rialto.canary",
            ),
            (
                share.is_some() && !self.gets_requests(),
                "canary_share",
                "canary_share needs a route; add x-rialto.routes",
            ),
            (limit.is_some_and(|limit| limit.rate_ppm >= WHOLE_PPM), "error_limit", "the rate must be below 100%"),
            (limit.is_some_and(|limit| limit.min_requests == 0), "error_limit", "min_requests must be at least 1"),
            (limit.is_some() && !self.gets_requests(), "error_limit", "error_limit needs a route; add x-rialto.routes"),
            (targets_requests && !is_routed, "autoscale", "a target for requests needs a route; add x-rialto.routes"),
        ];
        faults.into_iter().find(|(applies, ..)| *applies).map(|(_, key, message)| (key, message))
    }
}

impl AppSpec {
    /// Validates the options that depend on requests. Returns a service, its key in `x-rialto` and an error message.
    #[doc(hidden)]
    pub fn traffic_fault(&self) -> Option<(&str, &'static str, String)> {
        let routed = self.routed_leaders();
        let own = self.services.iter().find_map(|(name, service)| {
            let (key, message) = service.traffic_fault(routed.contains(name.as_str()))?;
            Some((name.as_str(), key, message.to_string()))
        });
        own.or_else(|| self.sleep_fault(&routed).map(|(name, message)| (name, "autoscale", message)))
    }
}

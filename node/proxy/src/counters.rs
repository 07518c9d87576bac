//! The traffic that the proxy reports to the daemon.
//!
//! Totals start at zero with the process, and last while their route or service is in the table. The rules for versions
//! are those of [`table`](crate::table).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The upper bounds of the buckets of [`RouteCounters::latency`], in milliseconds. A last bucket has no bound.
pub const LATENCY_BOUNDS_MS: [u64; 12] = [1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 10_000];

/// The counters of one proxy process at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Counters {
    /// The age of the process on a monotonic clock.
    pub uptime_ms: u64,
    /// By [`Route::id`](crate::table::Route::id).
    pub routes: BTreeMap<String, RouteCounters>,
    /// By [`Route::service`](crate::table::Route::service).
    pub services: BTreeMap<String, ServiceCounters>,
    /// The total of requests that matched no route.
    pub unrouted: u64,
    /// The open connections of clients.
    pub connections: u64,
}

/// The totals of a route, including the responses that the proxy itself gave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RouteCounters {
    /// Responses by status class, from 1xx to 5xx. A request that its client abandoned counts as 4xx.
    pub responses: [u64; 5],
    /// Responses by the time until their head, for each bucket of [`LATENCY_BOUNDS_MS`]. A response is in one bucket.
    pub latency: [u64; LATENCY_BOUNDS_MS.len() + 1],
    /// The sum of those times.
    pub latency_micros: u64,
}

/// The requests for a service's tasks. Those that a route redirects or refuses do not count, so they keep no service awake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceCounters {
    /// The total of requests that have started.
    pub requests: u64,
    /// The requests in progress, including held ones, streams and WebSockets.
    pub open: u64,
    /// The requests that wait for a task.
    pub held: u64,
    /// The integral of `open` over time. Its growth, divided by that of [`Counters::uptime_ms`], is the average number of
    /// concurrent requests.
    pub busy_ms: u64,
    /// The time since the last request ended. It is zero while one is open, and absent before the first.
    pub idle_ms: Option<u64>,
    /// By [`Backend::revision`](crate::table::Backend::revision): the revisions in the table, and the latest earlier ones.
    pub revisions: BTreeMap<String, RevisionCounters>,
}

/// The totals of one revision's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RevisionCounters {
    /// The requests that a task has answered or failed.
    pub requests: u64,
    /// Those with a 5xx status, including the proxy's 502 and 504 for a task that gave no response.
    pub errors: u64,
}

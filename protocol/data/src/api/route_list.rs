//! The response of `GET /v1/routes`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The routes of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RouteList {
    /// Sorted by host name and path.
    pub routes: Vec<RouteRow>,
    /// One sentence for each machine that did not answer. Its requests are missing from `traffic`.
    pub remarks: Vec<String>,
}

/// A host name and path that lead to a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct RouteRow {
    /// The route's address at the responding machine's port. It is empty for `auto` without a cluster domain.
    pub url: String,
    /// A host name, or a wildcard such as `*.example.com`.
    pub host: String,
    /// The path prefix.
    pub path: String,
    pub app: String,
    pub service: String,
    /// `ready`, `redirect`, `starting`, `unhealthy`, `sleeping`, `stopped` or `refused`.
    pub state: String,
    /// Why a route is `refused`, or the target of a `redirect`.
    pub reason: Option<String>,
    /// The number of tasks that receive requests.
    pub ready_tasks: u32,
    /// Absent for a refused route.
    pub certificate: Option<RouteCertificate>,
    pub traffic: RouteTraffic,
}

/// The certificate that a route's clients receive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct RouteCertificate {
    /// `acme`, `cluster` (the cluster's authority) or `secret`.
    pub source: String,
    /// RFC 3339. Absent until there is a certificate, and for `cluster`, whose certificates each machine renews daily.
    pub expires_at: Option<String>,
    /// Why the certificate is missing or cannot be renewed.
    pub problem: Option<String>,
}

/// A route's requests in about the last minute, summed over the machines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RouteTraffic {
    pub requests: u64,
    /// The responses with a status of 500 or more.
    pub errors: u64,
    pub requests_per_second: f64,
    /// The median time until a response began, estimated from a histogram. Absent without requests.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of that time.
    pub p99_ms: Option<f64>,
}

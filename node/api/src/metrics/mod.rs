//! Metrics and service discovery for Prometheus.
//!
//! A scrape computes nearly all values when it is requested, so an idle peer does no work for them. The rest are
//! recorded as events happen, by the brain, by `requests` and by `rialto_node_base::instruments`.
//!
//! | Module | Contents |
//! |---|---|
//! | `catalog`, `reference` | The definition of each metric, and the page that lists them |
//! | `sample`, `scrape` | Samples and their encoding |
//! | `peer`, `paths`, `forecast`, `namespaces`, `tasks`, `routes`, `sources`, `logs`, `volume_backups`, `forwarding`, `notify`, `requests`, `workers` | The collectors |
//! | `discovery` | The lists of targets |
//!
//! # Invariants
//!
//! - Each metric is defined in `catalog`, and no label takes its value from a request.

pub mod catalog;
pub mod discovery;
mod findings;
mod forecast;
mod forwarding;
mod logs;
mod namespaces;
mod notify;
mod paths;
mod peer;
mod reference;
mod requests;
mod routes;
mod sample;
mod scrape;
mod sources;
mod tasks;
mod volume_backups;
mod workers;

use axum::http::HeaderMap;
use axum::response::Response;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options};
pub use reference::metrics_reference;
pub(super) use requests::{Requests, measure};
pub use sample::{Metric, MetricKind, MetricSource};
use scrape::Scrape;
pub(super) use tasks::LastMeasurement;

/// `GET /metrics`: all of this peer's metrics.
pub(super) async fn all(api: Shared, headers: HeaderMap) -> Result<Response, Problem> {
    let mut scrape = peer::collect(&api).await?;
    paths::collect(&mut scrape, &api).await?;
    forecast::collect(&mut scrape, &api).await?;
    logs::collect(&mut scrape, &api).await;
    workers::collect(&mut scrape);
    namespaces::collect(&mut scrape, &api, None).await?;
    Ok(scrape.respond(&headers))
}

/// `GET /v1/prometheus/metrics`: this peer's metrics of the request's namespace.
pub(super) async fn of_namespace(api: Shared, headers: HeaderMap, _: Options<NoOptions>) -> Result<Response, Problem> {
    let mut scrape = Scrape::default();
    namespaces::collect(&mut scrape, &api, Some(api.namespace().into())).await?;
    Ok(scrape.respond(&headers))
}

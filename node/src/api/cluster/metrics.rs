//! `GET /metrics`: this peer's metrics for Prometheus.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use rialto_protocol::Brain;
use rialto_protocol::api::UsageRow;
use rialto_protocol::base::time::Now;
use rialto_protocol::model::Resources;

use crate::api::Shared;
use crate::api::http::error::Problem;

/// The response's content type: OpenMetrics text.
const FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Provides the mesh and process metrics to the API.
pub trait MetricSource: Send + Sync + 'static {
    fn figures(&self) -> Vec<Metric>;
}

/// One sample with its labels. Samples with the same name must be adjacent and have the same help text and kind.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The metric name without the `_total` suffix. It starts with `rialto_`, except for standard process metrics.
    pub name: &'static str,
    pub help: &'static str,
    pub shape: MetricKind,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that only increases while the process runs.
    Counter,
    Gauge,
}

impl Metric {
    pub fn counter(name: &'static str, help: &'static str, value: u64) -> Self {
        Self { name, help, shape: MetricKind::Counter, labels: Vec::new(), value: value as f64 }
    }

    pub fn gauge(name: &'static str, help: &'static str, value: u64) -> Self {
        Self { shape: MetricKind::Gauge, ..Self::counter(name, help, value) }
    }

    pub fn of(mut self, label: &'static str, value: impl Into<String>) -> Self {
        self.labels.push((label, value.into()));
        self
    }
}

pub async fn metrics(api: Shared) -> Result<Response, Problem> {
    let mut figures = api.handle.read(brain_metrics).await.ok_or_else(Problem::going_down)?;
    let usage = api.handle.read(|brain, now| brain.view(now).usage(|_| true));
    figures.extend(namespace_metrics(&usage.await.ok_or_else(Problem::going_down)?.namespaces));
    let refused = api.refused.lock().expect("the lock is not poisoned").clone();
    let name = "rialto_refused";
    let help = "Input that was rejected or ignored, by kind";
    figures.extend(refused.into_iter().map(|(kind, count)| Metric::counter(name, help, count).of("kind", kind)));
    figures.extend(api.metered.figures());
    let mut response = Response::new(Body::from(text(figures)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(FORMAT));
    Ok(response)
}

/// Collects the metrics that come from the brain.
fn brain_metrics(brain: &Brain, now: Now) -> Vec<Metric> {
    let status = brain.view(now).status();
    let (records, bytes) = brain.held();
    let (eager, lazy) = brain.eager_and_lazy();
    let links = |kind: &str, count: usize| {
        Metric::gauge("rialto_links", "Persistent gossip links, by kind (eager or lazy)", count as u64).of("kind", kind)
    };
    let tasks = |state: &str, count: u32| {
        Metric::gauge("rialto_tasks", "Tasks in the cluster, by state", count.into()).of("state", state)
    };
    vec![
        Metric::gauge("rialto_machines_alive", "Machines in the cluster that are alive", status.machines_alive.into()),
        Metric::gauge("rialto_machines_known", "Machines known in the cluster", status.machines_known.into()),
        tasks("running", status.tasks_running),
        tasks("pending", status.tasks_pending),
        Metric::gauge(
            "rialto_held_back",
            "Task replacements held back by the mass-failure guard",
            status.holding_back.into(),
        ),
        Metric::gauge("rialto_ledger_records", "Records and tombstones in the ledger", records),
        Metric::gauge("rialto_ledger_bytes", "Approximate size of the ledger in bytes", bytes),
        links("eager", eager),
        links("lazy", lazy),
    ]
}

/// The gauges of each namespace. They come from the ledger, so every peer reports the whole cluster.
fn namespace_metrics(rows: &[UsageRow]) -> Vec<Metric> {
    let mut metrics = Vec::new();
    let mut amounts = |name, help, of: fn(&UsageRow) -> &Resources| {
        for row in rows {
            let gauges = of(row).0.iter().map(|(key, amount)| Metric::gauge(name, help, *amount).of("resource", key));
            metrics.extend(gauges.map(|gauge| gauge.of("namespace", &row.namespace)));
        }
    };
    amounts("rialto_namespace_allocated", "Resources that a namespace's tasks have reserved", |row| &row.allocated);
    amounts("rialto_namespace_guaranteed", "Resources that a namespace is guaranteed", |row| &row.guaranteed);
    amounts("rialto_namespace_limit", "The limit of a namespace", |row| &row.limit);
    let mut each = |name, help, of: fn(&UsageRow) -> f64| {
        let gauge = |row: &UsageRow| Metric { value: of(row), ..Metric::gauge(name, help, 0) };
        metrics.extend(rows.iter().map(|row| gauge(row).of("namespace", &row.namespace)));
    };
    each("rialto_namespace_share", "The dominant share of a namespace, from 0 to 1", |row| row.share);
    each("rialto_namespace_weight", "The weight of a namespace", |row| row.weight.into());
    each("rialto_namespace_pending_tasks", "Tasks that wait for capacity or quota", |row| row.pending_tasks as f64);
    metrics
}

/// Encodes metrics in the OpenMetrics text format.
fn text(figures: Vec<Metric>) -> String {
    type Labels = Vec<(&'static str, String)>;
    let mut registry = Registry::default();
    for group in figures.chunk_by(|one, next| one.name == next.name) {
        let Some(first) = group.first() else { continue };
        match first.shape {
            MetricKind::Counter => {
                let family = Family::<Labels, Counter<f64, AtomicU64>>::default();
                for one in group {
                    family.get_or_create(&one.labels).inc_by(one.value);
                }
                registry.register(first.name, first.help, family);
            }
            MetricKind::Gauge => {
                let family = Family::<Labels, Gauge<f64, AtomicU64>>::default();
                for one in group {
                    family.get_or_create(&one.labels).set(one.value);
                }
                registry.register(first.name, first.help, family);
            }
        }
    }
    let mut text = String::new();
    // Writing to a string cannot fail.
    let written = encode(&mut text, &registry);
    debug_assert!(written.is_ok());
    text
}

impl<T: MetricSource + ?Sized> MetricSource for Arc<T> {
    fn figures(&self) -> Vec<Metric> {
        self.as_ref().figures()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_encoded_as_openmetrics() {
        let bytes = |kind: &str, count| Metric::counter("rialto_bytes", "Bytes", count).of("kind", kind);
        let figures = vec![bytes("a", 7), bytes("b\"", 8), Metric::gauge("rialto_machines", "Machines", 3)];
        let expected = "# HELP rialto_bytes Bytes.\n# TYPE rialto_bytes counter\n\
                        rialto_bytes_total{kind=\"a\"} 7.0\nrialto_bytes_total{kind=\"b\\\"\"} 8.0\n\
                        # HELP rialto_machines Machines.\n# TYPE rialto_machines gauge\nrialto_machines{} 3.0\n# EOF\n";
        let mut lines: Vec<String> = text(figures).lines().map(str::to_owned).collect();
        let mut wanted: Vec<String> = expected.lines().map(str::to_owned).collect();
        // Samples of one metric may come in any order.
        lines.sort();
        wanted.sort();
        assert_eq!(lines, wanted);
    }
}

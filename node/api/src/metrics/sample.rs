//! Samples of counters and gauges, and the interface through which the peer supplies its own.

use std::sync::Arc;

/// Provides the mesh and process metrics to the API.
pub trait MetricSource: Send + Sync + 'static {
    fn figures(&self) -> Vec<Metric>;
}

/// One sample with its labels. Samples with the same name must have the same help text and kind.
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

impl<T: MetricSource + ?Sized> MetricSource for Arc<T> {
    fn figures(&self) -> Vec<Metric> {
        self.as_ref().figures()
    }
}

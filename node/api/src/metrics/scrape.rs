//! Holds the samples of one scrape, and encodes them as OpenMetrics or in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt;

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use rialto_protocol::base::histogram::Histogram;

use super::catalog::Definition;
use super::sample::{Metric, MetricKind};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

type Labels = Vec<(&'static str, String)>;

/// The metrics of one response, by name.
#[derive(Debug, Default)]
pub struct Scrape(BTreeMap<&'static str, Family>);

#[derive(Debug)]
struct Family {
    help: &'static str,
    kind: MetricType,
    /// A second sample with the same labels replaces the first, because a duplicate would make the response invalid.
    series: BTreeMap<Labels, Value>,
}

#[derive(Debug)]
enum Value {
    Counter(f64),
    Gauge(f64),
    /// The sum in seconds, and each bucket's upper bound and own count.
    Histogram(f64, Vec<(f64, u64)>),
}

impl Scrape {
    /// Adds a sample of a counter or a gauge.
    pub fn add(&mut self, metric: &Definition, labels: &[&str], value: f64) {
        self.add_sample(metric.sample(labels, value));
    }

    /// Adds a gauge that is 1 or 0.
    pub fn add_flag(&mut self, metric: &Definition, labels: &[&str], is_set: bool) {
        self.add(metric, labels, u8::from(is_set).into());
    }

    pub fn add_sample(&mut self, Metric { name, help, shape, labels, value }: Metric) {
        let (kind, value) = match shape {
            MetricKind::Counter => (MetricType::Counter, Value::Counter(value)),
            MetricKind::Gauge => (MetricType::Gauge, Value::Gauge(value)),
        };
        self.series_of(name, help, kind).insert(labels, value);
    }

    pub fn add_histogram(&mut self, metric: &Definition, labels: &[&str], histogram: Histogram) {
        self.add_buckets(metric, labels, histogram.sum().as_secs_f64(), histogram.buckets().collect());
    }

    /// Adds a histogram from its sum, and from each bucket's upper bound and own count.
    pub fn add_buckets(&mut self, metric: &Definition, labels: &[&str], sum: f64, buckets: Vec<(f64, u64)>) {
        let series = self.series_of(metric.name, metric.help, MetricType::Histogram);
        series.insert(metric.labelled(labels), Value::Histogram(sum, buckets));
    }

    fn series_of(&mut self, name: &'static str, help: &'static str, kind: MetricType) -> &mut BTreeMap<Labels, Value> {
        &mut self.0.entry(name).or_insert_with(|| Family { help, kind, series: BTreeMap::new() }).series
    }

    /// Responds with OpenMetrics, unless the request has an `Accept` header that does not name that format.
    pub fn respond(self, request: &HeaderMap) -> Response {
        let mut accepted = request.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).peekable();
        let is_open_metrics =
            accepted.peek().is_none() || accepted.any(|one| one.contains("application/openmetrics-text"));
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        // Writing to a string cannot fail.
        let written = encode(&mut text, &registry);
        debug_assert!(written.is_ok());
        let (format, text) =
            if is_open_metrics { (OPEN_METRICS, text) } else { (PROMETHEUS_TEXT, prometheus_text(&text)) };
        ([(header::CONTENT_TYPE, format), (header::VARY, "accept")], text).into_response()
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (name, family) in &self.0 {
            let mut metric = encoder.encode_descriptor(name, &format!("{}.", family.help), None, family.kind)?;
            for (labels, value) in &family.series {
                let mut series = metric.encode_family(labels)?;
                match value {
                    Value::Counter(value) => ConstCounter::new(*value).encode(series)?,
                    Value::Gauge(value) => series.encode_gauge(value)?,
                    Value::Histogram(sum, buckets) => {
                        let count = buckets.iter().map(|(_, count)| count).sum();
                        series.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Converts OpenMetrics to Prometheus's text format, in which the comments of a counter name it with `_total`.
fn prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        let counter = lines.peek().and_then(|&next| next.strip_prefix("# TYPE ")?.strip_suffix(" counter\n"));
        let Some(name) = counter else {
            text += line;
            continue;
        };
        for comment in [line, lines.next().unwrap_or_default()] {
            text += &comment.replacen(name, &format!("{name}_total"), 1);
        }
    }
    text
}

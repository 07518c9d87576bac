//! Generates the reference page of the metrics.

use super::catalog::{Definition, SECTIONS};
use super::sample::MetricKind;

const HEAD: &str = "\
# Metrics reference

<!-- Generated from node/api/src/metrics/catalog.rs. Do not edit. -->

These are the metrics of `GET /metrics`. `GET /v1/prometheus/metrics` has those with the label `namespace`, for one namespace.
[Monitoring](../clusters/monitoring.md) explains how to collect them.
";

/// Returns the text of `docs/reference/metrics.md`.
pub fn metrics_reference() -> String {
    let mut page = HEAD.to_string();
    for section in SECTIONS {
        page += &format!("\n## {}\n\n{}\n\n", section.title, section.introduction);
        page += "| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n";
        page.extend(section.metrics.iter().map(row));
    }
    page
}

fn row(metric: &Definition) -> String {
    let (suffix, kind) = match metric.kind {
        Some(MetricKind::Counter) => ("_total", "counter"),
        Some(MetricKind::Gauge) => ("", "gauge"),
        None => ("", "histogram"),
    };
    let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
    format!("| `{}{suffix}` | {kind} | {} | {} |\n", metric.name, labels.join(", "), metric.help)
}

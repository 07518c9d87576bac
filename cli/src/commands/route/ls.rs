//! `rialto route ls`: lists routes with their certificates and traffic.

use std::collections::BTreeSet;

use jiff::Timestamp;
use rialto_client::Client;
use rialto_protocol::api::{RouteCertificate, RouteRow};

use crate::exit::Failure;
use crate::human;
use crate::listing::{self, Listing};
use crate::output::{Output, one_line, report};

const HEADER: [&str; 9] = ["URL", "SERVICE", "STATE", "CERTIFICATE", "REQ/S", "5XX", "P50", "P99", "NOTE"];

pub async fn ls(client: &Client, out: Output, all_namespaces: bool) -> Result<(), Failure> {
    let answers = listing::query(client, all_namespaces, Client::routes).await?;
    let remarks: BTreeSet<&String> = answers.iter().flat_map(|(_, answer)| &answer.data.remarks).collect();
    remarks.into_iter().for_each(|remark| report(one_line(remark)));
    let mut listing = Listing::default();
    for (namespace, answer) in answers {
        listing.add(namespace.as_deref(), answer.data.routes, |row| cells(row, answer.as_of));
    }
    listing.print(out, &HEADER, &["NOTE"], "no routes yet; add `x-rialto: {routes: [HOST]}` to a service")
}

fn cells(row: &RouteRow, now: u64) -> Vec<String> {
    let traffic = &row.traffic;
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let error_percent = (traffic.requests > 0).then(|| 100.0 * traffic.errors as f64 / traffic.requests as f64);
    let problem = row.certificate.as_ref().and_then(|certificate| certificate.problem.clone());
    vec![
        or_dash(Some(row.url.clone()).filter(|url| !url.is_empty())),
        format!("{}.{}", row.app, row.service),
        if row.state == "ready" { format!("{} ready", row.ready_tasks) } else { row.state.clone() },
        or_dash(row.certificate.as_ref().map(|one| certificate(one, now))),
        rounded(traffic.requests_per_second),
        or_dash(error_percent.map(|percent| format!("{}%", rounded(percent)))),
        or_dash(traffic.p50_ms.map(|ms| format!("{}ms", rounded(ms)))),
        or_dash(traffic.p99_ms.map(|ms| format!("{}ms", rounded(ms)))),
        row.reason.iter().cloned().chain(problem).collect::<Vec<_>>().join("; "),
    ]
}

/// Formats the source and the remaining lifetime at `now`, the peer's clock in Unix milliseconds.
fn certificate(certificate: &RouteCertificate, now: u64) -> String {
    let expiry = certificate.expires_at.as_ref().and_then(|at| at.parse::<Timestamp>().ok());
    let state = match expiry.map(|at| u64::try_from(at.as_millisecond()).unwrap_or(0).saturating_sub(now)) {
        None if certificate.problem.is_some() => "missing".into(),
        None if certificate.source == "cluster" => return certificate.source.clone(),
        None => "pending".into(),
        Some(0) => "expired".into(),
        Some(left_ms) => format!("{} left", human::seconds(left_ms / 1_000)),
    };
    format!("{}, {state}", certificate.source)
}

/// Rounds a measurement. A small value is never shown as zero.
fn rounded(value: f64) -> String {
    if value <= 0.0 || value >= 9.95 {
        format!("{value:.0}")
    } else if value < 0.1 {
        "<0.1".into()
    } else {
        format!("{value:.1}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(certificate: serde_json::Value, traffic: serde_json::Value) -> String {
        let row = json!({
            "url": "https://shop.test", "host": "shop.test", "path": "/", "app": "shop", "service": "web",
            "state": "ready", "ready_tasks": 2, "certificate": certificate, "traffic": traffic,
        });
        let now = "2026-01-01T00:00:00Z".parse::<Timestamp>().unwrap().as_millisecond() as u64;
        cells(&serde_json::from_value(row).unwrap(), now)[2..].join("|")
    }

    #[test]
    fn a_rare_error_is_not_rounded_to_zero() {
        let traffic =
            json!({"requests": 9000, "errors": 1, "requests_per_second": 150.2, "p50_ms": 1.54, "p99_ms": 48.0});
        let certificate = json!({"source": "acme", "expires_at": "2026-03-01T00:00:00Z"});
        assert_eq!(shown(certificate, traffic), "2 ready|acme, 59d left|150|<0.1%|1.5ms|48ms|");
    }

    #[test]
    fn a_certificate_shows_its_state_and_the_cause_of_a_failure() {
        for (certificate, expected) in [
            (json!({"source": "cluster"}), "cluster|0|-|-|-|"),
            (json!({"source": "acme"}), "acme, pending|0|-|-|-|"),
            (json!({"source": "acme", "problem": "refused"}), "acme, missing|0|-|-|-|refused"),
            (json!({"source": "secret", "expires_at": "2025-01-01T00:00:00Z"}), "secret, expired|0|-|-|-|"),
        ] {
            let idle = json!({"requests": 0, "errors": 0, "requests_per_second": 0.0});
            assert_eq!(shown(certificate, idle), format!("2 ready|{expected}"));
        }
    }
}

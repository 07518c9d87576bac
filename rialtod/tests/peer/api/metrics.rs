//! The reference page of the metrics, the alert rules, and the formats and bounds of `GET /metrics`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use axum::body::Body;
use axum::http::Request;
use axum::http::request::Builder;
use http_body_util::BodyExt;
use rialto_node::api::{Transport, metrics_reference};
use rialto_protocol::effect::Reply;
use tower::ServiceExt;

use super::fixture::TestApi;

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Sends a request over the Unix socket. Returns the content type and the body.
async fn send(server: &TestApi, request: Builder) -> (String, String) {
    let request = request.extension(Transport::Socket("root")).body(Body::empty()).unwrap();
    let (head, body) = server.router.clone().oneshot(request).await.unwrap().into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    (head.headers["content-type"].to_str().unwrap().into(), body)
}

#[test]
fn the_reference_page_is_up_to_date() {
    let path = in_repository("docs/reference/metrics.md");
    if std::env::var_os("RIALTO_WRITE").is_some() {
        fs::write(&path, metrics_reference()).unwrap();
    }
    assert!(
        fs::read_to_string(&path).is_ok_and(|found| found == metrics_reference()),
        "docs/reference/metrics.md is out of date; regenerate it with \
         RIALTO_WRITE=1 cargo test --workspace --test peer metrics"
    );
}

#[test]
fn the_alert_rules_and_the_manual_name_only_metrics_that_exist() {
    let mut known = BTreeSet::new();
    for row in metrics_reference().lines().filter_map(|line| line.strip_prefix("| `")) {
        let (name, rest) = row.split_once('`').unwrap();
        known.insert(name.to_string());
        if rest.starts_with(" | histogram") {
            known.extend(["_bucket", "_sum", "_count"].map(|suffix| format!("{name}{suffix}")));
        }
    }
    for file in ["packaging/prometheus/alerts.yml", "docs/clusters/monitoring.md", "examples/monitoring/README.md"] {
        let text = fs::read_to_string(in_repository(file)).unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        // `rialto_node` is a log target.
        let named: Vec<&str> = words.filter(|word| word.starts_with("rialto_") && *word != "rialto_node").collect();
        let unknown: Vec<&&str> = named.iter().filter(|name| !known.contains(**name)).collect();
        assert!(!named.is_empty() && unknown.is_empty(), "{file} names {unknown:?}");
    }
}

#[test]
fn every_alert_rule_has_a_test_that_passes() {
    let read = |file: &str| fs::read_to_string(in_repository("packaging/prometheus").join(file)).unwrap();
    let (rules, tests) = (read("alerts.yml"), read("alerts_test.yml"));
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("alertname: {alert}\n")), "{alert} has no test");
    }
    if !rialto_test_support::require_program("promtool") {
        return;
    }
    for arguments in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts_test.yml"]] {
        let output = Command::new("promtool")
            .args(arguments)
            .current_dir(in_repository("packaging/prometheus"))
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{printed}");
    }
}

#[tokio::test]
async fn the_accept_header_selects_the_format() {
    let server = TestApi::new(|_| Ok(Reply::Done));
    let prometheus = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    for (accept, format, family) in [
        (None, "application/openmetrics-text; version=1.0.0", "rialto_link_bytes"),
        (Some(prometheus), "application/openmetrics-text; version=1.0.0", "rialto_link_bytes"),
        (Some("*/*"), "text/plain; version=0.0.4", "rialto_link_bytes_total"),
    ] {
        let request = accept.into_iter().fold(Request::get("/metrics"), |request, one| request.header("accept", one));
        let (content_type, text) = send(&server, request).await;
        assert!(content_type.starts_with(format), "{accept:?}: {content_type}");
        let expected =
            format!("# HELP {family} Bytes.\n# TYPE {family} counter\nrialto_link_bytes_total{{way=\"sent\"}} 7.0\n");
        assert!(text.contains(&expected), "{accept:?}: {text}");
    }
}

#[tokio::test]
async fn clients_cannot_choose_the_labels_of_the_request_metrics() {
    let server = TestApi::new(|_| Ok(Reply::Done));
    for number in 0..3 {
        send(&server, Request::get(format!("/v1/apps/invented{number}"))).await;
        send(&server, Request::get(format!("/invented{number}"))).await;
        send(&server, Request::builder().method(format!("INVENTED{number}").as_str()).uri("/v1/apps")).await;
    }
    let (_, text) = send(&server, Request::get("/metrics")).await;
    let counts: Vec<&str> = text
        .lines()
        .filter(|line| line.starts_with("rialto_api_") && !line.contains("_bucket{") && !line.contains("_sum{"))
        .collect();
    let expected = [
        r#"rialto_api_request_duration_seconds_count{method="GET",route="/v1/apps/{app}"} 3"#,
        r#"rialto_api_responses_total{code="404"} 6.0"#,
        r#"rialto_api_responses_total{code="405"} 3.0"#,
    ];
    assert_eq!(counts, expected);
}

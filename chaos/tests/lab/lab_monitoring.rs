//! Monitoring on real peers: the metrics, service discovery, `rialto top` and the JSON log.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;

use rialto_chaos::netns::{Lab, Machine, example, run_within, until};
use serde_json::{Value, json};

use crate::lab_terminal::Terminal;
use crate::{TIMEOUT, app_file, in_namespace, require_lab};

/// Tasks in every state that the metrics tell apart. The constraint of `waiting` tries to set the terminal's title.
const APP: &str = r#"
name: shop
services:
  web:
    image: web
    environment: {PORT: 8080}
    labels: {prometheus.io/port: 8080, prometheus.io/path: /index.html}
    healthcheck: {test: [CMD, "true"], interval: 1s}
    deploy:
      resources: {limits: {cpus: "0.5", memory: 64m}, reservations: {cpus: "0.25", memory: 32m}}
      placement: {constraints: [node.hostname == m2]}
  sick:
    image: host
    command: [sleep, "600"]
    healthcheck: {test: [CMD, "false"], interval: 1s, retries: 1}
    deploy: {placement: {constraints: [node.hostname == m2]}}
  crash:
    image: host
    command: ["false"]
    deploy: {placement: {constraints: [node.hostname == m2]}}
  waiting:
    image: host
    command: [sleep, "600"]
    deploy: {placement: {constraints: ["node.labels.rack == \e]0;title\aforged"]}}
"#;

#[test]
fn a_cluster_can_be_monitored() {
    if !require_lab() || !rialto_test_support::require_program("promtool") {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.set_flags(&["--api", "0.0.0.0:7401", "--log-format", "json", "--cpus", "2", "--label", "rack.id=r1"]);
    lab.machine_mut(0).set_flags(&["--api-tls", "0.0.0.0:7443"]);
    lab.found().unwrap();
    lab.import_web(0).unwrap();
    let first = lab.machine(0);
    first.done(&["deploy", "--detach", "-f", app_file(&lab, "shop", APP).to_str().unwrap()]).unwrap();
    let yearly =
        app_file(&lab, "yearly", "services: {main: {image: host, command: 'true', x-rialto: {schedule: '0 0 1 1 *'}}}");
    first.done(&["deploy", "--app", "yearly", "-f", yearly.to_str().unwrap()]).unwrap();
    let quota = ["--guaranteed", "cpus=0.5", "--limit", "cpus=1", "--allow", "image=host"];
    first.done(&[&["namespace", "create", "team"], &quota[..]].concat()).unwrap();
    in_namespace(first, "team", &["run", "-d", "--name", "job", "host", "sleep", "600"]).ok().unwrap();
    let token = first.done(&["token", "create", "--user", "ada", "--namespace", "team", "--role", "viewer"]).unwrap();
    let viewer = format!("Authorization: Bearer {}", token.stdout.trim());

    metrics_describe_the_workload(&lab);
    metrics_match_their_reference_and_pass_promtool(&lab);
    a_viewer_sees_only_its_namespace(&lab, &viewer);
    peers_and_tasks_are_discovered(&lab, &viewer);
    top_shows_machines_and_tasks(first);
    every_line_of_the_log_is_json(first);
}

/// Sends a request to a peer's socket with curl. Returns the body, whatever the status.
fn get(machine: &Machine, path: &str, headers: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--unix-socket"]).arg(machine.socket()).arg(format!("http://localhost{path}"));
    run_within(curl.args(headers.iter().flat_map(|header| ["-H", *header])), TIMEOUT).unwrap().ok().unwrap().stdout
}

/// Waits until a series, summed over all peers, is between `least` and `most`.
fn until_between(lab: &Lab, series: &str, least: f64, most: f64) {
    let probe = || {
        let values: Vec<f64> = lab.machines().iter().filter_map(|one| one.metrics().ok()?.remove(series)).collect();
        let is_expected = !values.is_empty() && (least..=most).contains(&values.iter().sum::<f64>());
        if is_expected { Ok(()) } else { Err(format!("{values:?}")) }
    };
    until(series, 2 * TIMEOUT, probe).unwrap();
}

fn metrics_describe_the_workload(lab: &Lab) {
    let of_task = |metric: &str, service: &str| {
        format!(r#"rialto_task_{metric}{{namespace="default",app="shop",service="{service}",task="shop.{service}.1"}}"#)
    };
    let of_service = |service: &str, state: &str| {
        format!(r#"rialto_service_tasks{{namespace="default",app="shop",service="{service}",state="{state}"}}"#)
    };
    for _ in 0..3 {
        assert_eq!(lab.machine(0).dig("nothing.rialto.internal", "A", &[]).unwrap().0, "NXDOMAIN");
    }
    lab.machine(1).dig("nothing.rialto.internal", "A", &["+tcp"]).unwrap();
    let (mebibyte, any) = (f64::from(1 << 20), f64::INFINITY);
    for (series, least, most) in [
        (of_task("healthy", "web"), 1.0, 1.0),
        (of_task("running", "web"), 1.0, 1.0),
        (of_task("restarts_total", "web"), 0.0, 0.0),
        (of_task("cpu_seconds_total", "web"), 0.0001, 60.0),
        (of_task("cpu_reserved_cores", "web"), 0.25, 0.25),
        (of_task("cpu_limit_cores", "web"), 0.5, 0.5),
        (of_task("memory_bytes", "web"), 4096.0, 64.0 * mebibyte),
        (of_task("memory_limit_bytes", "web"), 64.0 * mebibyte, 64.0 * mebibyte),
        (of_task("healthy", "sick"), 0.0, 0.0),
        (of_task("restarts_total", "crash"), 2.0, any),
        (of_task("running", "crash"), 0.0, 0.0),
        (of_service("web", "ready"), 1.0, 1.0),
        (of_service("sick", "unhealthy"), 1.0, 1.0),
        (of_service("waiting", "pending"), 1.0, 1.0),
    ] {
        until_between(lab, &series, least, most);
    }
    for (series, least, most) in [
        (r#"rialto_machine_capacity{machine="m2",resource="cpu_millis"}"#, 2000.0, 2000.0),
        (r#"rialto_machine_allocated{machine="m2",resource="cpu_millis"}"#, 250.0, 2000.0),
        (r#"rialto_namespace_used{resource="memory_bytes",namespace="team"}"#, 4096.0, 64.0 * mebibyte),
        ("rialto_scheduling_delay_seconds_count{}", 5.0, any),
        ("rialto_auction_duration_seconds_count{}", 5.0, any),
        ("rialto_image_pull_duration_seconds_count{}", 1.0, 1.0),
        ("rialto_ledger_commit_duration_seconds_count{}", 5.0, any),
        (r#"rialto_api_request_duration_seconds_count{method="PUT",route="/v1/apps/{app}"}"#, 1.0, 3.0),
        ("rialto_locks_is_leader{}", 1.0, 1.0),
        ("rialto_locks_voters_alive{}", 1.0, 4.0),
        (r#"rialto_dns_responses_total{code="NXDOMAIN"}"#, 4.0, 4.0),
    ] {
        until_between(lab, series, least, most);
    }
}

fn metrics_match_their_reference_and_pass_promtool(lab: &Lab) {
    // A peer reports rejected input only once there is some.
    let mut served = BTreeSet::from(["rialto_refused_total counter".to_string()]);
    for machine in lab.machines() {
        let (text, file) = (get(machine, "/metrics", &[]), lab.folder().join("metrics.txt"));
        fs::write(&file, &text).unwrap();
        let lint =
            Command::new("promtool").args(["check", "metrics"]).stdin(File::open(file).unwrap()).output().unwrap();
        assert!(lint.status.success(), "{}", String::from_utf8_lossy(&lint.stderr));
        served.extend(text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(String::from));
    }
    let reference = fs::read_to_string(example("../docs/reference/metrics.md")).unwrap();
    let rows = reference.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let listed: BTreeSet<String> =
        rows.map(|(name, rest)| format!("{name} {}", rest.split(' ').next().unwrap())).collect();
    // This cluster has no block volumes, backups, routes, floating addresses, tunnel, spare tasks, sources, targets,
    // receivers or archived logs. A round trip needs a recent probe, and the forecast a finished check.
    let optional = [
        "rialto_volume_",
        "rialto_cluster_backup_",
        "rialto_route_",
        "rialto_proxy_",
        "rialto_forecast_",
        "rialto_log_",
        "rialto_notification_",
        "rialto_source_",
        "rialto_machine_floating_",
        "rialto_tunnel_",
        "rialto_path_",
        "rialto_task_spare",
        "rialto_namespace_spare_",
    ];
    let is_optional = |name: &str| optional.iter().any(|prefix| name.starts_with(prefix));
    let missing = listed.difference(&served).filter(|name| !is_optional(name.as_str()));
    let differences: Vec<&String> = served.difference(&listed).chain(missing).collect();
    assert!(differences.is_empty(), "only served or only in the reference: {differences:?}");
}

fn a_viewer_sees_only_its_namespace(lab: &Lab, viewer: &str) {
    let text: String = lab.machines().iter().map(|one| get(one, "/v1/prometheus/metrics", &[viewer])).collect();
    assert!(text.contains(r#"rialto_task_memory_bytes{namespace="team",app="job""#), "{text}");
    assert!(text.lines().all(|line| line.starts_with('#') || line.contains(r#"namespace="team""#)), "{text}");
    assert!(get(lab.machine(0), "/metrics", &[viewer]).contains("needs a cluster administrator"));
    assert_eq!(get(lab.machine(0), "/v1/prometheus/tasks", &[viewer]), "[]");
}

fn peers_and_tasks_are_discovered(lab: &Lab, viewer: &str) {
    let (first, second) = (lab.machine(0), lab.machine(1));
    let list = |path: &str, headers: &[&str]| serde_json::from_str::<Vec<Value>>(&get(second, path, headers)).unwrap();
    let addresses = |groups: &[Value]| Value::from_iter(groups.iter().map(|group| group["targets"][0].clone()));
    let peers = list("/v1/prometheus/peers", &[viewer]);
    assert_eq!(addresses(&peers), json!([format!("{}:7401", first.address()), format!("{}:7401", second.address())]));
    let labels = &peers[1]["labels"];
    assert!(
        labels["__meta_rialto_machine"] == "m2" && labels["__meta_rialto_machine_label_rack_id"] == "r1",
        "{labels}"
    );
    let secure = list("/v1/prometheus/peers?tls", &[]);
    assert_eq!(addresses(&secure), json!([format!("{}:7443", first.address())]));
    assert_eq!(secure[0]["labels"]["__scheme__"], "https");

    let tasks = list("/v1/prometheus/tasks", &[]);
    let labels = json!({
        "__metrics_path__": "/index.html", "__scheme__": "http",
        "namespace": "default", "app": "shop", "service": "web", "task": "shop.web.1", "machine": "m2",
    });
    assert!(tasks.len() == 1 && tasks[0]["labels"] == labels, "{tasks:?}");
    let page = first.fetch(tasks[0]["targets"][0].as_str().unwrap().parse().unwrap(), "/index.html").unwrap();
    assert!(page.starts_with("shop.web.1"), "{page}");
    let sent =
        r#"rialto_task_network_sent_bytes_total{namespace="default",app="shop",service="web",task="shop.web.1"}"#;
    until_between(lab, sent, page.len() as f64, 1e6);
}

fn top_shows_machines_and_tasks(machine: &Machine) {
    let mut terminal = Terminal::begin(machine, 250, 30, &["top", "-A", "--interval", "500ms"]);
    for text in ["Machines: 2 of 2 up", "shop.web.1", "team", "(unhealthy)", "forged", "by CPU"] {
        terminal.until_shown(text);
    }
    assert!(!terminal.echoes());
    terminal.press("n");
    terminal.until_shown("by name");
    // Nine rows leave room for one task.
    terminal.resize(100, 9);
    terminal.until_shown("Tasks 1-1 of");
    terminal.press("\x1b[B");
    terminal.until_shown("Tasks 2-2 of");
    terminal.resize(250, 30);
    machine.done(&["run", "-d", "--name", "late", "host", "sleep", "600"]).unwrap();
    terminal.until_shown("late.");
    terminal.press("q");
    terminal.until_shown("\x1b[?25h\x1b[?1049l");
    until("the echo", TIMEOUT, || if terminal.echoes() { Ok(()) } else { Err("raw mode".into()) }).unwrap();
    assert!(!terminal.output().contains("\x1b]") && !terminal.output().contains('\x07'));
    assert_eq!(terminal.code(), 0);

    let snapshot: Value = machine.json(&["top", "shop.web"]).unwrap();
    let (tasks, second) = (snapshot["tasks"].as_array().unwrap(), &snapshot["machines"]);
    let second = second.as_array().unwrap().iter().find(|machine| machine["name"] == "m2").unwrap();
    assert!(tasks.len() == 1 && tasks[0]["stats"]["memory_bytes"].as_u64() > Some(0), "{snapshot}");
    assert_eq!(second["used"]["memory_bytes"], tasks[0]["stats"]["memory_bytes"]);
    let crashing: Value = machine.json(&["top", "shop.crash"]).unwrap();
    assert!(crashing["tasks"][0]["restarts"].as_u64() >= Some(2), "{crashing}");
    assert_eq!(machine.cli(&["top", "nothing"]).unwrap().code, 3);
}

fn every_line_of_the_log_is_json(machine: &Machine) {
    let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    let lines: Vec<Value> = machine.log().lines().map(parse).collect();
    let ready = lines.iter().find(|line| line["message"] == "ready").unwrap();
    assert!(ready["level"] == "info" && ready["name"] == "m1", "{ready}");
    assert!(ready["time"].as_str().unwrap().parse::<jiff::Timestamp>().is_ok(), "{ready}");

    // The running peer holds the data directory.
    let failed = machine.start_in_vain(&[], TIMEOUT).unwrap();
    let last = parse(failed.stderr.lines().last().unwrap());
    assert!(failed.code == 1 && last["level"] == "error" && last["message"].is_string(), "{failed:?}");
}

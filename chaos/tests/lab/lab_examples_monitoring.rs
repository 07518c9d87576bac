//! `examples/monitoring`: a real Prometheus discovers and scrapes the cluster over TLS, and evaluates the alert rules.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, example, run_within, until};
use serde_json::Value;

use crate::{TIMEOUT, app_file, require_lab, wait_for_output};

/// The timeout for steps that copy or start Prometheus, and for an alert to appear.
const SLOW: Duration = Duration::from_secs(240);

/// Waits until a query returns series whose values of `label` are exactly `expected`.
fn until_result(lab: &Lab, query: &str, label: &str, expected: &[&str]) {
    let probe = || {
        let mut curl = lab.machine(1).inside("curl");
        curl.args(["-fsS", "--noproxy", "*", "--max-time", "5", "--data-urlencode", &format!("query={query}")]);
        curl.arg(format!("http://{}:9090/api/v1/query", lab.machine(0).address()));
        let response = run_within(&mut curl, TIMEOUT).and_then(|output| output.ok()?.json::<Value>());
        let response = response.map_err(|error| error.to_string())?;
        let series = response["data"]["result"].as_array().into_iter().flatten();
        let mut found: Vec<&str> = series.filter_map(|series| series["metric"][label].as_str()).collect();
        found.sort_unstable();
        if found == expected {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(500));
        Err(response.to_string())
    };
    if let Err(error) = until(query, SLOW, probe) {
        panic!("{error}\n{:?}", lab.machine(0).cli(&["logs", "--tail", "30", "monitoring"]));
    }
}

#[test]
#[ignore = "runs Prometheus"]
fn prometheus_scrapes_the_cluster_and_notices_a_dead_machine() {
    if !require_lab() || !rialto_test_support::require_program("prometheus") {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--api-tls", "0.0.0.0:7443"]);
    lab.found().unwrap();
    let (first, image, root) = (lab.machine(0), lab.folder().join("prometheus-image"), lab.folder().join("root.pem"));
    run_within(Command::new(example("monitoring/build.sh")).arg(&image), SLOW).unwrap().ok().unwrap();
    run_within(first.cli_command(&["image", "import"]).arg(&image), SLOW).unwrap().ok().unwrap();
    wait_for_output("the TLS root", first, &["context", "root"], |output| output.code == 0);
    fs::write(&root, first.done(&["context", "root"]).unwrap().stdout).unwrap();
    let token = first.done(&["token", "create", "--user", "prometheus", "--cluster-admin"]).unwrap().stdout;

    // The override keeps Prometheus off the machine that fails below.
    let pin = "services: {prometheus: {deploy: {placement: {constraints: [node.hostname == m1]}}}}";
    let mut deploy = first.cli_command(&["deploy", "--timeout", "200s", "-f"]);
    deploy.arg(example("monitoring/compose.yaml")).arg("-f").arg(app_file(&lab, "pin", pin));
    deploy.env("PEER", format!("{}:7443", lab.machine(1).address())).env("ROOT_FILE", &root);
    deploy.env("PROMETHEUS_TOKEN", token.trim()).env("SCRAPE_INTERVAL", "3s");
    run_within(&mut deploy, SLOW).unwrap().ok().unwrap();

    let task = ["monitoring.prometheus.1"];
    until_result(&lab, r#"up{job="rialto"} == 1"#, "instance", &["m1", "m2", "m3"]);
    until_result(&lab, r#"prometheus_build_info{job="tasks"}"#, "task", &task);
    until_result(&lab, "rate(rialto_task_cpu_seconds_total[1m]) > 0", "task", &task);
    until_result(&lab, r#"rialto_machine_capacity{resource="cpu_millis"} > 0"#, "machine", &["m1", "m2", "m3"]);
    let commits = "histogram_quantile(0.5, rialto_ledger_commit_duration_seconds_bucket) > 0";
    until_result(&lab, commits, "instance", &["m1", "m2", "m3"]);
    until_result(&lab, "rialto_locks_voters_alive == 3", "instance", &["m1", "m2", "m3"]);

    lab.die(2).unwrap();
    until_result(&lab, r#"ALERTS{alertname="RialtoPeerDown"}"#, "instance", &["m3"]);
    let alerts = ["RialtoLockVoterDown", "RialtoMachinesDown"];
    until_result(&lab, &format!(r#"ALERTS{{alertname=~"{}"}}"#, alerts.join("|")), "alertname", &alerts);
    until_result(&lab, "sum by (task) (prometheus_rule_evaluation_failures_total) == 0", "task", &task);
}

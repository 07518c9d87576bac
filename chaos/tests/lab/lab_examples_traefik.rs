//! Unchanged programs on the Docker API: `examples/traefik`, and discovery by Traefik's swarm provider and Prometheus.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, example, run, run_within, until};
use serde_json::Value;

use crate::{TIMEOUT, app_file, cluster_of, live, require_lab, tool};

/// The timeout for steps that copy or start a program of several hundred megabytes.
const SLOW: Duration = Duration::from_secs(300);
/// The index of the machine outside the cluster.
const OUTSIDE: usize = 3;

/// Whether a program from a Debian package is installed. Reports a skip if it is not.
fn is_installed(program: &str) -> bool {
    let is_installed = Path::new("/usr/bin").join(program).exists();
    if !is_installed {
        rialto_test_support::skip(format!("{program} is missing; run scripts/setup examples"));
    }
    is_installed
}

fn curl(from: &Machine, arguments: &[&str]) -> Result<String, String> {
    let mut curl = from.inside("curl");
    let output = run_within(curl.args(["-fsS", "--noproxy", "*", "--max-time", "5"]).args(arguments), TIMEOUT);
    output.and_then(|output| output.ok()).map(|output| output.stdout).map_err(|error| error.to_string())
}

/// Waits until exactly the tasks 1 to `count` of the app's service `web` respond to a request.
fn until_served_by(from: &Machine, arguments: &[&str], app: &str, count: usize) {
    let wanted: BTreeSet<String> = (1..=count).map(|slot| format!("{app}.web.{slot}")).collect();
    let probe = || {
        let task = |_| Ok(curl(from, arguments)?.split(' ').next().unwrap_or_default().to_string());
        let seen: BTreeSet<String> = (0..2 * count + 2).map(task).collect::<Result<_, String>>()?;
        if seen == wanted { Ok(()) } else { Err(format!("{seen:?}")) }
    };
    until(&format!("{count} tasks of {app} to respond"), 4 * TIMEOUT, probe).unwrap();
}

#[test]
#[ignore = "needs Traefik"]
fn traefik_follows_the_tasks_of_another_app() {
    let Some(traefik) = tool("traefik") else { return };
    let Some(mut lab) = cluster_of(3, 4) else { return };
    let image = lab.folder().join("traefik-image");
    run_within(Command::new(example("traefik/build.sh")).arg(&image).arg(traefik), SLOW).unwrap().ok().unwrap();
    run_within(lab.machine(0).cli_command(&["image", "import"]).arg(&image), SLOW).unwrap().ok().unwrap();
    lab.import_web(1).unwrap();

    // The override keeps Traefik off the machine that fails below.
    let pin = app_file(&lab, "pin", "services: {traefik: {deploy: {placement: {constraints: [node.hostname == m1]}}}}");
    for files in [vec![example("traefik/compose.yaml"), pin], vec![example("traefik/shop.yaml")]] {
        let mut deploy = lab.machine(2).cli_command(&["deploy", "--timeout", "240s"]);
        deploy.args(files.iter().flat_map(|file| [Path::new("-f"), file]));
        run_within(&mut deploy, SLOW).unwrap().ok().unwrap();
    }
    let rows = lab.machine(0).ps().unwrap();
    assert_eq!(live(&rows, "shop").iter().map(|row| &row.machine).collect::<BTreeSet<_>>().len(), 3);

    let url = format!("http://{}:8000", lab.machine(1).address());
    let served_by = |lab: &Lab, count: usize| {
        until_served_by(lab.machine(OUTSIDE), &["-H", "Host: shop.localhost", &url], "shop", count);
    };
    served_by(&lab, 3);
    lab.die(2).unwrap();
    served_by(&lab, 3);
    lab.machine(0).done(&["scale", "shop.web=1"]).unwrap();
    served_by(&lab, 1);

    // Traefik follows changes after its peer has restarted, and after its own restart.
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();
    lab.machine(1).done(&["scale", "shop.web=2"]).unwrap();
    served_by(&lab, 2);
    lab.machine(0).done(&["restart", "proxy"]).unwrap();
    served_by(&lab, 2);
}

/// Traefik and Prometheus beside a service whose port only its image declares.
const SWARM: &str = r#"
name: site
services:
  web:
    image: web
    environment: {PORT: 8080}
    labels: {traefik.enable: true, traefik.http.routers.plain.rule: "Host(`plain.test`)"}
    deploy:
      replicas: 3
      labels:
        traefik.enable: true
        traefik.http.routers.swarm.rule: Host(`swarm.test`)
        traefik.http.services.swarm.loadbalancer.server.port: 8080
        metrics: /index.html
  traefik:
    image: host
    command:
      - /traefik
      - --global.checknewversion=false
      - --providers.docker.exposedbydefault=false
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.refreshseconds=1
    ports: ["80:80"]
    volumes: ["TRAEFIK:/traefik:ro", "/var/run/docker.sock:/var/run/docker.sock:ro"]
  prometheus:
    image: host
    command: [prometheus, --config.file=/prometheus.yml, --storage.tsdb.path=/tmp/data]
    ports: ["9090:9090"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    configs: [{source: prometheus, target: /prometheus.yml}]
configs:
  prometheus:
    content: |
      scrape_configs:
        - job_name: tasks
          dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: tasks, port: 8080, refresh_interval: 1s}]
          relabel_configs: [{source_labels: [__meta_dockerswarm_service_label_metrics], regex: .+, action: keep}]
        - job_name: nodes
          dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: nodes, port: 9100}]
        - job_name: containers
          docker_sd_configs: [{host: "unix:///var/run/docker.sock", refresh_interval: 1s}]
          relabel_configs: [{source_labels: [__meta_docker_container_label_traefik_enable], regex: .+, action: keep}]
"#;

#[test]
#[ignore = "needs Traefik and Prometheus"]
fn traefik_and_prometheus_discover_tasks() {
    let Some(traefik) = tool("traefik").filter(|_| is_installed("prometheus")) else { return };
    if !require_lab() {
        return;
    }
    let traefik = fs::canonicalize(traefik).unwrap().display().to_string();
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--allow", &format!("bind={traefik}:ro")]);
    lab.found_with(3).unwrap();
    let image = format!("{}:web", lab.build_web().unwrap().display());
    run("umoci", &["config", "--image", &image, "--config.exposedports", "8080/tcp"]).unwrap();
    lab.import_web(0).unwrap();
    let file = app_file(&lab, "site", &SWARM.replace("TRAEFIK", &traefik));
    lab.machine(0).done(&["deploy", "-f", file.to_str().unwrap()]).unwrap();

    let (outside, entry) = (lab.machine(OUTSIDE), lab.machine(1).address());
    let targets = |job: &str| -> Result<BTreeSet<String>, String> {
        let body = curl(outside, &[&format!("http://{entry}:9090/api/v1/targets")])?;
        let all: Value = serde_json::from_str(&body).map_err(|error| error.to_string())?;
        let labels = all["data"]["activeTargets"].as_array().into_iter().flatten().map(|target| &target["labels"]);
        Ok(labels
            .filter(|labels| labels["job"] == job)
            .filter_map(|labels| labels["instance"].as_str())
            .map(String::from)
            .collect())
    };
    let discovers = |job: &str, wanted: &BTreeSet<String>| {
        let probe = || targets(job).and_then(|found| if found == *wanted { Ok(()) } else { Err(format!("{found:?}")) });
        until(&format!("the targets of {job}"), 2 * TIMEOUT, probe).unwrap();
    };
    discovers("nodes", &(0..3).map(|at| format!("{}:9100", lab.machine(at).address())).collect());
    for count in [3, 2] {
        lab.machine(0).done(&["scale", &format!("site.web={count}")]).unwrap();
        for host in ["Host: swarm.test", "Host: plain.test"] {
            until_served_by(outside, &["-H", host, &format!("http://{entry}")], "site", count);
        }
        let rows = lab.machine(0).ps().unwrap();
        let running = rows.iter().filter(|row| row.service == "web" && row.state == "running");
        let addresses: BTreeSet<String> =
            running.map(|row| format!("{}:8080", row.address.as_ref().unwrap())).collect();
        assert_eq!(addresses.len(), count);
        discovers("tasks", &addresses);
        discovers("containers", &addresses);
    }
}

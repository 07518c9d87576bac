//! Upgrades a cluster from the released binaries to the current ones, one peer at a time, under load.

mod clients;
mod command;
mod mixed;
mod processes;
mod shop;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::ensure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{Binaries, Lab, Machine, REPLICAS, WEB, can_build, example};
use rialto_compat::cluster::{self, TIMEOUT, now, retry};
use rialto_compat::data;
use rialto_compat::features::{self, Features, OUTSIDE, Servers, logs, pools};
use rialto_compat::http::get;
use rialto_compat::protocol_5::Protocol5;
use rialto_compat::tenants::{self, Tenants};

/// How long the load continues after each step.
const SOAK: Duration = Duration::from_secs(5);

/// One `wrk` process that sends requests to the published port of one machine.
struct Load(Child);

impl Load {
    fn start(lab: &Lab, target: &Machine) -> Self {
        let (client, address) = (lab.machine(OUTSIDE), (target.address(), 8080).into());
        retry("a response from the app", || Ok(client.fetch(address, "/")?)).unwrap();
        let mut wrk = client.inside("wrk");
        // Each request has its own connection, so the load balancer routes each one.
        wrk.args(["-t1", "-c2", "-d1h", "--timeout", "30s", "-H", "Connection: close", &format!("http://{address}/")]);
        Self(wrk.stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Stops the load and returns the number of requests. Panics if any failed.
    fn finish(self) -> u64 {
        kill(Pid::from_raw(self.0.id() as i32), Signal::SIGINT).unwrap();
        let report = String::from_utf8(self.0.wait_with_output().unwrap().stdout).unwrap();
        // `wrk` prints these lines only if a request failed.
        assert!(!report.contains("Socket errors") && !report.contains("Non-2xx"), "{report}");
        let count = report.lines().find_map(|line| line.trim().split_once(" requests in")?.0.parse().ok());
        count.filter(|count| *count > 100).unwrap_or_else(|| panic!("too few requests: {report}"))
    }
}

/// Returns every attempt of the app's tasks that a peer knows, with its state and start time.
fn attempts(machine: &Machine) -> BTreeSet<String> {
    let rows = machine.ps().unwrap().into_iter().filter(|row| row.app == "shop");
    rows.map(|row| format!("{} {} {:?} {:?} {}", row.task, row.state, row.claim, row.started_at, row.attempt)).collect()
}

/// Returns the process IDs of the app's servers. Processes that a server forks for one request do not last for two samples.
fn servers(lab: &Lab) -> BTreeSet<i32> {
    let sample = || lab.machines().iter().flat_map(|machine| machine.processes_named("httpd")).collect::<BTreeSet<_>>();
    retry("one server for each replica", || {
        let first = sample();
        std::thread::sleep(Duration::from_millis(500));
        let lasting = &first & &sample();
        ensure!(lasting.len() == REPLICAS, "{lasting:?}");
        Ok(lasting)
    })
    .unwrap()
}

/// Deploys `examples/web` with one replica on each machine.
///
/// A peer without tasks removes its task network when it stops, so its published ports would refuse connections until it is
/// back. On a loaded host the scheduler may leave a machine empty unless the app forbids that.
fn deploy_web_spread(lab: &Lab) {
    let (web, spread) = (example("web/compose.yaml"), lab.folder().join("spread.yaml"));
    std::fs::write(&spread, "services:\n  web: {deploy: {placement: {max_replicas_per_node: 1}}}\n").unwrap();
    lab.machine(1).done(&["deploy", "-f", &web.to_string_lossy(), "-f", &spread.to_string_lossy()]).unwrap();
}

/// Deploys a new app with one task on each machine, and checks its output through every peer.
fn deploy_everywhere(lab: &Lab, at: usize, app: &str) {
    let file = lab.folder().join("everywhere.yaml");
    std::fs::write(&file, "services:\n  web: {image: web, environment: {PORT: 80}, deploy: {mode: global}}\n").unwrap();
    lab.machine(at).done(&["deploy", "--app", app, "-f", &file.to_string_lossy()]).unwrap();
    for machine in &lab.machines()[..3] {
        retry("the logs of three tasks", || {
            let logs = machine.done(&["logs", app])?.stdout;
            ensure!(logs.matches("listening at").count() == 3, "{logs}");
            Ok(())
        })
        .unwrap();
    }
    lab.machine(at).done(&["rm", "--yes", app]).unwrap();
}

/// Checks the namespaces through every peer, whichever version it runs.
fn check_tenants(lab: &Lab, tenants: &Tenants, step: usize) {
    for machine in &lab.machines()[..3] {
        tenants.check_tokens(machine, 0).unwrap();
        tenants.check_framework(machine, &format!("step-{step}-{}", machine.name())).unwrap();
        tenants::check_hard_limit(machine).unwrap();
        tenants::check_shipped_content(machine).unwrap();
        tenants::check_replica_volumes(machine).unwrap();
    }
}

fn released_binaries() -> Binaries {
    let directory =
        std::env::var_os("RIALTO_RELEASE_BIN").expect("set RIALTO_RELEASE_BIN to $(scripts/build-release COMMIT)");
    cluster::binaries_in(Path::new(&directory)).unwrap()
}

/// Asks a peer of a cluster of its own, because the flags of the upgraded cluster depend on the answer.
fn protocol_of(binaries: &Binaries) -> u64 {
    let mut lab = cluster::machines(1, binaries).unwrap();
    lab.machine_mut(0).start(&[]).unwrap();
    get(lab.machine(0), "/v1/version").unwrap()["protocol"].as_u64().unwrap()
}

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn a_rolling_upgrade_restarts_no_task_and_loses_no_request() {
    let released = released_binaries();
    if can_build().map_err(rialto_test_support::skip).is_err() || !rialto_test_support::require_program("wrk") {
        return;
    }
    let current = Binaries::find().unwrap();
    let protocol = protocol_of(&released);
    if protocol >= 5 && !rialto_test_support::require_program("buildah") {
        return;
    }
    let mut lab = cluster::machines(5, &released).unwrap();
    if protocol >= 4 {
        features::prepare(&mut lab).unwrap();
        logs::create_forgotten_run(&released, lab.machine(0)).unwrap();
    }
    cluster::bootstrap(&mut lab).unwrap();
    lab.import_web(0).unwrap();
    deploy_web_spread(&lab);
    for machine in &lab.machines()[..3] {
        machine.serves(WEB, REPLICAS, TIMEOUT).unwrap();
    }
    data::etcd_put(lab.machine(0), "upgrade/key", "value").unwrap();
    data::hold_lock(lab.machine(0), "nightly").unwrap();
    let tenants = (protocol >= 3).then(|| Tenants::create(&lab).unwrap());
    let outside = (protocol >= 4).then(|| Servers::start(&lab).unwrap());
    let added =
        outside.as_ref().filter(|_| protocol >= 5).map(|outside| Protocol5::create(&lab, &outside.git).unwrap());
    let features = outside.as_ref().map(|outside| (Features::create(&lab, outside).unwrap(), outside));
    let (tasks, processes) = (attempts(lab.machine(0)), servers(&lab));

    let loads: Vec<Load> = lab.machines()[..3].iter().map(|target| Load::start(&lab, target)).collect();
    std::thread::sleep(SOAK);
    for index in 0..3 {
        retry("a write", || data::etcd_put(lab.machine(index), &format!("upgrade/step-{index}"), "value")).unwrap();
        let keys = retry("the etcd keys", || data::etcd_keys(lab.machine(index))).unwrap();

        let machine = lab.machine_mut(index);
        assert_eq!(machine.stop(TIMEOUT).unwrap(), 0);
        machine.set_binaries(current.clone());
        machine.start(&[]).unwrap();
        let running = std::fs::read_link(format!("/proc/{}/exe", machine.pid().unwrap())).unwrap();
        assert_eq!(running, current.rialtod.canonicalize().unwrap());
        cluster::wait_until_formed(&lab).unwrap();

        // While the versions are mixed, deploy through an upgraded peer and through a released one.
        deploy_everywhere(&lab, index, &format!("via-upgraded-{index}"));
        if index < 2 {
            deploy_everywhere(&lab, 2, &format!("via-released-{index}"));
        }
        std::thread::sleep(SOAK);
        for machine in &lab.machines()[..3] {
            assert_eq!(attempts(machine), tasks, "the tasks that {} lists", machine.name());
            assert_eq!(retry("the etcd keys", || data::etcd_keys(machine)).unwrap(), keys);
        }
        assert_eq!(servers(&lab), processes);
        if let Some(tenants) = &tenants {
            check_tenants(&lab, tenants, index);
        }
        if let Some((features, outside)) = &features {
            lab.machines()[..3].iter().for_each(|machine| features.check(machine, outside, now()).unwrap());
        }
        if let Some(added) = &added {
            lab.machines()[..3].iter().for_each(|machine| added.check(machine).unwrap());
        }
    }
    let requests: Vec<u64> = loads.into_iter().map(Load::finish).collect();
    println!(
        "upgraded 3 peers: {} requests {requests:?}, none failed, no task restarted",
        requests.iter().sum::<u64>()
    );

    // The current daemon controls the shims of the release, and the released CLI works with the current daemon.
    lab.machine_mut(0).set_binaries(released);
    lab.machine(0).done(&["exec", "shop.web.1", "--", "true"]).unwrap();
    // A start-first restart needs a second replica on a machine, so lift the limit first.
    lab.deploy_web(0).unwrap();
    lab.machine(0).done(&["restart", "shop"]).unwrap();
    lab.machine(0).serves(WEB, REPLICAS, TIMEOUT).unwrap();
    assert!(servers(&lab).is_disjoint(&processes));

    if let Some((features, outside)) = &features {
        features.check_copies(lab.machine(0)).unwrap();
        features.check_transfers(lab.machine(0), outside).unwrap();
        if let Some(added) = &added {
            added.check_changes(&lab, &outside.git).unwrap();
        }
        // The pool's machine runs the release, as one from an old disk image would.
        pools::check_join(&mut lab, &features.pool_request).unwrap();
    }
}

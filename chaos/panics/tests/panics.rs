//! Makes every worker of the table panic on real peers, and then uses the features that depend on them.

use std::collections::BTreeSet;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::ensure;
use rialto_chaos::netns::{Binaries, Lab, Machine, REPLICAS, WEB, can_build, can_mirror};
use rialto_compat::cluster::{self, TIMEOUT, TLS_FLAGS, now, retry};
use rialto_compat::features::{self, Features, OUTSIDE, Servers, logs, pools};
use rialto_compat::tenants::{self, Tenants};
use rialto_compat::{data, user};
use rialto_node_runner::Name;
use rialto_protocol::api::Check;
use rialto_test_support::{require_program, skip};

/// These workers start others, so they panic after those.
const OWNERS: [Name; 3] = [Name::TaskNetwork, Name::ImageStores, Name::LogReceivers];

#[test]
fn every_worker_works_again_after_a_panic_and_doctor_names_it() {
    if can_build().and(can_mirror()).map_err(skip).is_err() || !features::PROGRAMS.into_iter().all(require_program) {
        return;
    }
    let binaries = Binaries { rialtod: env!("CARGO_BIN_EXE_rialtod-panics").into(), ..Binaries::find().unwrap() };
    let mut lab = cluster::machines(5, &binaries).unwrap();
    lab.set_flags(&TLS_FLAGS);
    lab.set_flags(&["--encrypt", "always"]);
    features::prepare(&mut lab).unwrap();
    logs::create_forgotten_run(&binaries, lab.machine(0)).unwrap();
    cluster::bootstrap(&mut lab).unwrap();
    let servers = Servers::start(&lab).unwrap();
    let features = Features::create(&lab, &servers).unwrap();
    // This peer forms a cluster of its own. Only a member with a bootstrap address runs the discovery.
    lab.machine_mut(OUTSIDE).start(&["--executor", "null"]).unwrap();
    lab.machine_mut(OUTSIDE).stop(TIMEOUT).unwrap();
    let own = lab.machine(OUTSIDE).address().to_string();
    lab.machine_mut(OUTSIDE).start(&["--executor", "null", "--bootstrap", &own]).unwrap();
    let spare = format!("services:\n  main: {{{}, x-rialto: {{tier: spare}}}}\n", user::SLEEPER);
    user::deploy(&lab, "default", "spare", &spare).unwrap();
    let processes = child_processes(&lab);

    let others = Name::ALL.iter().copied().filter(|name| !OWNERS.contains(name));
    make_panic(&lab, others.collect());
    make_panic(&lab, OWNERS.into());

    assert_eq!(child_processes(&lab), processes);
    lab.machine(OUTSIDE).done(&["run", "host", "true"]).unwrap();
    for machine in &lab.machines()[..3] {
        features.check(machine, &servers, now()).unwrap();
    }
    features.check_transfers(lab.machine(0), &servers).unwrap();
    check_new_work(&lab);
    pools::check_join(&mut lab, &features.pool_request).unwrap();
}

/// Makes each of these workers panic on every machine that runs it, and waits for its next success.
fn make_panic(lab: &Lab, mut waiting: BTreeSet<Name>) {
    let mut injected = Vec::new();
    let inject = || {
        for machine in &lab.machines()[..=OUTSIDE] {
            let checks: Vec<Check> = machine.json(&["doctor", "--workers"])?;
            for name in &waiting {
                if find(&checks, *name).is_some_and(|check| check.text.starts_with("running")) {
                    let socket = machine.data().with_extension("panics");
                    UnixDatagram::unbound()?.send_to(name.as_str().as_bytes(), socket)?;
                    injected.push((machine, *name));
                }
            }
        }
        waiting.retain(|name| injected.iter().all(|(_, done)| done != name));
        ensure!(waiting.is_empty(), "no machine runs {waiting:?}");
        Ok(())
    };
    retry_slowly("each worker of the table", inject).unwrap();
    for machine in &lab.machines()[..=OUTSIDE] {
        let own = injected.iter().filter(|(at, _)| at.name() == machine.name());
        let names: Vec<Name> = own.map(|(_, name)| *name).collect();
        retry_slowly(&format!("the workers of {}", machine.name()), || have_recovered(machine, &names)).unwrap();
    }
}

/// Like [`retry`], for attempts that start the CLI. They would otherwise keep a core busy while the workers wait.
fn retry_slowly(goal: &str, mut attempt: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    retry(goal, || attempt().inspect_err(|_| std::thread::sleep(Duration::from_millis(500))))
}

fn have_recovered(machine: &Machine, names: &[Name]) -> anyhow::Result<()> {
    let report = machine.cli(&["doctor", "--no-probe"])?.stdout;
    let metrics = machine.metrics()?;
    for name in names.iter().map(|name| name.as_str()) {
        let row = report.lines().find(|row| row.contains(&format!(" worker {name} "))).unwrap_or_default();
        let parts = ["warning", "running", "a test has injected this panic"];
        ensure!(parts.iter().all(|part| row.contains(part)), "doctor says of {name}: {row}");
        let value = |metric: &str| metrics[&format!("rialto_worker_{metric}{{worker=\"{name}\"}}")];
        ensure!(value("panics_total") == 1.0 && value("failing") == 0.0, "{row}");
        ensure!(value("last_success_timestamp_seconds") > value("last_error_timestamp_seconds"), "{row}");
    }
    Ok(())
}

fn find(checks: &[Check], name: Name) -> Option<&Check> {
    checks.iter().find(|check| check.name.strip_prefix("worker ") == Some(name.as_str()))
}

/// The proxy and the tunnel of each machine, and the two copies of the mirror.
fn child_processes(lab: &Lab) -> BTreeSet<i32> {
    let list = || {
        let mut pids = BTreeSet::new();
        for name in ["rialto-proxy", "rialto-tunnel", "rialto-volume"] {
            pids.extend(lab.machines()[..3].iter().flat_map(|machine| machine.processes_named(name)));
        }
        ensure!(pids.len() == 8, "{pids:?}");
        Ok(pids)
    };
    retry("the child processes", list).unwrap()
}

/// Uses images, the task network, locks, namespaces and disk limits for the first time.
fn check_new_work(lab: &Lab) {
    let machine = lab.machine(0);
    lab.import_web(0).unwrap();
    lab.deploy_web(1).unwrap();
    lab.machine(2).serves(WEB, REPLICAS, TIMEOUT).unwrap();
    data::hold_lock(machine, "nightly").unwrap();
    Tenants::create(lab).unwrap();
    tenants::check_hard_limit(machine).unwrap();
    tenants::check_shipped_content(machine).unwrap();

    machine.done(&["namespace", "create", "small", "--allow", "image=host", "--limit", "disk=8m"]).unwrap();
    let app = format!("services:\n  main: {{{}, volumes: ['data:/v']}}\nvolumes: {{data: {{}}}}\n", user::SLEEPER);
    user::deploy(lab, "small", "filler", &app).unwrap();
    // The limit may end this command too.
    let fill = "head -c 12000000 /dev/urandom >/v/big";
    machine.cli(&["--namespace", "small", "exec", "filler.main.1", "--", "sh", "-c", fill]).unwrap();
    let is_stopped = || {
        let tasks = machine.done(&["--namespace", "small", "ps", "--all"])?.stdout;
        ensure!(tasks.contains("its namespace exceeded its disk limit"), "{tasks}");
        Ok(())
    };
    retry_slowly("the stop at the disk limit", is_stopped).unwrap();
}

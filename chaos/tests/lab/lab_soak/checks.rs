//! The conditions that must hold after the faults of a round have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use etcd_client::GetOptions;
use rialto_chaos::netns::{Lab, REPLICAS, WEB, run_within, until};
use rialto_protocol::api::App;

use super::PEERS;
use super::workload::{DATABASE, REQUEST_TIMEOUT, Workload, etcd, first_marker};
use crate::exactly;

/// The timeout until a cluster without faults has converged.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);

pub fn all(lab: &Lab, workload: &Workload) {
    let converged = || {
        // Each attempt starts many processes, which would compete with the peers.
        std::thread::sleep(Duration::from_millis(500));
        processes(workload)?;
        (0..PEERS).try_for_each(|at| peer(lab, at, workload).map_err(|fault| format!("m{}: {fault}", at + 1)))?;
        volume(lab, workload)?;
        workload.mirror.as_ref().map_or(Ok(()), |mirror| mirror.check(lab))
    };
    if let Err(error) = until("convergence", CONVERGENCE_TIMEOUT, converged) {
        let show = |command: &str| lab.machine(0).cli(&[command]).map(|output| output.stdout + &output.stderr);
        panic!("{error}\n{}{}", show("status").unwrap_or_default(), show("ps").unwrap_or_default());
    }
    for machine in lab.machines() {
        assert!(!machine.log().contains("panicked"), "{} panicked", machine.name());
    }
}

/// Checks that exactly the desired processes run, whatever the peers report.
fn processes(workload: &Workload) -> Result<(), String> {
    let mut running: BTreeMap<u64, usize> = BTreeMap::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        let marker = command.strip_prefix("sleep\0").and_then(|rest| rest.trim_end_matches('\0').parse::<u64>().ok());
        if let Some(marker) = marker.filter(|marker| marker / 1_000_000 == first_marker() / 1_000_000) {
            *running.entry(marker).or_insert(0) += 1;
        }
    }
    let desired: BTreeMap<u64, usize> =
        workload.apps.values().filter(|app| app.replicas > 0).map(|app| (app.marker, app.replicas)).collect();
    if running == desired { Ok(()) } else { Err(format!("the processes are {running:?} instead of {desired:?}")) }
}

/// Checks that a peer has every acknowledged change and lists exactly the desired tasks.
fn peer(lab: &Lab, at: usize, workload: &Workload) -> Result<(), String> {
    let machine = lab.machine(at);
    let status = machine.status().map_err(|error| error.to_string())?;
    if (status.machines_alive, status.machines_known) != (PEERS as u32, PEERS as u32) {
        return Err(format!("{} of {} machines are alive", status.machines_alive, status.machines_known));
    }
    let tasks = machine.ps().map_err(|error| error.to_string())?;
    if !exactly(&tasks, "shop", REPLICAS) {
        return Err("the tasks of shop differ".into());
    }
    route(lab, at)?;
    for (number, desired) in &workload.apps {
        let name = format!("app{number}");
        let app: App = machine.api(&format!("/v1/apps/{name}")).map_err(|error| error.to_string())?;
        let command = app.spec.services["s"].command.join(" ");
        if !command.ends_with(&format!("sleep {}", desired.marker)) || !exactly(&tasks, &name, desired.replicas) {
            return Err(format!("{name} is not {desired:?}: its command is `{command}`"));
        }
    }
    let stored = etcd(lab, at, async |client| client.get("soak/", Some(GetOptions::new().with_prefix())).await)?;
    let intact = stored.kvs().iter().filter(|entry| entry.key() == entry.value());
    let intact: BTreeSet<String> = intact.map(|entry| String::from_utf8_lossy(entry.key()).into_owned()).collect();
    // A linearizable read that lacks an acknowledged write is a fault at once.
    assert_eq!(workload.keys.difference(&intact).next(), None, "{} lost an etcd key", machine.name());
    Ok(())
}

/// Checks that a machine reaches every replica of the web app, and serves its route with a trusted certificate.
fn route(lab: &Lab, at: usize) -> Result<(), String> {
    let (machine, root) = (lab.machine(at), lab.folder().join("root.pem"));
    let serves = || {
        machine.serves(WEB, REPLICAS, REQUEST_TIMEOUT)?;
        fs::write(&root, machine.done(&["route", "root"])?.stdout).unwrap();
        let mut curl = machine.inside("curl");
        curl.args(["-fsS", "--noproxy", "*", "--connect-to", "::127.0.0.1:", "https://shop.localhost", "--cacert"]);
        run_within(curl.arg(&root), REQUEST_TIMEOUT)?.ok()
    };
    serves().map(drop).map_err(|error| error.to_string())
}

/// Checks that the database has only ever written to one volume.
fn volume(lab: &Lab, workload: &Workload) -> Result<(), String> {
    let volumes = (0..PEERS).flat_map(|at| fs::read_dir(lab.machine(at).data().join("volumes"))).flatten().flatten();
    let rows: Vec<String> = volumes.flat_map(|volume| fs::read_to_string(volume.path().join("data/rows"))).collect();
    let (first, last) = (format!("{}\n", first_marker()), format!("{}\n", workload.apps[&DATABASE].marker));
    match &rows[..] {
        [rows] if rows.starts_with(&first) && rows.ends_with(&last) => Ok(()),
        _ => Err(format!("the database's volumes hold {rows:?}")),
    }
}

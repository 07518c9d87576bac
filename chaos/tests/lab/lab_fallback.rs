//! The automatic fallback to VXLAN on a network that drops the packets of tasks.

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::Doctor;

use crate::{TIMEOUT, app_file, exactly, live, require_lab, wait_for_output};

const WEB: &str = "\
services:
  web:
    image: web
    ports: ['8080']
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
";

/// Without these flags, a pair whose plain paths are both silent moves to the encrypted tunnel.
const STAYS_PLAIN: [&str; 4] = ["--site", "lab", "--encrypt", "between-sites"];
const BLOCK_VXLAN: &str = "table ip wall { chain wall { type filter hook input priority 0; udp dport 4789 drop; }; }";

/// The path to each other machine, such as `m2 vxlan, m3 direct`.
fn paths(machine: &Machine) -> String {
    let mut links = machine.status().unwrap().links;
    links.sort_by(|one, other| one.machine.cmp(&other.machine));
    links.iter().map(|link| format!("{} {}", link.machine, link.path)).collect::<Vec<_>>().join(", ")
}

fn wait_for_paths(machine: &Machine, wanted: &str) {
    let probe = || Some(paths(machine)).filter(|found| found != wanted).map_or(Ok(()), Err);
    let (_, took) = until(&format!("{wanted} at {}", machine.name()), 2 * TIMEOUT, probe).unwrap();
    println!("{} has the paths {wanted} after {took:?}", machine.name());
}

fn wait_for_doctor(machine: &Machine, result: &str, text: &str) {
    until("the routing check", TIMEOUT, || {
        let checks = machine.api::<Doctor>("/v1/doctor").unwrap().checks;
        let check = checks.into_iter().find(|check| check.name == "routing").unwrap();
        if check.result == result && check.text.contains(text) { Ok(()) } else { Err(format!("{check:?}")) }
    })
    .unwrap();
}

/// Waits until the task on one machine gets a response from the task on another.
fn wait_for_traffic(lab: &Lab, from: &str, to: &str) {
    let rows = lab.machine(1).ps().unwrap();
    let on = |name: &str| live(&rows, "shop").into_iter().find(|row| row.machine.as_deref() == Some(name)).unwrap();
    let request = format!(
        "busybox printf 'GET / HTTP/1.0\\r\\n\\r\\n' | busybox nc -w 2 {} 8080",
        on(to).address.as_ref().unwrap()
    );
    let fetch = ["exec", on(from).task.as_str(), "--", "sh", "-c", request.as_str()];
    wait_for_output("a response", lab.machine(1), &fetch, |output| output.stdout.contains(&on(to).task));
}

fn nft(machine: &Machine, script: &str) {
    run_within(machine.inside("nft").arg(script), TIMEOUT).unwrap().ok().unwrap();
}

#[test]
fn only_the_pairs_whose_direct_route_fails_use_vxlan() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&STAYS_PLAIN);
    lab.filter_sources(0, 1).unwrap();
    lab.filter_sources(0, 2).unwrap();
    // The third machine does not answer through the tunnel, like a peer of protocol 2.
    nft(lab.machine(2), BLOCK_VXLAN);
    lab.found().unwrap();
    lab.import_web(0).unwrap();
    lab.machine(0).set_up(&["deploy", "--app", "shop", "-f", &app_file(&lab, "shop", WEB).to_string_lossy()]).unwrap();
    lab.machine(1).ps_until("three tasks", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();

    wait_for_paths(lab.machine(0), "m2 vxlan, m3 direct");
    wait_for_paths(lab.machine(1), "m1 vxlan, m3 direct");
    wait_for_traffic(&lab, "m1", "m2");
    wait_for_traffic(&lab, "m2", "m1");
    wait_for_traffic(&lab, "m2", "m3");
    wait_for_doctor(lab.machine(1), "ok", "direct routing fails to m1");
    wait_for_doctor(lab.machine(0), "warning", "neither path answers probes to m3");
    assert_eq!(paths(lab.machine(2)), "m1 direct, m2 direct");

    nft(lab.machine(2), "delete table ip wall");
    wait_for_paths(lab.machine(0), "m2 vxlan, m3 vxlan");
    wait_for_paths(lab.machine(2), "m1 vxlan, m2 direct");
    wait_for_traffic(&lab, "m3", "m1");

    // A restarted peer keeps its decisions. On the repaired network, a new trial would choose direct routes.
    lab.heal().unwrap();
    lab.machine_mut(0).stop(TIMEOUT).unwrap();
    lab.machine_mut(0).start(&[]).unwrap();
    let first = || Some(paths(lab.machine(0))).filter(|found| !found.is_empty()).ok_or_else(String::new);
    assert_eq!(until("the first routes", TIMEOUT, first).unwrap().0, "m2 vxlan, m3 vxlan");
    wait_for_traffic(&lab, "m1", "m2");
}

#[test]
#[ignore = "waits for timeouts"]
fn lab_examples_a_pair_follows_changes_of_the_network() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.set_flags(&STAYS_PLAIN);
    lab.found().unwrap();
    let wait_for_both = |lab: &Lab, path: &str| {
        wait_for_paths(lab.machine(0), &format!("m2 {path}"));
        wait_for_paths(lab.machine(1), &format!("m1 {path}"));
    };
    wait_for_both(&lab, "direct");
    // Let the first probes succeed.
    std::thread::sleep(TIMEOUT / 6);
    lab.filter_sources(0, 1).unwrap();
    wait_for_both(&lab, "vxlan");

    lab.heal().unwrap();
    std::thread::sleep(TIMEOUT / 2);
    assert_eq!([0, 1].map(|at| paths(lab.machine(at))), ["m2 vxlan", "m1 vxlan"], "a working tunnel stays");
    nft(lab.machine(1), BLOCK_VXLAN);
    std::thread::sleep(TIMEOUT);
    wait_for_both(&lab, "direct");
    for machine in lab.machines() {
        until("the removal of the tunnel", TIMEOUT, || {
            let links =
                run_within(machine.inside("ip").args(["link", "show", "type", "vxlan"]), TIMEOUT).unwrap().stdout;
            if links.is_empty() { Ok(()) } else { Err(links) }
        })
        .unwrap();
    }
}

//! The peer undoes what the host does to its network, and follows a DNS name to a new address.

use rialto_chaos::netns::{Machine, Site, run_within, until};

use super::{Connection, LONG, deploy_on, has_tun, in_sites};
use crate::{TIMEOUT, three};

pub(super) fn shell(machine: &Machine, script: &str) -> String {
    run_within(machine.inside("sh").args(["-ec", script]), TIMEOUT).unwrap().ok().unwrap().stdout
}

#[test]
fn routes_rules_addresses_and_interfaces_are_restored() {
    let Some(mut lab) = three().filter(|_| has_tun()) else { return };
    // The second machine reaches the first through VXLAN, and the third through the tunnel.
    for (at, flags) in [(0, ["--overlay", "always"]), (1, ["--overlay", "always"]), (2, ["--encrypt", "always"])] {
        lab.machine_mut(at).stop(TIMEOUT).unwrap();
        lab.machine_mut(at).start(&[&flags[..], &["--offload", "off"]].concat()).unwrap();
    }
    deploy_on(&lab, &["m2"]);
    super::wait_for_path(lab.machine(1), "m3", &serde_json::json!({"state": "ok", "encrypted": true}));
    let mut connections = [0, 2].map(|at| Connection::open(lab.machine(at), "m2"));
    let machine = lab.machine(1);
    let rules = shell(machine, "ip rule");
    let each = |pattern: &str, command: &str| {
        format!("for link in $(ip -br link | grep -oE '^{pattern}[^ @]+'); do ip {command}; done")
    };
    for damage in [
        "ip route flush proto 82; ip rule flush protocol 82".to_owned(),
        each("rialto", "address flush dev $link"),
        each("rialto", "link set $link address 02:11:22:33:44:55"),
        each("rialto[wx]", "link set $link mtu 600"),
        each("(rialto|rt)", "link set $link down"),
        each("rt", "link set $link nomaster"),
        each("rialto", "link del $link"),
    ] {
        println!("{damage}");
        shell(machine, &damage);
        connections.iter_mut().for_each(Connection::exchange);
        let compare =
            || Some(shell(machine, "ip rule; ip -o link | grep 'mtu 600' || true")).filter(|now| *now != rules);
        until("the rules and the MTUs", LONG, || compare().map_or(Ok(()), Err)).unwrap();
    }
}

#[test]
fn a_name_leads_to_the_new_address_of_a_running_member() {
    let Some(mut lab) = in_sites(&[Site::Cloud, Site::Symmetric]) else { return };
    let (hosts, first) = (lab.folder().join("hosts"), lab.internet().public_address(0));
    std::fs::write(&hosts, format!("{first} office.test\n")).unwrap();
    shell(lab.machine(1), &format!("mount --bind {} /etc/hosts", hosts.display()));
    lab.machine_mut(0).start(&[]).unwrap();
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(1).start(&["--join", &token, "--bootstrap", "office.test"]).unwrap();
    lab.machine(0).sees(2, LONG).unwrap();
    deploy_on(&lab, &["m1"]);
    Connection::open(lab.machine(1), "m1");

    lab.internet().change_address(0).unwrap();
    std::fs::write(&hosts, format!("{} office.test\n", lab.internet().public_address(0))).unwrap();
    Connection::open(lab.machine(1), "m1");
    (0..2).for_each(|at| _ = lab.machine(at).sees(2, LONG).unwrap());
}

//! Machines on one segment use the tunnel only on request.

use std::net::UdpSocket;

use serde_json::json;

use super::{Connection, deploy_on, has_tun, tunnels, wait_for_path};
use crate::{TIMEOUT, three};

#[test]
fn a_lan_has_no_tunnel_until_a_machine_asks_for_encryption() {
    let Some(mut lab) = three().filter(|_| has_tun()) else { return };
    deploy_on(&lab, &["m2"]);
    Connection::open(lab.machine(2), "m2");
    let plain = json!({"state": "ok", "kind": "direct", "encrypted": false, "site": "default"});
    wait_for_path(lab.machine(2), "m2", &plain);
    for machine in lab.machines() {
        assert!(tunnels(machine).is_empty(), "{}", machine.name());
        machine.within(|| UdpSocket::bind("0.0.0.0:7400")).unwrap().unwrap();
    }

    assert_eq!(lab.machine_mut(2).stop(TIMEOUT).unwrap(), 0);
    lab.machine_mut(2).start(&["--encrypt", "always"]).unwrap();
    let encrypted = json!({"state": "ok", "kind": "direct", "transport": "udp", "encrypted": true});
    wait_for_path(lab.machine(2), "m2", &encrypted);
    wait_for_path(lab.machine(1), "m3", &encrypted);
    wait_for_path(lab.machine(0), "m2", &plain);
    Connection::open(lab.machine(2), "m2");
}

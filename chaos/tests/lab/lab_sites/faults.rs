//! Connections between sites outlast changes of the network and of the tunnel's process.

use std::net::UdpSocket;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{Binaries, Machine, Site};
use serde_json::json;

use super::{Connection, LONG, assert_private, deploy_on, form, in_sites, tunnels, wait_for_path, wait_until};
use crate::TIMEOUT;

fn dropped_packets(machine: &Machine) -> f64 {
    let metrics = machine.metrics().unwrap();
    metrics.iter().filter(|(name, _)| name.starts_with("rialto_tunnel_dropped_packets")).map(|(_, count)| count).sum()
}

#[test]
fn a_connection_outlasts_a_restart_an_upgrade_a_crash_and_a_new_address() {
    let Some(mut lab) = in_sites(&[Site::Cloud, Site::Cone, Site::Symmetric]) else { return };
    let capture = lab.internet().capture().unwrap();
    form(&mut lab, 3);
    // A peer without tasks would end its tunnel when it stops.
    deploy_on(&lab, &["m2", "m3"]);
    let mut connection = Connection::open(lab.machine(1), "m3");
    let [first] = tunnels(lab.machine(1))[..] else { panic!("m2 has one tunnel") };

    assert_eq!(lab.machine_mut(1).stop(TIMEOUT).unwrap(), 0);
    connection.exchange();
    lab.machine_mut(1).start(&[]).unwrap();
    wait_for_path(lab.machine(1), "m3", &json!({"state": "ok"}));
    connection.exchange();
    assert_eq!(tunnels(lab.machine(1)), [first]);

    // A file that this process writes could be open in another test's child, and could then not be executed.
    let (built, rialtod) = (Binaries::find().unwrap(), lab.folder().join("rialtod"));
    assert!(Command::new("cp").arg(&built.rialtod).arg(&rialtod).status().unwrap().success());
    lab.machine_mut(1).kill_peer();
    lab.machine_mut(1).set_binaries(Binaries { rialtod, ..built });
    lab.machine_mut(1).start(&[]).unwrap();
    wait_until("the new tunnel", || {
        connection.exchange();
        matches!(tunnels(lab.machine(1))[..], [new] if new != first)
    });
    connection.exchange();

    kill(Pid::from_raw(tunnels(lab.machine(1))[0]), Signal::SIGKILL).unwrap();
    connection.exchange();
    lab.internet().change_address(2).unwrap();
    connection.exchange();
    lab.internet().limit_mtu(2, 1280).unwrap();
    connection.exchange();

    // A stranger sends every kind of WireGuard message, and bytes that are none.
    let (before, cloud) = (dropped_packets(lab.machine(0)), lab.internet().public_address(0));
    let forge = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for (kind, length) in [(1, 148), (2, 92), (3, 64), (4, 32), (4, 1200), (5, 100), (255, 1)] {
            let packet: Vec<u8> = [kind, 0, 0, 0].into_iter().chain(std::iter::repeat(7)).take(length).collect();
            socket.send_to(&packet, (cloud, 7400)).unwrap();
        }
    };
    lab.internet().entrance().within(forge).unwrap();
    wait_until("the count of forged packets", || dropped_packets(lab.machine(0)) >= before + 7.0);
    connection.exchange();

    // The removed machine's tunnel keeps running with its key.
    lab.machine_mut(1).kill_peer();
    lab.machine(0).done(&["machine", "rm", "--force", "--yes", "m2"]).unwrap();
    wait_until("the loss of access", || !connection.is_answered());
    assert_private(&capture.finish());
}

#[test]
fn pairs_punch_through_nat_or_use_another_relay_or_tcp() {
    let sites = [Site::Public, Site::Public, Site::Cone, Site::Symmetric, Site::Cone];
    let Some(mut lab) = in_sites(&sites) else { return };
    let capture = lab.internet().capture().unwrap();
    form(&mut lab, 4);
    wait_for_path(lab.machine(2), "m4", &json!({"state": "ok", "kind": "relayed"}));
    let token = lab.machine(2).invite(&[]).unwrap();
    lab.machine_mut(4).start(&["--join", &token]).unwrap();
    lab.machine(0).sees(5, LONG).unwrap();
    wait_for_path(lab.machine(4), "m3", &json!({"state": "ok", "kind": "direct", "encrypted": true}));

    deploy_on(&lab, &["m3"]);
    let mut connections = [3, 4].map(|from| Connection::open(lab.machine(from), "m3"));
    let relay = wait_for_path(lab.machine(3), "m3", &json!({"state": "ok", "kind": "relayed"}))["relay"].clone();
    let relay = lab.index_of(relay.as_str().unwrap()).unwrap();
    lab.die(relay).unwrap();
    connections.iter_mut().for_each(Connection::exchange);
    wait_for_path(lab.machine(3), "m3", &json!({"state": "ok", "relay": lab.machine(1 - relay).name()}));

    lab.internet().filter(4, Some("meta l4proto udp")).unwrap();
    connections[1].exchange();
    wait_for_path(lab.machine(4), "m3", &json!({"state": "ok", "kind": "relayed", "transport": "tcp"}));

    lab.die(1 - relay).unwrap();
    let is_silent = |status: serde_json::Value| {
        let mut paths = status["paths"].as_array().into_iter().flatten();
        paths.any(|path| path["machine"] == "m3" && path["state"] != "ok")
    };
    wait_until("the report of the dead path", || lab.machine(3).json(&["status"]).is_ok_and(is_silent));
    assert_private(&capture.finish());
}

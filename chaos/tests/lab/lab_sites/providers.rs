//! Servers form a cluster with only a token, in the networks of providers and behind a home's router.

use std::net::{Ipv4Addr, UdpSocket};

use rialto_chaos::netns::{Capture, Lab, Machine, Provider, Site, run_within, until};
use serde_json::json;

use super::{Connection, LONG, MARKER, deploy_on, form, has_tun, in_sites, is_readable, wait_for_path};
use crate::lab_routes::deploy;
use crate::{TIMEOUT, require_lab, wait_for_output};

const WEB: &str = "services:\n  web: {<<: *backend, deploy: {replicas: 3}, ports: ['8080:8000']}";

/// A script that sends requests until one fails, each on a connection of its own.
fn requests(host: &str) -> String {
    format!("for _ in $(seq 15); do curl -sm3 --noproxy '*' http://{host}/{MARKER} || break; done")
}

fn at(provider: Provider, machines: usize) -> Option<Lab> {
    (require_lab() && has_tun()).then(|| Lab::at(provider, machines).unwrap())
}

fn ip(machine: &Machine, arguments: &str) -> String {
    run_within(machine.inside("ip").args(arguments.split(' ')), TIMEOUT).unwrap().ok().unwrap().stdout
}

/// Checks that a task reaches the tasks of all three machines through its service, and so does a published port.
fn assert_shares_load(lab: &Lab) {
    deploy(lab, "shop", WEB);
    let has_all =
        |responses: &str| ["m1", "m2", "m3"].iter().all(|name| responses.contains(&format!("machine: {name}")));
    let script = requests("web:8000");
    for task in ["shop.web.1", "shop.web.2", "shop.web.3"] {
        let fetch = ["exec", task, "--", "sh", "-c", &script];
        wait_for_output("a response from each machine", lab.machine(0), &fetch, |output| has_all(&output.stdout));
    }
    // The client is on the machine, so that its own requests stay out of the capture.
    let script = requests(&format!("{}:8080", lab.machine(0).address()));
    until("a response from each machine at the port", LONG, || {
        let output = run_within(lab.machine(0).inside("sh").args(["-c", &script]), LONG);
        let responses = output.map_err(|error| error.to_string())?.stdout;
        if has_all(&responses) { Ok(()) } else { Err(responses) }
    })
    .unwrap();
}

/// Asserts that the capture works, and that it shows no data of tasks and no VXLAN.
fn assert_nothing_plain(lab: &Lab, capture: Capture) {
    let (stranger, control) = (Ipv4Addr::new(192, 0, 2, 9), b"a-capture-sees-plain-text");
    lab.machine(0).within(|| UdpSocket::bind("0.0.0.0:0")?.send_to(control, (stranger, 9))).unwrap().unwrap();
    // The packet passes the routers meanwhile.
    lab.machine(0).status().unwrap();
    let packets = capture.finish();
    assert!(packets.iter().any(|packet| packet.ends_with(control)));
    let is_vxlan = |packet: &[u8]| {
        packet.len() > 24 && packet[0] == 0x45 && packet[9] == 17 && packet[22..24] == 4789_u16.to_be_bytes()
    };
    for packet in packets {
        assert!(!is_readable(&packet) && !is_vxlan(&packet), "plain text: {}", packet.escape_ascii());
    }
}

/// Forms a cluster of three servers, and checks it.
fn rented(provider: Provider, prepare: impl FnOnce(&Lab)) -> Option<Lab> {
    let mut lab = at(provider, 3)?;
    prepare(&lab);
    let capture = lab.datacentre().capture().unwrap();
    form(&mut lab, 3);
    assert_shares_load(&lab);
    assert_nothing_plain(&lab, capture);
    Some(lab)
}

// Rented servers share their load only if they measure a round trip of at most 5 ms, so these three tests are timed.
#[test]
fn timed_servers_at_hetzner_share_load_over_their_private_network() {
    let Some(lab) = rented(Provider::Hetzner, |_| {}) else { return };
    for (from, to) in [(0, 1), (2, 0), (1, 2)] {
        let address = format!("{}:7400", lab.datacentre().private_address(to));
        wait_for_path(lab.machine(from), lab.machine(to).name(), &json!({"encrypted": true, "address": address}));
    }
}

#[test]
fn timed_servers_at_google_take_a_range_outside_of_their_network() {
    let Some(mut lab) = rented(Provider::Google, |_| {}) else { return };
    let addresses =
        |lab: &Lab| Vec::from_iter(lab.machine(2).ps().unwrap().into_iter().map(|task| task.address.unwrap()));
    let before = addresses(&lab);
    assert!(before.iter().all(|address| address.starts_with("10.11")), "{before:?}");
    assert_eq!(lab.machine_mut(2).stop(TIMEOUT).unwrap(), 0);
    lab.machine_mut(2).start(&[]).unwrap();
    Connection::open(lab.machine(2), "m1");
    assert_eq!(addresses(&lab), before);
    assert!(ip(lab.machine(2), "route get 10.214.0.99").contains("via 10.214.0.1 dev eth0"));
}

#[test]
fn timed_servers_at_aws_move_to_the_tunnel_if_their_security_group_drops_vxlan() {
    let Some(lab) = rented(Provider::Aws, |lab| lab.datacentre().filter("udp dport 4789").unwrap()) else { return };
    // These two share a subnet.
    wait_for_path(lab.machine(0), "m2", &json!({"state": "ok", "encrypted": true, "site": "default"}));
}

#[test]
fn servers_at_home_share_load_behind_their_router() {
    let Some(mut lab) = in_sites(&[Site::Cone, Site::Beside(0), Site::Beside(0)]) else { return };
    let capture = lab.internet().capture().unwrap();
    form(&mut lab, 3);
    assert_shares_load(&lab);
    assert_nothing_plain(&lab, capture);
}

#[test]
fn a_named_site_is_plain_only_while_its_private_network_works() {
    let Some(mut lab) = at(Provider::Hetzner, 2) else { return };
    lab.set_flags(&["--site", "cloud"]);
    let capture = lab.datacentre().capture().unwrap();
    form(&mut lab, 2);
    deploy_on(&lab, &["m2"]);
    let mut connection = Connection::open(lab.machine(0), "m2");
    let private = lab.datacentre().private_address(1).to_string();
    wait_for_path(lab.machine(0), "m2", &json!({"state": "ok", "transport": "vxlan", "address": private}));

    lab.machines().iter().for_each(|machine| drop(ip(machine, "link set eth1 down")));
    connection.is_answered();
    wait_for_path(lab.machine(0), "m2", &json!({"state": "ok", "encrypted": true}));
    Connection::open(lab.machine(0), "m2");
    assert_nothing_plain(&lab, capture);
}

#[test]
fn a_join_that_would_cut_a_host_off_is_refused_with_a_cure_that_works() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    ip(lab.machine(1), "address add 10.212.0.5/20 dev eth0");
    lab.machine_mut(0).start(&[]).unwrap();
    deploy_on(&lab, &["m1"]);
    let token = lab.machine(0).invite(&[]).unwrap();
    let refusal = lab.machine_mut(1).start(&["--join", &token]).unwrap_err().to_string();
    assert!(refusal.contains("overlaps 10.212.0.0/20") && refusal.contains("--task-range 10.112.0.0/12"), "{refusal}");
    assert_eq!(lab.machine(0).machines().unwrap().len(), 1);

    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
    lab.machine_mut(0).start(&["--task-range", "10.112.0.0/12"]).unwrap();
    // The peer keeps the range without the flag.
    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
    lab.machine_mut(0).start(&[]).unwrap();
    deploy_on(&lab, &["m1"]);
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(1).start(&["--join", &token]).unwrap();
    Connection::open(lab.machine(1), "m1");
    let fetch = ["exec", "shop.on-m1.1", "--", "sh", "-c", &requests("on-m1:8000")];
    wait_for_output("a response from the service", lab.machine(1), &fetch, |output| {
        output.stdout.contains("machine: m1")
    });
}

//! Everything between machines works through NAT, and nobody between the sites can read it.

use std::net::{TcpStream, UdpSocket};

use rialto_chaos::netns::{Machine, Site, can_mirror, run_within};
use serde_json::json;

use super::{
    LONG, MARKER, assert_private, form, in_sites, is_readable, service_on, wait_for_path, wait_for_voters, wait_until,
};
use crate::lab_routes::client::Client;
use crate::lab_routes::deploy;
use crate::{app_file, wait_for_output};

const ETCD: &str = "127.0.0.1:2379";

/// The tasks of `pictures` need an image that only one home has at first. The task of `db` fills its volume.
const DATA: &str = r#"
services:
  pictures:
    image: web
    deploy: {placement: {constraints: [node.hostname == m3]}}
  db:
    image: host
    command: [sh, -c, 'cd /srv/data; test -e text || { yes MARKER | head -c 300000 >text; sync text; }; echo MARKER; exec sleep 1d']
    init: true
    volumes: ['data:/srv/data']
    deploy: {placement: {constraints: [node.hostname != m1]}}
volumes:
  data: {x-rialto: OPTIONS}
"#;

fn etcdctl(machine: &Machine, arguments: &[&str]) -> Option<String> {
    let mut command = machine.inside("etcdctl");
    let output = run_within(command.env("ETCDCTL_API", "3").args(["--endpoints", ETCD]).args(arguments), LONG);
    output.unwrap().ok().ok().map(|output| output.stdout)
}

#[test]
fn a_public_a_cone_and_a_symmetric_site_form_one_private_cluster() {
    let Some(mut lab) = in_sites(&[Site::Public, Site::Cone, Site::Symmetric]) else { return };
    lab.set_flags(&["--etcd", ETCD]);
    let (capture, cloud) = (lab.internet().capture().unwrap(), lab.machine(0).address());
    lab.machine(1).within(|| UdpSocket::bind("0.0.0.0:0")?.send_to(MARKER.as_bytes(), (cloud, 9))).unwrap().unwrap();
    lab.machine(1).within(|| TcpStream::connect((cloud, 9))).unwrap().unwrap_err();
    assert!(capture.finish().iter().any(|packet| is_readable(packet)), "a capture sees plain text");

    let capture = lab.internet().capture().unwrap();
    form(&mut lab, 3);
    let [first, cone, symmetric] = [0, 1, 2].map(|at| lab.machine(at));
    let relayed = json!({"state": "ok", "kind": "relayed", "relay": "m1", "encrypted": true});
    assert!(wait_for_path(cone, "m3", &relayed)["round_trip_ms"].is_number());
    wait_for_path(symmetric, "m2", &relayed);
    wait_for_path(first, "m3", &json!({"state": "ok", "kind": "direct", "transport": "udp", "encrypted": true}));

    // A task reaches a service in the other home, and the public machine serves it over HTTPS.
    let served = service_on("m3", "x-rialto: {routes: [{host: home.test, port: 8000}]}");
    deploy(&lab, "shop", &format!("services:\n{}{served}", service_on("m2", "")));
    let fetch =
        ["exec", "shop.on-m2.1", "--", "curl", "-sm5", "--noproxy", "*", &format!("http://on-m3:8000/{MARKER}")];
    wait_for_output("a response from the other home", symmetric, &fetch, |output| output.stdout.contains(MARKER));
    let client = Client::new(&lab, 1).trusting_cluster(first);
    assert_eq!(client.until_status(cloud, &format!("https://home.test/{MARKER}"), 200).field("machine"), "m3");

    wait_for_voters(cone);
    wait_until("a write to etcd", || etcdctl(cone, &["put", "key", MARKER]).is_some());
    wait_until("a read from etcd", || etcdctl(symmetric, &["get", "key"]).is_some_and(|value| value.contains(MARKER)));
    wait_for_output("a lock", symmetric, &["lock", "door", "--", "true"], |output| output.code == 0);

    lab.import_web(1).unwrap();
    let deploy_data = |options: &str| {
        let file = app_file(&lab, "data", &DATA.replace("MARKER", MARKER).replace("OPTIONS", options));
        first.set_up(&["deploy", "--yes", "--app", "data", "-f", &file.to_string_lossy()]).unwrap();
    };
    let wait_for_data = |at: &Machine| {
        let count = ["exec", "data.db.1", "--", "sh", "-c", "wc -c </srv/data/text"];
        wait_for_output("the volume's data", at, &count, |output| output.stdout.trim() == "300000");
    };
    deploy_data("{}");
    for machine in [cone, symmetric] {
        wait_for_output("the log", machine, &["logs", "data.db"], |output| output.stdout.contains(MARKER));
    }
    let volume: serde_json::Value = first.json(&["volume", "inspect", "data/data"]).unwrap();
    let (source, target) = if volume["machine"] == "m2" { (cone, symmetric) } else { (symmetric, cone) };
    source.done(&["volume", "move", "data/data", "--to", target.name()]).unwrap();
    wait_for_data(source);
    if can_mirror().map_err(rialto_test_support::skip).is_ok() {
        deploy_data("{copies: 2, size: 64m}");
        first.healthy_mirror("data/data", LONG).unwrap();
        wait_for_data(source);
    }

    let warns = |output: &rialto_chaos::netns::Output| output.code == 0 && output.stdout.contains("only relay");
    wait_for_output("the doctor's report", cone, &["doctor"], warns);
    assert_private(&capture.finish());
}

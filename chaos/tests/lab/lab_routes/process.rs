//! The proxy's process: its ports, its way through the network rules, and its life across restarts and upgrades.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{Binaries, Machine, until};

use super::backend_file;
use super::client::Client;
use crate::lab_namespace_network::PROBE;
use crate::{TIMEOUT, assert_code_is_locked, cluster_of, in_namespace, tool, wait_for_output};

/// The routed task has no route to any machine. Both tasks are confined, and only the first machine runs any.
const APP: &str = "networks: {back: {internal: true}}
services:
  web:
    <<: *backend
    networks: [back]
    deploy: {placement: {constraints: [node.hostname == m1]}}
    x-rialto: {routes: [{host: shop.test, port: 8000, plain_http: true}]}
  visitor:
    <<: *backend
    deploy: {placement: {constraints: [node.hostname == m1]}}";
const URL: &str = "http://shop.test/";

fn shell(machine: &Machine, command: &str) -> String {
    let output = machine.inside("sh").args(["-ec", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn wait_until(what: &str, mut is_met: impl FnMut() -> bool) {
    until(what, 3 * TIMEOUT, || is_met().then_some(()).ok_or_else(|| "not yet".to_owned())).unwrap();
}

fn proxies(machine: &Machine) -> Vec<i32> {
    machine.processes_named("rialto-proxy")
}

fn has_free_ports(machine: &Machine) -> bool {
    machine.within(|| [80, 443].iter().all(|port| TcpListener::bind(("0.0.0.0", *port)).is_ok())).unwrap()
}

/// Sends a request on an open connection.
fn assert_served(connection: &mut BufReader<TcpStream>) {
    connection.get_mut().write_all(b"GET / HTTP/1.1\r\nhost: shop.test\r\n\r\n").unwrap();
    let head: Vec<String> = connection.lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(head.first().is_some_and(|status| status.contains(" 200 ")), "{head:?}");
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    connection.read_exact(&mut vec![0; length.unwrap()]).unwrap();
}

#[test]
fn every_machine_serves_a_route_across_crashes_restarts_and_upgrades() {
    let Some(_) = tool("ufw") else { return };
    let Some(mut lab) = cluster_of(3, 4) else { return };
    let (client, addresses) = (Client::new(&lab, 3), [0, 1, 2, 3].map(|at| lab.machine(at).address()));
    assert!(lab.machines().iter().all(|machine| has_free_ports(machine) && proxies(machine).is_empty()));

    // Another program has a port of m2, and the default policy of m3 admits only the peer.
    let taken = lab.machine(1).within(|| TcpListener::bind("0.0.0.0:443")).unwrap().unwrap();
    let own = lab.folder().join("ufw").display().to_string();
    let enable = format!(
        "mkdir -p {own}/applications.d; cp -L /usr/share/ufw/*.rules /usr/share/ufw/ufw.conf /etc/default/ufw {own}
         mount --bind {own} /etc/ufw; mount --bind {own}/ufw /etc/default/ufw
         ufw logging off; ufw allow 7400/tcp; ufw reject 443/tcp; ufw --force enable"
    );
    shell(lab.machine(2), &enable);
    let first = lab.machine(0);
    first.done(&["namespace", "create", "team"]).unwrap();
    first.done(&["namespace", "set", "team", "--domain", "shop.test", "--allow", "image=host"]).unwrap();
    let file = backend_file(&lab, "shop", APP);
    in_namespace(first, "team", &["deploy", "--yes", "-f", &file.to_string_lossy()]).ok().unwrap();
    for address in &addresses[..3] {
        assert_eq!(client.until_status(*address, URL, 200).field("x-forwarded-for"), addresses[3].to_string());
    }
    let connect = |to: usize, port: u16| lab.machine(3).within(|| TcpStream::connect((addresses[to], port))).unwrap();
    assert!(connect(2, 443).is_err(), "an explicit rule closes the port");
    let is_reported = || {
        let warnings = first.status().unwrap().warnings;
        warnings.iter().any(|warning| warning.starts_with("the proxy on m2 cannot listen on"))
    };
    wait_until("the report of the port", is_reported);
    drop(taken);
    wait_until("the end of the report", || !is_reported());
    connect(1, 443).unwrap();
    let targets = [0, 1].map(|at| format!("{}:80", addresses[at]));
    let probe = ["--namespace", "team", "exec", "shop.visitor.1", "--", "perl", "-MIO::Socket::IP", "-MIO::Select"];
    let probe = [&probe[..], &["-e", PROBE, &targets[0], &targets[1]]].concat();
    wait_for_output("a task's connections", first, &probe, |output| output.stdout.matches("=open").count() == 2);

    let [killed] = proxies(lab.machine(1))[..] else { panic!("m2 has one proxy") };
    let status = std::fs::read_to_string(format!("/proc/{killed}/status")).unwrap();
    for line in
        ["Uid:\t65534\t65534\t65534", "CapPrm:\t0000000000000000", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1"]
    {
        assert!(status.contains(line), "{line} in {status}");
    }
    assert_code_is_locked(killed);
    kill(Pid::from_raw(killed), Signal::SIGKILL).unwrap();
    wait_until("the end of the proxy", || !proxies(lab.machine(1)).contains(&killed));
    let mut connection = BufReader::new(connect(1, 80).unwrap());
    assert_served(&mut connection);
    let before = proxies(lab.machine(1));

    // The peer leaves the routes to other machines in place, although it has no task.
    assert_eq!(lab.machine_mut(1).stop(TIMEOUT).unwrap(), 0);
    assert_eq!(client.get(addresses[1], URL).unwrap().status, 200);
    assert_served(&mut connection);
    lab.machine_mut(1).start(&["--https", "0.0.0.0:8443"]).unwrap();
    let listens = |port: u16| lab.machine(1).within(|| TcpStream::connect(("127.0.0.1", port))).unwrap().is_ok();
    wait_until("the new port", || listens(8443) && !listens(443));
    assert_served(&mut connection);
    assert_eq!(proxies(lab.machine(1)), before);
    drop(connection);

    let built = Binaries::find().unwrap();
    let rialtod = lab.folder().join("rialtod");
    // A file that this process writes could be open in another test's child, and could then not be executed.
    assert!(std::process::Command::new("cp").arg(&built.rialtod).arg(&rialtod).status().unwrap().success());
    lab.machine_mut(1).kill_peer();
    lab.machine_mut(1).set_binaries(Binaries { rialtod: rialtod.clone(), ..built });
    lab.machine_mut(1).spawn(&[]).unwrap();
    wait_until("the replacement", || {
        assert_eq!(client.get(addresses[1], URL).unwrap().status, 200);
        matches!(proxies(lab.machine(1))[..], [new] if new != before[0])
    });

    let second = lab.machine(1);
    shell(second, &format!("{} --config /dev/null --stop-tasks --data {}", rialtod.display(), second.data().display()));
    assert!(has_free_ports(second) && proxies(second).is_empty());
    in_namespace(lab.machine(0), "team", &["rm", "--yes", "shop"]).ok().unwrap();
    for machine in [lab.machine(0), lab.machine(2)] {
        wait_until("the end of the proxy", || has_free_ports(machine) && proxies(machine).is_empty());
    }
    wait_until("the closed firewall", || !shell(lab.machine(2), "iptables -S INPUT").contains("--dport 80 "));
}

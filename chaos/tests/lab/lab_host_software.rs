//! The task network beside the host's own software: `ufw`, dnsmasq, and programs that route.

use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, run_within, until};

use crate::{TIMEOUT, app_file, require_lab, wait_for_output};

/// How long a connection may take before its port counts as closed.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A web server on `SERVER`, and a client on each machine of the cluster.
const SHOP: &str = "\
services:
  web:
    image: host
    command: [busybox, httpd, -f, -p, '8080']
    stop_grace_period: 0s
    ports: [PORTS]
    deploy: {placement: {constraints: [node.hostname == SERVER]}}
  client:
    image: host
    command: [sleep, '600']
    stop_grace_period: 0s
    deploy: {replicas: CLIENTS, placement: {max_replicas_per_node: 1}}
";

/// Runs a shell command in the machine's namespaces and returns its output.
fn shell(machine: &Machine, command: &str) -> String {
    run_within(machine.inside("sh").args(["-ec", command]), 4 * TIMEOUT).unwrap().ok().unwrap().stdout
}

/// Deploys [`SHOP`] on the first `peers` machines, with its server on the last of them.
fn deploy(lab: &Lab, peers: usize, ports: &[u16]) {
    let ports: Vec<String> = ports.iter().map(|port| format!("'{port}:8080'")).collect();
    let text = SHOP.replace("PORTS", &ports.join(", ")).replace("CLIENTS", &peers.to_string());
    let file = app_file(lab, "shop", &text.replace("SERVER", lab.machine(peers - 1).name()));
    lab.machine(0).set_up(&["deploy", "--app", "shop", "-f", &file.to_string_lossy()]).unwrap();
}

/// Waits until a command succeeds in each of the first `clients` client tasks.
fn clients_can(lab: &Lab, clients: usize, command: &str) {
    for slot in 1..=clients {
        let arguments = ["exec", &format!("shop.client.{slot}"), "--", "sh", "-ec", command];
        wait_for_output(command, lab.machine(0), &arguments, |output| output.code == 0);
    }
}

/// Returns the `ports` of an address that accept no connection from `client`.
fn closed(client: &Machine, address: Ipv4Addr, ports: &[u16]) -> Vec<u16> {
    let try_port = |port: u16| TcpStream::connect_timeout(&(address, port).into(), CONNECT_TIMEOUT).err().map(|_| port);
    let try_all = || {
        std::thread::scope(|scope| {
            let attempts: Vec<_> = ports.iter().map(|port| scope.spawn(move || try_port(*port))).collect();
            attempts.into_iter().filter_map(|attempt| attempt.join().unwrap()).collect()
        })
    };
    client.within(try_all).unwrap()
}

fn wait_until_closed(client: &Machine, address: Ipv4Addr, ports: &[u16], expected: &[u16]) {
    let probe = || match closed(client, address, ports) {
        found if found == expected => Ok(()),
        found => Err(format!("{found:?}")),
    };
    until(&format!("exactly {expected:?} closed at {address} for {}", client.name()), TIMEOUT, probe).unwrap();
}

#[test]
fn explicit_ufw_rules_close_published_ports_and_its_default_policy_closes_none() {
    if !require_lab() {
        return;
    }
    if !std::path::Path::new("/usr/share/ufw").exists() {
        return rialto_test_support::skip("ufw is missing; scripts/setup installs it");
    }
    let mut lab = Lab::new(4).unwrap();
    let (address, stranger, friend) = (lab.machine(0).address(), lab.machine(2).address(), lab.machine(3).address());
    // The machine gets its own configuration of `ufw`.
    let own = lab.folder().join("ufw").display().to_string();
    let set_up = format!(
        "mkdir -p {own}/applications.d; cp -L /usr/share/ufw/*.rules /usr/share/ufw/ufw.conf /etc/default/ufw {own}
         mount --bind {own} /etc/ufw; mount --bind {own}/ufw /etc/default/ufw
         ufw logging off; ufw allow 7400; ufw deny 18001/tcp; ufw --force enable"
    );
    shell(lab.machine(0), &set_up);
    lab.found_with(2).unwrap();
    let ports: Vec<u16> = (18_000..=18_008).collect();
    deploy(&lab, 2, &[&ports[..], &[8080, 18_009]].concat());
    wait_until_closed(lab.machine(2), address, &ports, &[18_001]);

    let rules = format!(
        "ufw reject 18002; ufw deny 18003:18004/tcp; ufw allow from {friend} to any port 18005; ufw deny 18005
         ufw deny from {stranger} to any port 18006; ufw deny in on eth0 to any port 18007
         ufw deny in on eth1 to any port 18008; ufw deny 18000/udp; ufw limit 18009/tcp; ufw deny 8080; ufw deny 53"
    );
    shell(lab.machine(0), &rules);
    let check = |lab: &Lab| {
        wait_until_closed(lab.machine(2), address, &ports, &ports[1..8]);
        wait_until_closed(lab.machine(3), address, &ports, &[18_001, 18_002, 18_003, 18_004, 18_007]);
        clients_can(lab, 2, "for name in web 1.web; do curl -s -m 5 http://$name:8080/; done");
    };
    check(&lab);
    wait_until_closed(lab.machine(2), lab.machine(1).address(), &ports, &[]);
    let error_at = |port: u16| {
        let connect = || TcpStream::connect_timeout(&(address, port).into(), TIMEOUT).err().map(|error| error.kind());
        lab.machine(2).within(connect).unwrap()
    };
    let refused = Some(std::io::ErrorKind::ConnectionRefused);
    assert_eq!(error_at(18_002), refused);
    assert_eq!(error_at(18_009), None);
    let is_limited = || (error_at(18_009) == refused).then_some(()).ok_or_else(String::new);
    until("the limit", TIMEOUT, is_limited).unwrap();

    shell(lab.machine(0), "ufw default reject incoming; ufw default reject routed; ufw reload");
    check(&lab);
    shell(lab.machine(0), "ufw delete deny 18001/tcp");
    wait_until_closed(lab.machine(2), address, &ports, &ports[2..8]);
    shell(lab.machine(0), "ufw disable");
    wait_until_closed(lab.machine(2), address, &ports, &[]);
}

#[test]
fn a_machine_routes_for_its_neighbours_only_if_the_host_enables_that() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    let set = |lab: &Lab, setting: &str| shell(lab.machine(0), &format!("sysctl {setting}"));
    set(&lab, "net.ipv4.ip_forward=0");
    lab.found_with(1).unwrap();
    deploy(&lab, 1, &[18_000]);

    // m3 moves behind m1. A bridge on m1 also connects it to m2 directly.
    let (address, peer) = (lab.machine(0).address(), lab.machine(0).pid().unwrap());
    let link = |name: &str, outer: &str, own: &str| {
        format!(
            "ip link add name {name} type veth peer name {outer} netns {peer}
             ip address add {own}/24 dev {name}; ip link set {name} up"
        )
    };
    let (routed, bridged) = (Ipv4Addr::new(198, 51, 100, 2), Ipv4Addr::new(203, 0, 113, 3));
    shell(lab.machine(1), &link("eth2", "port2", "203.0.113.2"));
    shell(lab.machine(1), &format!("ip route add {routed} via {address}"));
    shell(lab.machine(2), &link("eth2", "port3", &bridged.to_string()));
    shell(lab.machine(2), &link("eth1", "eth1", &routed.to_string()));
    shell(lab.machine(2), "ip link set eth0 down; ip route add default via 198.51.100.1");
    shell(
        lab.machine(0),
        "ip address add 198.51.100.1/24 dev eth1; ip link set eth1 up; ip link add br0 up type bridge
         ip link set port2 up master br0; ip link set port3 up master br0",
    );
    let _server = lab.machine(2).within(|| TcpListener::bind("0.0.0.0:9000")).unwrap().unwrap();
    let check = |lab: &Lab, routes: bool| {
        wait_until_closed(lab.machine(1), address, &[18_000], &[]);
        wait_until_closed(lab.machine(2), address, &[18_000], &[]);
        wait_until_closed(lab.machine(1), bridged, &[9_000], &[]);
        wait_until_closed(lab.machine(1), routed, &[9_000], if routes { &[] } else { &[9_000] });
    };
    let restart = |lab: &mut Lab, routes: bool| {
        assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
        check(lab, routes);
        lab.machine_mut(0).start(&[]).unwrap();
        // A task starts only after the rules are loaded.
        lab.machine(0).done(&["run", "host", "--", "grep", "-x", "1", "/proc/sys/net/ipv4/ip_forward"]).unwrap();
        check(lab, routes);
    };
    check(&lab, false);
    restart(&mut lab, false);
    set(&lab, "net.ipv4.ip_forward=1");
    check(&lab, true);
    restart(&mut lab, true);
    set(&lab, "net.ipv4.ip_forward=0");
    check(&lab, false);
    set(&lab, "net.ipv4.conf.eth0.forwarding=1 net.ipv4.conf.eth1.forwarding=1");
    check(&lab, true);
}

#[test]
fn service_names_work_beside_dnsmasq_whichever_starts_first() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let start_dnsmasq = |machine: &Machine| {
        let options = ["--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--pid-file="];
        let mut dnsmasq = machine.inside("dnsmasq");
        let server = dnsmasq.args(options).arg("--address=/host.test/192.0.2.7").stdin(Stdio::null()).spawn().unwrap();
        let dig = format!("dig +short +time=1 +tries=1 @{} host.test || true", machine.address());
        let answers = || Some(shell(machine, &dig)).filter(|found| found.trim() == "192.0.2.7").ok_or("silent".into());
        until("an answer of dnsmasq", TIMEOUT, answers).unwrap();
        server
    };
    let lookups = "getent hosts web; dig +tcp +short web.shop.rialto.internal | grep '^10'";
    let first = start_dnsmasq(lab.machine(0));
    lab.found().unwrap();
    deploy(&lab, 2, &[18_000]);
    clients_can(&lab, 2, lookups);
    let second = start_dnsmasq(lab.machine(1));
    clients_can(&lab, 2, lookups);
    for mut server in [first, second] {
        server.kill().unwrap();
        server.wait().unwrap();
    }

    // The peer reports a program that holds its own port.
    assert_eq!(lab.machine_mut(1).stop(TIMEOUT).unwrap(), 0);
    let _holder = lab.machine(1).within(|| UdpSocket::bind("0.0.0.0:335")).unwrap().unwrap();
    lab.machine_mut(1).start(&[]).unwrap();
    let warns = |text: &str| text.contains("cannot resolve names") && text.contains(":335");
    wait_for_output("the warning", lab.machine(1), &["status"], |output| {
        warns(&output.stdout) || warns(&output.stderr)
    });
}

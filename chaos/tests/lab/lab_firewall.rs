//! Apps stay isolated when another program changes the nftables rules.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{Machine, until};

use crate::{TIMEOUT, app_file, cluster_of, live};

/// A server that appends a byte to `/tmp/received` for each datagram, and replies.
const SERVER: &str = r#"
services:
  main:
    image: host
    stop_grace_period: 0s
    command:
      - perl
      - -MIO::Socket::INET
      - -e
      - $$s = IO::Socket::INET->new(Proto => "udp", LocalPort => 9000); open F, ">/tmp/received"; syswrite(F, "x"), $$s->send("!") while defined $$s->recv($$_, 9)
"#;
/// A client that sends datagrams of one flow to `SERVER_ADDRESS` for ever.
const CLIENT: &str = r#"
services:
  main:
    image: host
    stop_grace_period: 0s
    command:
      - perl
      - -MIO::Socket::INET
      - -e
      - $$s = IO::Socket::INET->new(Proto => "udp", PeerAddr => "SERVER_ADDRESS:9000"); $$s->send("?"), select(undef, undef, undef, 0.01) while 1
"#;
/// The time within which the rules must be back.
const RESTORED_WITHIN: Duration = Duration::from_secs(1);

/// Runs a shell command in the machine's namespaces and returns its output.
fn shell(machine: &Machine, command: &str) -> String {
    let output = machine.inside("sh").args(["-c", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn timed_changed_rules_are_restored_and_connections_from_the_gap_end() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let deploy = |app: &str, text: &str| {
        machine
            .done(&["deploy", "--detach", "--app", app, "-f", &app_file(&lab, app, text).to_string_lossy()])
            .unwrap();
        let runs = |rows: &[_]| live(rows, app).iter().any(|row| row.state == "running");
        let (rows, _) = machine.ps_until(app, TIMEOUT, runs).unwrap();
        live(&rows, app)[0].address.clone().unwrap()
    };
    let server = deploy("server", SERVER);
    deploy("client", &CLIENT.replace("SERVER_ADDRESS", &server));
    let table = shell(machine, "nft list tables | grep -o 'ip rialto_.*'").trim().to_owned();
    // A reload can change the order of chains and elements.
    let rules = || shell(machine, &format!("nft list table {table} 2>&1 | tr -s ' \\t,' '\\n' | sort"));
    let received =
        || machine.done(&["exec", "server.main.1", "--", "cat", "/tmp/received"]).map(|output| output.stdout.len());
    let original = rules();
    assert!(!machine.log().contains("restoring"), "the peer's own changes are no damage");

    for change in [
        "nft flush ruleset".to_owned(),
        format!("nft delete table {table}"),
        format!("nft flush chain {table} forward"),
        format!("nft flush set {table} machines"),
        format!("nft flush map {table} guarded"),
        format!("nft insert rule {table} inward accept"),
        format!(
            "nft delete rule {table} inward handle $(nft -a list chain {table} inward | awk '$1 == \"drop\" {{ print $NF }}')"
        ),
        format!("nft add table {table} '{{ flags dormant; }}'"),
    ] {
        shell(machine, &change);
        let restored = || if rules() == original { Ok(()) } else { Err("the rules differ".into()) };
        let (_, took) = until(&change, RESTORED_WITHIN, restored).unwrap();
        println!("restored {took:?} after {change}");
    }

    // With the peer paused, the gap lasts until the flow is established.
    let before = received().unwrap();
    let peer = Pid::from_raw(machine.pid().unwrap() as i32);
    kill(peer, Signal::SIGSTOP).unwrap();
    shell(machine, &format!("nft flush chain {table} forward; sleep 0.5"));
    kill(peer, Signal::SIGCONT).unwrap();
    let stops = || {
        let first = received().unwrap();
        std::thread::sleep(Duration::from_millis(300));
        assert!(first > before, "the client reached the server during the gap");
        if received().unwrap() == first { Ok(()) } else { Err("the server still receives datagrams".into()) }
    };
    until("the end of the flow", TIMEOUT, stops).unwrap();

    // The peer also restores its rules in the host's firewall, well before its periodic check.
    if shell(machine, "iptables -V 2>&1 || true").contains("nf_tables") {
        for change in ["iptables -P FORWARD DROP", "iptables -F"] {
            shell(machine, change);
            let is_open = || shell(machine, "iptables -S").contains("connmark").then_some(()).ok_or("closed".into());
            until(change, 3 * RESTORED_WITHIN, is_open).unwrap();
        }
    }
}

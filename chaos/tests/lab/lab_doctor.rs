//! `rialto doctor` on healthy and on broken hosts, and the cures that `--fix` applies.

use std::net::{TcpStream, UdpSocket};
use std::process::{Child, Stdio};

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::ProbeCheck;

use crate::{TIMEOUT, app_file, cluster_of, require_lab, three};

const NETWORK_CHECKS: [&str; 5] = ["service-name", "task-address", "service-address", "published-port", "peer-port"];
const WEB: &str = "\
services:
  web: {image: host, command: [busybox, httpd, -f, -p, '8080'], ports: ['18000:8080'], stop_grace_period: 0s}
";

pub fn shell(machine: &Machine, command: &str) -> String {
    run_within(machine.inside("sh").args(["-ec", command]), 4 * TIMEOUT).unwrap().ok().unwrap().stdout
}

/// Runs `rialto doctor` on the machine itself.
fn doctor(machine: &Machine, flags: &[&str]) -> Output {
    let command = machine.cli_command(&["doctor"]);
    run_within(machine.inside(command.get_program()).args(command.get_args()).args(flags), 6 * TIMEOUT).unwrap()
}

/// Repeats `doctor` until it has each of these checks, given as a result, a name and a part of the text. It must exit
/// with 1 exactly if one of them is a failure.
pub fn wait_for(machine: &Machine, expected: &[(&str, &str, &str)]) -> Vec<ProbeCheck> {
    let probe = || {
        let output = doctor(machine, &["-o", "json"]);
        let checks: Vec<ProbeCheck> = serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
        let has = |(result, name, text): &(&str, &str, &str)| {
            checks.iter().any(|check| check.result == *result && check.name == *name && check.text.contains(text))
        };
        let code = i32::from(expected.iter().any(|(result, ..)| *result == "failed"));
        if expected.iter().all(has) && output.code == code { Ok(checks) } else { Err(format!("{checks:#?}")) }
    };
    until(&format!("{expected:?} at {}", machine.name()), 2 * TIMEOUT, probe).unwrap().0
}

fn wait_until_healthy(machine: &Machine, machines: usize) {
    let ran = format!("ran on {machines} of {machines}");
    let expected: Vec<_> =
        NETWORK_CHECKS.iter().map(|name| ("ok", *name, "")).chain([("ok", "probe", &*ran)]).collect();
    wait_for(machine, &expected);
}

/// Repeats `--fix` until it has applied a command with this text.
fn fix(machine: &Machine, text: &str) {
    let applies = || {
        let output = doctor(machine, &["--fix", "--yes"]);
        if output.stderr.contains(text) && output.stderr.contains("applied") {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    };
    until(&format!("the cure {text} on {}", machine.name()), 2 * TIMEOUT, applies).unwrap();
}

fn deploy_web(lab: &Lab) {
    lab.machine(0).set_up(&["deploy", "--app", "shop", "-f", &app_file(lab, "shop", WEB).to_string_lossy()]).unwrap();
}

/// Fails with the links, tables, chains and listening sockets of probes. The machine must run no task.
fn is_clean(machine: &Machine) -> Result<(), String> {
    // Each list has its own pattern, because the end of a MAC address can match that of a port.
    let list = "ip -o link | grep ': rt' || true
        nft list chains | grep -E 'rialtop_|door_|service_' || true
        ss -Hltn | grep -E ':3([01].|2[0-6]).. ' || true";
    Some(shell(machine, list)).filter(|found| !found.is_empty()).map_or(Ok(()), Err)
}

fn wait_until_clean(lab: &Lab) {
    until("the end of all probes", TIMEOUT, || lab.machines().iter().try_for_each(is_clean)).unwrap();
}

#[test]
fn concurrent_probes_pass_on_a_healthy_cluster_and_leave_nothing_behind() {
    let Some(lab) = three() else { return };
    wait_until_healthy(lab.machine(0), 3);
    // Neither a drain nor the rules that separate namespaces keep a probe from running.
    lab.machine(0).done(&["namespace", "create", "team"]).unwrap();
    lab.machine(0).done(&["machine", "drain", "m3"]).unwrap();
    std::thread::scope(|scope| {
        for machine in [0, 0, 2].map(|at| lab.machine(at)) {
            scope.spawn(move || wait_until_healthy(machine, 3));
        }
    });
    wait_until_clean(&lab);
    assert!(lab.machine(0).json::<Vec<serde_json::Value>>(&["ps", "-a"]).unwrap().is_empty());
}

#[test]
#[ignore = "waits for probes to expire"]
fn probes_end_without_their_client_or_their_coordinator() {
    let Some(mut lab) = three() else { return };
    wait_until_healthy(lab.machine(0), 3);
    // The probes keep running while they wait for an answer.
    shell(lab.machine(1), "nft 'add table ip wall { chain wall { type filter hook forward priority 0; drop; }; }'");
    let start = |lab: &Lab| {
        let mut command = lab.machine(0).cli_command(&["doctor"]);
        let client = Daemon(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        until("a running probe", TIMEOUT, || is_clean(lab.machine(1)).err().ok_or_else(String::new)).unwrap();
        client
    };
    drop(start(&lab));
    wait_until_clean(&lab);
    let _client = start(&lab);
    lab.machine_mut(0).kill_peer();
    // Meanwhile another program takes the port of the DNS server for tasks.
    let taken = lab.machine(0).within(|| UdpSocket::bind("0.0.0.0:335")).unwrap().unwrap();
    lab.machine_mut(0).start(&[]).unwrap();
    wait_until_clean(&lab);

    shell(lab.machine(1), "nft delete table ip wall");
    wait_for(lab.machine(1), &[("failed", "service-name", "stop the program")]);
    drop(taken);
    lab.die(2).unwrap();
    wait_for(lab.machine(0), &[("ok", "probe", "ran on 2 of"), ("ok", "task-address", "")]);
}

#[test]
fn a_closed_firewall_is_named_from_any_machine_and_fixed_only_on_its_own() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    // The pair stays on VXLAN while that is silent.
    lab.set_flags(&["--overlay", "always", "--site", "lab", "--encrypt", "between-sites"]);
    lab.found().unwrap();
    let (healthy, broken) = (lab.machine(0), lab.machine(1));
    wait_until_healthy(healthy, 2);
    shell(
        broken,
        "nft 'add table inet wall {
           chain input {
             type filter hook input priority 0; policy drop; iif lo accept; tcp flags & (syn | ack) != syn accept;
           }
           chain forward { type filter hook forward priority 0; ip saddr != 192.0.2.99 reject; }
         }'",
    );
    let rules = shell(broken, "nft list table inet wall");
    let checks = wait_for(
        healthy,
        &[
            ("failed", "service-name", "inet wall input on m2 blocks the DNS queries"),
            ("failed", "task-address", "inet wall input on m2 closes the tunnel's UDP port 4789"),
            ("failed", "task-address", "inet wall forward on m2 blocks the traffic of tasks"),
            ("failed", "peer-port", "inet wall input on m2 closes the peer's TCP port 7400"),
        ],
    );
    assert!(checks.iter().filter_map(|check| check.cure.as_ref()).all(|cure| cure.machine == "m2"), "{checks:#?}");
    // On a slow host, a run may skip the machine or end without a cure.
    let wait_for_text = |machine: &Machine, flags: &[&str], text: &str| {
        let probe = || match doctor(machine, flags) {
            output if output.stdout.contains(text) || output.stderr.contains(text) => Ok(()),
            output => Err(format!("{output:?}")),
        };
        until(text, 4 * TIMEOUT, probe).unwrap();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| wait_for_text(healthy, &["--fix", "--yes"], "On m2 (not this machine)"));
        wait_for_text(broken, &["--fix"], "add --yes");
    });
    assert_eq!(shell(broken, "nft list table inet wall"), rules);
    let is_cured = || {
        let output = doctor(broken, &["--fix", "--yes"]);
        (output.code == 0 && output.stdout.contains("ran on 2 of 2")).then_some(()).ok_or(format!("{output:?}"))
    };
    until("the cures", 4 * TIMEOUT, is_cured).unwrap();
    wait_until_healthy(healthy, 2);

    shell(healthy, "ip rule add ipproto udp dport 4789 blackhole");
    wait_for(healthy, &[("failed", "task-address", "is silent; allow UDP 4789")]);
}

#[test]
fn a_machine_on_its_own_is_tested_from_stand_ins_for_other_hosts() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    shell(
        lab.machine(0),
        "sysctl net.ipv4.ip_forward=0; ip link add eth1 up type bridge; ip address add 198.51.100.1/24 dev eth1",
    );
    lab.found().unwrap();
    deploy_web(&lab);
    let machine = lab.machine(0);
    wait_until_healthy(machine, 1);
    // The host that runs the test may be configured as a router, and then nothing is tested.
    let is_tested = |checks: Vec<ProbeCheck>| checks.iter().any(|check| check.name == "forwarding");
    if is_tested(wait_for(machine, &[("ok", "probe", "ran on 1")])) {
        wait_for(machine, &[("ok", "forwarding", "")]);
        shell(machine, "sysctl net.ipv4.ip_forward=1");
        wait_for(machine, &[("warning", "forwarding", "sysctl net.ipv4.ip_forward=0")]);
        // The table of a release that enabled the setting has no chain `routing`.
        lab.machine_mut(0).kill_peer();
        let table = shell(lab.machine(0), "nft list tables | grep -o 'ip rialto_.*'");
        shell(lab.machine(0), &format!("nft rename chain {} routing older", table.trim()));
        lab.machine_mut(0).start(&[]).unwrap();
        wait_for(lab.machine(0), &[("failed", "forwarding", "sysctl net.ipv4.ip_forward=0")]);
        shell(lab.machine(0), "sysctl net.ipv4.ip_forward=0");
    }

    let machine = lab.machine(0);
    shell(
        machine,
        "nft 'add table ip wall {
           chain ports { type filter hook prerouting priority -200; tcp dport 18000 drop; }
           chain names { type nat hook prerouting priority -150; udp dport 53 redirect to 5353; }
         }'",
    );
    let expected = [
        ("failed", "service-name", "redirects or filters port 53"),
        ("warning", "published-port", "ip wall ports on m1 closes the published port 18000"),
    ];
    assert!(wait_for(machine, &expected).iter().all(|check| check.cure.is_none()));
    shell(machine, "nft delete table ip wall; iptables -I FORWARD -p tcp -j DROP");
    fix(machine, "-I FORWARD -o rialto-");
    wait_until_healthy(machine, 1);
}

#[test]
fn a_missing_memory_controller_has_its_cure_in_every_command() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let controllers = lab.folder().join("controllers").display().to_string();
    let hide = format!(
        "if mountpoint -q /sys/fs/cgroup/memory; then umount -l /sys/fs/cgroup/memory
         else echo cpu pids >{controllers}; mount --bind {controllers} /sys/fs/cgroup/cgroup.controllers; fi"
    );
    shell(lab.machine(0), &hide);
    lab.found_with(1).unwrap();
    let (machine, cure) = (lab.machine(0), "add cgroup_enable=memory to /boot/firmware/cmdline.txt");
    wait_for(machine, &[("failed", "cgroups", cure), ("failed", "executor", cure), ("warning", "probe", "skipped")]);
    let file = app_file(&lab, "shop", WEB).display().to_string();
    for command in [&["run", "host", "true"][..], &["deploy", "--app", "shop", "-f", &file]] {
        let output = machine.cli(command).unwrap();
        assert!(output.code != 0 && output.stderr.contains(cure) && !output.stderr.contains("lower"), "{output:?}");
    }

    let token = machine.invite(&[]).unwrap();
    lab.machine_mut(1).start(&["--join", &token]).unwrap();
    wait_for(lab.machine(1), &[("warning", "probe", cure), ("ok", "task-address", "")]);
    wait_for(lab.machine(0), &[("failed", "cgroups", cure), ("ok", "probe", "ran on 1 of 1")]);
}

/// A program that is killed at the end of a test.
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Starts `firewalld` with its default settings, and with a system bus and a configuration of the machine's own.
fn start_firewalld(lab: &Lab, machine: &Machine) -> [Daemon; 2] {
    const BUS: &str = "<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context='default'>\
        <allow user='*'/><allow own='*'/><allow send_destination='*'/><allow receive_sender='*'/></policy></busconfig>";
    let own = lab.folder().join(format!("firewalld-{}", machine.name())).display().to_string();
    shell(
        machine,
        &format!(
            "mkdir -p {own}/bus /run/dbus; mount --bind {own}/bus /run/dbus; cp /etc/firewalld/firewalld.conf {own}"
        ),
    );
    std::fs::write(format!("{own}/bus.conf"), BUS).unwrap();
    let start = |line: String, is_ready: &str| {
        let daemon =
            Daemon(machine.inside("sh").args(["-c", &format!("exec {line} >/dev/null 2>&1")]).spawn().unwrap());
        let probe = || run_within(machine.inside("sh").args(["-c", is_ready]), TIMEOUT).and_then(Output::ok);
        until(&line, 4 * TIMEOUT, || probe().map_err(|error| error.to_string())).unwrap();
        daemon
    };
    [
        start(format!("dbus-daemon --nofork --config-file={own}/bus.conf"), "test -S /run/dbus/system_bus_socket"),
        start(format!("firewalld --nofork --nopid --system-config={own} --log-file={own}/log"), "firewall-cmd --state"),
    ]
}

#[test]
#[ignore = "firewalld is slow to start and to reload"]
fn firewalld_needs_a_policy_and_ufw_an_open_port() {
    let Some(lab) = cluster_of(2, 3) else { return };
    if !["/usr/sbin/firewalld", "/usr/share/ufw"].iter().all(|path| std::path::Path::new(path).exists()) {
        return rialto_test_support::skip("firewalld or ufw is missing; scripts/setup installs them");
    }
    deploy_web(&lab);
    let (first, second) = (lab.machine(0), lab.machine(1));
    let _daemons = start_firewalld(&lab, first);
    let bridge = shell(first, "ip -o link | grep -oE 'rialto-[0-9a-f]{8}' | head -1");
    shell(
        first,
        &format!("firewall-cmd --permanent --zone=trusted --add-interface={}; firewall-cmd --reload", bridge.trim()),
    );
    let wait_for_warning = |is_expected: bool| {
        let probe = || {
            let warnings = first.status().unwrap().warnings;
            let has_it = warnings.iter().any(|warning| warning.contains("--add-egress-zone=rialto"));
            if has_it == is_expected { Ok(()) } else { Err(format!("{warnings:?}")) }
        };
        until("the check of firewalld", TIMEOUT, probe).unwrap();
    };
    wait_for_warning(true);
    wait_for(second, &[("failed", "task-address", "firewalld on m1"), ("failed", "peer-port", "firewalld on m1")]);
    fix(first, "--add-egress-zone=rialto");
    wait_until_healthy(second, 2);
    wait_for_warning(false);

    let own = lab.folder().join("ufw").display().to_string();
    let enable = format!(
        "mkdir -p {own}/applications.d; cp -L /usr/share/ufw/*.rules /usr/share/ufw/ufw.conf /etc/default/ufw {own}
         mount --bind {own} /etc/ufw; mount --bind {own}/ufw /etc/default/ufw
         ufw logging off; ufw deny 7400/tcp; ufw deny 18000/tcp; ufw route deny proto tcp to any; ufw --force enable"
    );
    shell(second, &enable);
    let closed = ("warning", "published-port", "ufw on m2 closes the published port 18000");
    wait_for(first, &[closed, ("failed", "peer-port", "ufw on m2"), ("failed", "task-address", "ufw on m2")]);
    fix(second, "ufw allow in 7400/tcp");
    wait_for(first, &[closed, ("ok", "peer-port", ""), ("ok", "task-address", "")]);
    shell(second, "ufw allow 18000/tcp");
    wait_until_healthy(first, 2);
    for address in [first.address(), second.address()] {
        lab.machine(2).within(|| TcpStream::connect_timeout(&(address, 18_000).into(), TIMEOUT)).unwrap().unwrap();
    }
}

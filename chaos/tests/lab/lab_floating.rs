//! A floating address on real machines, as a host outside the cluster sees it.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::FloatingAddressRow;

use crate::{TIMEOUT, app_file, cluster_of, exactly, wait_for_output};

/// The host outside the cluster.
const OUTSIDE: usize = 3;

/// A task on every machine that returns what it receives.
const ECHO: &str = r#"
services:
  echo:
    image: host
    stop_grace_period: 0s
    command:
      - /usr/bin/python3
      - -c
      - |
        import socketserver as s, threading
        class Tcp(s.StreamRequestHandler):
            def handle(self):
                for line in self.rfile: self.wfile.write(line)
        def udp(request, client, _): request[1].sendto(request[0], client)
        threading.Thread(target=s.UDPServer(("", 80), udp).serve_forever).start()
        s.ThreadingTCPServer(("", 80), Tcp).serve_forever()
    ports: ["18000:80", "18000:80/udp", "FLOATING:18001:80"]
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
"#;

fn floating(lab: &Lab) -> Ipv4Addr {
    Ipv4Addr::from_bits(lab.machine(0).address().to_bits() + 99)
}

fn shell(machine: &Machine, line: &str) -> String {
    run_within(machine.inside("sh").args(["-c", line]), TIMEOUT).unwrap().ok().unwrap().stdout
}

fn mac(machine: &Machine) -> String {
    shell(machine, "ip -br link show eth0").split_whitespace().nth(2).unwrap().into()
}

/// Waits until the kernel of exactly one machine among `among` has the address, and the outside host sends to it.
fn holder(lab: &Lab, among: &[usize]) -> usize {
    let (address, outside) = (floating(lab), lab.machine(OUTSIDE));
    let probe = || {
        let has = |at: &usize| !shell(lab.machine(*at), &format!("ip addr show to {address}")).is_empty();
        let holders: Vec<usize> = among.iter().copied().filter(has).collect();
        let cached = shell(outside, &format!("ip neigh show {address}"));
        match holders[..] {
            [holder] if cached.is_empty() || cached.contains(&mac(lab.machine(holder))) => Ok(holder),
            _ => Err(format!("{holders:?} have it, and the cache has {cached}")),
        }
    };
    until("one holder", 2 * TIMEOUT, probe).unwrap().0
}

fn others(than: usize) -> [usize; 2] {
    [(than + 1) % 3, (than + 2) % 3]
}

fn echoes(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.write_all(b"hello\n")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    if line == "hello\n" { Ok(()) } else { Err(std::io::Error::other(line)) }
}

/// Waits until the outside host reaches a task through the address.
fn connect(lab: &Lab, port: u16) -> TcpStream {
    let to = (floating(lab), port).into();
    let attempt = || {
        let stream = TcpStream::connect_timeout(&to, Duration::from_millis(500))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        echoes(&stream).map(|()| stream)
    };
    let attempt = || lab.machine(OUTSIDE).within(attempt).unwrap().map_err(|error| error.to_string());
    until("a connection", 2 * TIMEOUT, attempt).unwrap().0
}

/// Waits until a machine reports the address with this holder and this many machines on standby.
fn settled(lab: &Lab, at: usize, holder: usize, standby: u32) {
    let probe = || match lab.machine(at).json::<Vec<FloatingAddressRow>>(&["address", "ls"]).as_deref() {
        Ok([row]) if row.machine.as_deref() == Some(lab.machine(holder).name()) && row.standby == standby => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("the report of the holder", 2 * TIMEOUT, probe).unwrap();
}

#[test]
fn a_floating_address_outlives_its_machine() {
    let Some(mut lab) = cluster_of(3, 4) else { return };
    let address = floating(&lab).to_string();
    let file = app_file(&lab, "echo", &ECHO.replace("FLOATING", &address));
    lab.machine(0).set_up(&["deploy", "--app", "echo", "-f", &file.to_string_lossy()]).unwrap();
    lab.machine(0).ps_until("the tasks", TIMEOUT, |rows| exactly(rows, "echo", 3)).unwrap();
    let own = lab.machine(0).cli(&["address", "add", &lab.machine(1).address().to_string()]).unwrap();
    assert!(own.code == 4 && own.stderr.contains("an address of the machine m2"), "{own:?}");

    // Another host has the address at first.
    let outside = lab.machine(OUTSIDE);
    shell(outside, &format!("ip addr add {address}/32 dev eth0"));
    let taken = lab.machine(0).cli(&["address", "add", &address]).unwrap();
    assert!(taken.code == 1 && taken.stderr.contains(&mac(outside)), "{taken:?}");
    shell(outside, &format!("ip addr del {address}/32 dev eth0"));
    let first = holder(&lab, &[0, 1, 2]);
    settled(&lab, first, first, 2);
    let stream = connect(&lab, 18_001);
    let socket = outside.within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap().unwrap();
    socket.connect((floating(&lab), 18_000)).and(socket.set_read_timeout(Some(Duration::from_secs(1)))).unwrap();
    let ask = || socket.send(b"?").and_then(|_| socket.recv(&mut [0; 1])).map_err(|error| error.to_string());
    until("a datagram", TIMEOUT, ask).unwrap();
    let metric = format!(r#"rialto_machine_floating_address{{machine="m{}",address="{address}"}}"#, first + 1);
    assert_eq!(lab.machine(first).metrics().unwrap()[&metric], 1.0);

    // A restart of the daemon keeps the address, but not for ever.
    lab.machine_mut(first).stop(TIMEOUT).unwrap();
    assert!(shell(lab.machine(first), &format!("ip addr show to {address}")).contains("dynamic"));
    echoes(&stream).unwrap();
    lab.machine_mut(first).start(&[]).unwrap();
    settled(&lab, first, first, 2);
    echoes(&stream).unwrap();

    lab.machine(first).done(&["machine", "drain", lab.machine(first).name()]).unwrap();
    let second = holder(&lab, &others(first));
    assert_eq!(holder(&lab, &[0, 1, 2]), second);
    connect(&lab, 18_000);
    lab.machine(first).done(&["machine", "undrain", lab.machine(first).name()]).unwrap();
    settled(&lab, first, second, 2);

    // Both sides of a partition hold the address, and one gives way afterwards.
    lab.isolate(second).unwrap();
    holder(&lab, &others(second));
    lab.heal().unwrap();
    let third = holder(&lab, &[0, 1, 2]);
    settled(&lab, third, third, 2);

    // With a long tolerance the address stays, although the cluster has marked its holder as down.
    let witness = others(third)[0];
    lab.machine(witness).done(&["machine", "tolerance", "--floating-address", "1h"]).unwrap();
    for at in others(third) {
        wait_for_output("the tolerance", lab.machine(at), &["machine", "tolerance"], |all| all.stdout.contains("3600"));
    }
    lab.die(third).unwrap();
    for at in others(third) {
        wait_for_output("the loss", lab.machine(at), &["machine", "ls"], |all| all.stdout.contains(" down "));
        assert_eq!(shell(lab.machine(at), &format!("ip addr show to {address}")), "");
    }
    lab.machine(witness).done(&["machine", "tolerance", "--floating-address", "2s"]).unwrap();
    let fourth = holder(&lab, &others(third));
    let fifth = 3 - third - fourth;
    connect(&lab, 18_001);

    // The remaining machine uses a command, which fails at first. The holder then shuts down.
    let (script, moves) = (lab.folder().join("move.sh"), lab.folder().join("moves"));
    std::fs::write(&script, "echo no credentials >&2; exit 1").unwrap();
    lab.machine_mut(fifth).stop(TIMEOUT).unwrap();
    lab.machine_mut(fifth).start(&["--address-command", &format!("sh {}", script.display())]).unwrap();
    lab.machine(fourth).start_in_vain(&["--stop-tasks"], 2 * TIMEOUT).unwrap().ok().unwrap();
    assert_eq!(shell(lab.machine(fourth), &format!("ip addr show to {address}")), "");
    let last = lab.machine(fifth);
    wait_for_output("the failure", last, &["status"], |output| output.stdout.contains("status: 1: no credentials"));
    std::fs::write(script.with_extension("new"), format!(r#"echo "$@" >>{}"#, moves.display())).unwrap();
    std::fs::rename(script.with_extension("new"), &script).unwrap();
    settled(&lab, fifth, fifth, 0);
    assert!(std::fs::read_to_string(moves).unwrap().starts_with(&format!("{address} {}\n", last.name())));

    last.done(&["address", "rm", &address]).unwrap();
    let is_gone = || {
        Some(shell(last, &format!("ip addr show to {address}"))).filter(|shown| !shown.is_empty()).map_or(Ok(()), Err)
    };
    until("the removal", TIMEOUT, is_gone).unwrap();
    assert_eq!(last.cli(&["address", "rm", &address]).unwrap().code, 3);
}

/// Prints the time until the address accepts a connection again. The listener is the machines' API.
#[test]
#[ignore = "a measurement"]
fn the_failover_time_of_a_floating_address() {
    if !crate::require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--api", "0.0.0.0:7401"]);
    lab.found_with(3).unwrap();
    let to = (floating(&lab), 7_401).into();
    let answers = |lab: &Lab| {
        let attempt = || TcpStream::connect_timeout(&to, Duration::from_millis(20)).map_err(|error| error.to_string());
        lab.machine(OUTSIDE).within(|| until("a connection", 2 * TIMEOUT, attempt)).unwrap().unwrap();
    };
    lab.machine(0).done(&["address", "add", &floating(&lab).to_string()]).unwrap();
    let mut times = Vec::new();
    for round in 0..10 {
        let victim = holder(&lab, &[0, 1, 2]);
        (0..3).for_each(|at| settled(&lab, at, victim, 2));
        // Vary the moment within the intervals of the probes and the heartbeats.
        std::thread::sleep(Duration::from_millis(2_000 + 130 * round));
        answers(&lab);
        let began = Instant::now();
        lab.die(victim).unwrap();
        answers(&lab);
        times.push(began.elapsed());
        lab.revive(victim).unwrap();
    }
    times.sort();
    println!("failover of a floating address: median {:.2?}, all {times:.2?}", times[times.len() / 2]);
}

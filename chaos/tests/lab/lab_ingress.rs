//! Published ports: host addresses, ranges, the client's address, and connections to tasks that are gone.

use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, until};

use crate::{TIMEOUT, app_file, exactly, require_lab};

/// A task on `m2` that tells each client its address. A UDP reply also names the port that received the request.
const ECHO: &str = r#"
services:
  echo:
    image: host
    stop_grace_period: 1s
    command:
      - /usr/bin/python3
      - -c
      - |
        import select, socket
        udp = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(3)]
        for one, port in zip(udp, [12000, 12999, 11150]): one.bind(("", port))
        server, clients = socket.create_server(("", 80)), []
        while True:
            for ready in select.select([server, *udp], [], [])[0]:
                if ready is server:
                    client, (address, _) = server.accept()
                    client.send(f"{address}\n".encode())
                    clients.append(client)
                else:
                    sender = ready.recvfrom(9)[1]
                    ready.sendto(f"{sender[0]} {ready.getsockname()[1]}".encode(), sender)
    ports:
      - 18000:80
      - 127.0.0.1:18001:80
      - FIRST_MACHINE:18002:80
      - 10000-10999:12000-12999/udp
      - 11000-11199:11000-11199/udp
    deploy: {placement: {constraints: [node.hostname == m2]}}
"#;

/// Starts `ECHO` on a cluster whose machines filter reverse paths strictly. The last machine is outside the cluster.
fn echo_cluster(peers: usize, flags: &[&str]) -> Lab {
    let mut lab = Lab::new(peers + 1).expect("machines");
    lab.set_flags(flags);
    for machine in lab.machines() {
        machine.within(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1")).unwrap().unwrap();
    }
    lab.found_with(peers).expect("a cluster");
    let file = app_file(&lab, "net", &ECHO.replace("FIRST_MACHINE", &lab.machine(0).address().to_string()));
    lab.machine(0).set_up(&["deploy", "--app", "net", "-f", &file.to_string_lossy()]).unwrap();
    lab.machine(0).ps_until("the task", TIMEOUT, |rows| exactly(rows, "net", 1)).unwrap();
    lab
}

/// Connects to the task. Returns the connection and the client address that the task sees.
fn connect(from: &Machine, to: impl Into<SocketAddr>) -> std::io::Result<(TcpStream, String)> {
    let to = to.into();
    let stream = from.within(|| TcpStream::connect_timeout(&to, Duration::from_secs(2))).unwrap()?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut seen = String::new();
    BufReader::new(&stream).read_line(&mut seen)?;
    Ok((stream, seen.trim().into()))
}

/// Waits until a connection works.
fn connected(from: &Machine, to: impl Into<SocketAddr>) -> TcpStream {
    let to = to.into();
    until(&format!("a connection to {to}"), TIMEOUT, || connect(from, to).map_err(|error| error.to_string()))
        .unwrap()
        .0
        .0
}

fn is_refused(from: &Machine, to: impl Into<SocketAddr>) -> bool {
    connect(from, to).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Sends a datagram and returns the reply, which must come from `to`.
fn ask(client: &UdpSocket, to: SocketAddr) -> String {
    let mut reply = [0; 64];
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.send_to(b"?", to).unwrap();
    let (length, from) = client.recv_from(&mut reply).unwrap_or_else(|error| panic!("{to}: {error}"));
    assert_eq!(from, to);
    String::from_utf8_lossy(&reply[..length]).into_owned()
}

/// Checks TCP and UDP through every peer.
fn assert_client_address_is_kept(lab: &Lab) {
    let (outside, peers) = lab.machines().split_last().unwrap();
    let client = outside.address().to_string();
    for peer in peers {
        let probe = || match connect(outside, (peer.address(), 18_000)) {
            Ok((_, seen)) if seen == client => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until(&format!("the client's address through {}", peer.name()), TIMEOUT, probe).unwrap();
    }
    // One source port reaches one port of the task through several machines, and each reply returns its own way.
    let socket = outside.within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap().unwrap();
    for (published, target) in [(10_000, 12_000), (10_999, 12_999), (11_150, 11_150), (10_000, 12_000)] {
        for peer in peers {
            assert_eq!(ask(&socket, (peer.address(), published).into()), format!("{client} {target}"));
        }
    }
    // The task's own machine can be the client too.
    connected(&peers[1], (peers[0].address(), 18_000));
}

#[test]
fn the_client_address_survives_the_overlay_and_a_stopped_service_refuses() {
    if !require_lab() {
        return;
    }
    let mut lab = echo_cluster(2, &["--overlay", "always"]);
    assert_client_address_is_kept(&lab);

    let (first, outside) = (lab.machine(0), lab.machine(2));
    first.done(&["stop", "net.echo"]).unwrap();
    let ways: [(&Machine, SocketAddr); 3] = [
        (outside, (first.address(), 18_000).into()),
        (first, (Ipv6Addr::LOCALHOST, 18_000).into()),
        (first, (Ipv4Addr::LOCALHOST, 18_001).into()),
    ];
    for (from, to) in ways {
        until(&format!("a refusal at {to}"), TIMEOUT, || is_refused(from, to).then_some(()).ok_or("open".into()))
            .unwrap();
    }
    let taken = first.within(|| std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, 18_000))).unwrap();
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::AddrInUse, "the port stays reserved");
    let socket = outside.within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap().unwrap();
    socket.connect((first.address(), 10_500)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let probe = || match socket.send(b"?").and_then(|_| socket.recv(&mut [0; 8])) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("a refused datagram", TIMEOUT, probe).unwrap();
    first.done(&["scale", "net.echo=1"]).unwrap();
    for (from, to) in ways {
        connected(from, to);
    }

    // The first machine runs no task, so its peer removes the return paths when it stops.
    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
    let rules = lab.machine(0).inside("ip").arg("rule").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&rules.stdout).lines().count(), 3, "{rules:?}");
}

#[test]
fn ports_keep_their_host_address_and_reset_connections_to_a_dead_machine() {
    if !require_lab() {
        return;
    }
    let mut lab = echo_cluster(3, &[]);
    assert_client_address_is_kept(&lab);

    let (first, outside) = (lab.machine(0), lab.machine(3));
    for peer in &lab.machines()[..3] {
        connected(peer, (Ipv4Addr::LOCALHOST, 18_001));
        assert!(is_refused(outside, (peer.address(), 18_001)) && is_refused(peer, (peer.address(), 18_001)));
        assert!(is_refused(peer, (Ipv4Addr::LOCALHOST, 18_002)));
        assert_eq!(is_refused(outside, (peer.address(), 18_002)), peer.name() != first.name());
    }
    assert_eq!(connect(outside, (first.address(), 18_002)).unwrap().1, outside.address().to_string());
    let local = first.within(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))).unwrap().unwrap();
    assert!(ask(&local, (Ipv4Addr::LOCALHOST, 10_999).into()).ends_with(" 12999"));
    let listed = first.done(&["ps"]).unwrap().stdout;
    assert!(listed.contains("127.0.0.1:18001:80") && listed.contains("*:10000-10999:12000-12999/udp"), "{listed}");

    // A host that uses a machine as its router still cannot reach the task's own address.
    let task: Ipv4Addr = first.ps().unwrap()[0].address.as_ref().unwrap().parse().unwrap();
    let route = ["route", "add", &task.to_string(), "via", &first.address().to_string()];
    assert!(outside.inside("ip").args(route).status().unwrap().success());
    assert_eq!(connect(outside, (task, 80)).unwrap_err().kind(), ErrorKind::TimedOut);

    // These clients only wait, so nothing that they send could cause the reset.
    let service: Ipv4Addr = first.dig("echo.net.rialto.internal", "A", &[]).unwrap().1[0].parse().unwrap();
    let waiting = [
        connected(outside, (first.address(), 18_000)),
        connected(first, (Ipv4Addr::LOCALHOST, 18_001)),
        connected(first, (first.address(), 18_000)),
        connected(first, (service, 80)),
    ];
    lab.die(1).unwrap();
    for mut stream in waiting {
        let ended = stream.read_exact(&mut [0; 1]).map_err(|error| error.kind());
        assert_eq!(ended, Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
    assert!(is_refused(lab.machine(0), (service, 80)));
}

#[test]
fn port_53_is_published_beside_a_resolver_and_a_deploy_reports_taken_ports() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).expect("machines");
    lab.found_with(2).expect("a cluster");
    let (first, second) = (lab.machine(0), lab.machine(1));
    let hold = |machine: &Machine, at: &'static str| machine.within(|| UdpSocket::bind(at)).unwrap().unwrap();
    let deploy = |app: &str, port: u16| {
        let text = ECHO.split("    ports:").next().unwrap().to_owned()
            + &format!("    ports: ['{port}:12000/udp']\n    healthcheck: {{test: [CMD, 'true'], interval: 1s}}\n");
        first.cli(&["deploy", "--app", app, "-f", &app_file(&lab, app, &text).to_string_lossy()]).unwrap()
    };

    let _servers = [hold(second, "0.0.0.0:53"), hold(first, "0.0.0.0:5300"), hold(second, "0.0.0.0:5300")];
    let stub = hold(first, "127.0.0.53:53");
    let deployed = deploy("names", 53).ok().unwrap();
    assert!(deployed.stderr.contains("cannot bind port 53/udp of names.echo on m2:"), "{}", deployed.stderr);
    assert!(ask(&hold(second, "0.0.0.0:0"), (first.address(), 53).into()).ends_with(" 12000"));

    // The second deploy makes the peer try its ports again while the resolver is down.
    drop(stub);
    let refused = deploy("taken", 5300);
    assert_ne!(refused.code, 0);
    assert!(refused.stderr.contains("no machine can bind port 5300/udp"), "{}", refused.stderr);
    hold(first, "127.0.0.53:53");
}

//! Real tunnels between network namespaces. This executable is also their program.

mod machine;

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};

use nix::sys::signal::{SigHandler, Signal, kill, signal};
use nix::unistd::Pid;
use rialto_node_runner::{Name, inject_panic, statuses};
use rialto_node_tunnel::client::PREAMBLE;
use rialto_node_tunnel::table::Peer;
use rialto_node_tunnel::wire::{id, relay_header};

use machine::{Machine, PATIENCE, introduce, machines, transfer, until};

const BULK: usize = 4 << 20;

/// It runs before the test harness, while the process has one thread.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = choose_role;

extern "C" fn choose_role() {
    if std::env::args_os().take(2).eq(["rialtod", "tunnel"]) {
        // SAFETY: no handler is installed. Rust's runtime does the same before `main`.
        unsafe { signal(Signal::SIGPIPE, SigHandler::SigIgn) }.unwrap();
        rialto_node_tunnel::tunnel_main(std::env::args_os().skip(2));
    }
}

fn start(all: &[&Machine]) {
    all.iter().for_each(|machine| machine.start());
    introduce(all);
}

fn has_ended(pid: i32) -> Option<()> {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty().then_some(())
}

#[test]
fn a_direct_path_carries_tcp_and_udp_at_any_mtu() {
    for is_ipv6 in [false, true] {
        let Some((router, [mut one, mut two])) = machines() else { return };
        if is_ipv6 {
            (one.address, two.address) = ("[fd00:1::2]:7400".parse().unwrap(), "[fd00:2::2]:7400".parse().unwrap());
        }
        start(&[&one, &two]);
        let connection = one.connect(&two);
        transfer(&connection, BULK);
        one.until_path(&two, |path| (path.relay, path.address, path.is_tcp) == (None, Some(two.address), false));
        until("the counters", || {
            (one.counters().sent.bytes.min(two.counters().received.bytes) > BULK as u64).then_some(())
        });

        // The kernel leaves the checksum of the first datagram to the device, and fragments the second.
        let (from, to) = (one.net.run(|| UdpSocket::bind("0.0.0.0:0")), two.net.run(|| UdpSocket::bind("0.0.0.0:9")));
        let (from, to) = (from.unwrap(), to.unwrap());
        to.set_read_timeout(Some(PATIENCE)).unwrap();
        for length in [101, 3_000] {
            from.send_to(&vec![7; length], "10.208.0.2:9").unwrap();
            assert_eq!(to.recv(&mut [0; 4_000]).unwrap(), length);
        }

        // For one machine the narrow link is its own, and for the other it lies behind the router.
        router.ip("link set m2 mtu 1280");
        two.net.ip("link set eth0 mtu 1280");
        transfer(&connection, BULK / 4);
    }
}

#[test]
fn a_narrow_path_needs_neither_icmp_nor_fragments() {
    if !rialto_test_support::require_program("nft") {
        return;
    }
    for (is_tcp, mtu) in [(false, None), (true, None), (false, Some(1_300))] {
        let Some((router, [mut one, two])) = machines() else { return };
        router.ip("link set m2 mtu 1300");
        router.nft(
            "add chain ip wall own { type filter hook output priority 0; }; add rule ip wall own ip protocol icmp drop",
        );
        two.net.nft("add chain ip wall early { type filter hook prerouting priority -450; }");
        two.net.nft("add rule ip wall early iif eth0 ip frag-off & 0x3fff != 0 drop");
        if is_tcp {
            two.net.nft("add rule ip wall early udp dport 7400 drop");
            two.listen_on_tcp();
        }
        if mtu.is_some() {
            (one.settings.mtu, one.settings.no_offload) = (mtu, true);
            one.restart_daemon();
        }
        start(&[&one, &two]);
        transfer(&one.connect(&two), BULK / 4);
        one.until_path(&two, |path| path.is_tcp == is_tcp);

        // The link of the second machine passes batches of any size, but drops a single large packet.
        for (sender, receiver, address) in [(&one, &two, "10.208.0.2:9"), (&two, &one, "10.208.0.1:9")] {
            let from = sender.net.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
            let to = receiver.net.run(|| UdpSocket::bind("0.0.0.0:9").unwrap());
            to.set_read_timeout(Some(PATIENCE)).unwrap();
            for length in [1_250, 3_000] {
                from.send_to(&vec![7; length], address).unwrap();
                assert_eq!(to.recv(&mut [0; 4_000]).unwrap(), length);
            }
        }
    }
}

#[test]
fn a_relay_forwards_between_members_over_udp_and_tcp() {
    for is_tcp in [false, true] {
        let Some((router, [one, two, mut relay])) = machines() else { return };
        router.ip("rule add iif m1 to 10.9.2.0/24 blackhole; rule add iif m2 to 10.9.1.0/24 blackhole");
        // The relay must reply from its second address, as a NAT would demand.
        relay.net.ip("addr add 10.9.3.3/24 dev eth0");
        router.ip("rule add from 10.9.3.2 blackhole");
        (relay.is_relay, relay.address) = (true, "10.9.3.3:7400".parse().unwrap());
        if is_tcp {
            router.ip("rule add iif m1 ipproto udp blackhole");
            relay.listen_on_tcp();
        }
        start(&[&one, &two, &relay]);
        for machine in [&one, &two] {
            until("a relay", || (machine.status().announcement?.relays == [relay.id()]).then_some(()));
        }
        introduce(&[&one, &two, &relay]);
        transfer(&one.connect(&two), BULK);
        transfer(&one.connect(&relay), 10_000);
        one.until_path(&two, |path| (path.relay, path.is_tcp) == (Some(relay.id()), is_tcp));
        until("the counters", || (relay.counters().relayed.bytes > 2 * BULK as u64).then_some(()));
        assert!(relay.counters().received.bytes < BULK as u64, "the relay decrypts only its own packets");

        // A member's name in the header is not enough.
        let before = relay.counters().dropped["not_relayed"];
        let datagram = [&relay_header(id(&two.id()), id(&one.id()))[..], &[4], &[0; 40]].concat();
        let socket = two.net.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        (0..50).for_each(|_| drop(socket.send_to(&datagram, relay.address)));
        relay.until_dropped("not_relayed", before + 50);
    }
}

#[test]
fn bad_packets_are_counted_and_a_removed_member_loses_access() {
    let Some((router, [mut one, two])) = machines() else { return };
    // The test stands between the two, so that it can repeat and change what passes.
    let middle = router.run(|| UdpSocket::bind("10.9.2.1:7400").unwrap());
    let real = std::mem::replace(&mut one.address, middle.local_addr().unwrap());
    router.ip("rule add iif m1 to 10.9.2.2 blackhole");
    let (socket, other, (seen, messages)) = (middle.try_clone().unwrap(), two.address, std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let mut buffer = [0; 2_000];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..length], if from == real { other } else { real }).unwrap();
            if from == real && length > 1_000 {
                let _ = seen.send(buffer[..length].to_vec());
            }
        }
    });
    start(&[&one, &two]);
    let connection = two.connect(&one);
    transfer(&connection, 5_000);
    let message = messages.recv_timeout(PATIENCE).unwrap();
    let changed = |at: usize| [&message[..at], &[!message[at]], &message[at + 1..]].concat();
    let initiation = [&[1][..], &[0; 147]].concat();
    let cases = [
        ("replayed", message.clone()),
        ("forged", changed(14)),
        ("forged", initiation),
        ("unknown", changed(6)),
        ("malformed", changed(0)),
        ("malformed", message[..20].to_vec()),
        ("malformed", message.repeat(9)),
    ];
    let mut expected = two.counters().dropped;
    for (reason, datagram) in cases {
        (0..10).for_each(|_| drop(middle.send_to(&datagram, two.address)));
        *expected.get_mut(reason).unwrap() += 10;
    }
    expected.iter().for_each(|(reason, count)| two.until_dropped(reason, *count));

    two.listen_on_tcp();
    let dial = |bytes: &[u8]| {
        let mut stream = router.run(|| TcpStream::connect(two.address).unwrap());
        stream.write_all(bytes).and(stream.set_read_timeout(Some(PATIENCE))).unwrap();
        stream
    };
    for lengths in [[0xff; 20], [0; 20]] {
        assert_eq!(dial(&[&PREAMBLE[..], &lengths].concat()).read(&mut [0]).unwrap(), 0, "it is closed");
    }
    two.until_dropped("malformed", expected["malformed"] + 2);
    assert_eq!(two.counters().dropped["malformed"], expected["malformed"] + 2, "each ends at its first fault");
    let mut strangers: Vec<TcpStream> = (0..100).map(|_| dial(&PREAMBLE)).collect();
    assert!(strangers[0].read(&mut [0]).is_ok_and(|count| count == 0) || strangers[0].write(&[0]).is_err());
    two.until_dropped("rate_limited", 1);
    transfer(&connection, 5_000);

    two.until_path(&one, |_| true);
    two.tunnel.set_table(Some(two.table(&[])));
    until("the removal", || two.tunnel.reports().borrow().as_ref()?.paths.is_empty().then_some(()));
    let before = two.counters();
    (&connection[1]).write_all(b"too late").unwrap();
    two.until_dropped("unknown", before.dropped["unknown"] + 1);
    assert_eq!(two.counters().received, before.received);
}

#[test]
fn a_connection_survives_the_daemon_an_upgrade_a_crash_and_the_loss_of_the_device() {
    let Some((_router, [mut one, two])) = machines() else { return };
    start(&[&one, &two]);
    let (connection, first, key) = (one.connect(&two), one.processes(), one.status().announcement.unwrap().key);
    let status = fs::read_to_string(format!("/proc/{}/status", first[0])).unwrap();
    for line in [
        "Uid:\t65534\t65534",
        "CapPrm:\t0000000000000000",
        "CapBnd:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Threads:\t1\n",
    ] {
        assert!(status.contains(line), "{status}");
    }
    one.stop_daemon();
    transfer(&connection, BULK / 4);

    // A program that cannot start leaves the old process in place.
    one.settings.program = "/bin/false".into();
    one.restart_daemon();
    introduce(&[&one, &two]);
    transfer(&connection, BULK / 4);
    assert!(one.status().trouble.is_none() && has_ended(first[0]).is_none());

    one.settings.program = one.data.path().join("rialtod");
    fs::write(
        one.data.path().join("script"),
        format!("#!/bin/bash\nexec -a rialtod /proc/{}/exe \"$@\"", std::process::id()),
    )
    .unwrap();
    // No child of this process may inherit the program's file while it is open for writing.
    let install =
        std::process::Command::new("install").arg(one.data.path().join("script")).arg(&one.settings.program).status();
    assert!(install.unwrap().success());
    one.restart_daemon();
    std::thread::scope(|scope| {
        let live = scope.spawn(|| (0..).find(|_| (transfer(&connection, BULK / 16), has_ended(first[0])).1.is_some()));
        introduce(&[&one, &two]);
        live.join().unwrap();
    });
    transfer(&connection, 5_000);
    assert_eq!(one.status().announcement.unwrap().key, key);
    assert!(one.counters().sent.bytes > BULK as u64 / 4, "the counters continue");

    let [second] = one.processes()[..] else { panic!("not one process") };
    kill(Pid::from_raw(second), Signal::SIGKILL).unwrap();
    until("a new key", || one.status().announcement.filter(|new| new.key != key));
    introduce(&[&one, &two]);
    transfer(&connection, 5_000);

    let before = one.status();
    one.net.ip("link del tap");
    until("a new device", || one.status().device.filter(|device| Some(*device) != before.device));
    one.set_up_device();
    transfer(&connection, 5_000);
    assert_eq!(one.status().announcement.unwrap().key, before.announcement.unwrap().key);
}

#[test]
fn a_panic_of_the_supervisor_keeps_the_process_and_its_connections() {
    let Some((_router, [one, two])) = machines() else { return };
    start(&[&one, &two]);
    let connection = one.connect(&two);
    let before = [one.processes(), two.processes()];
    inject_panic(Name::Tunnel);
    until("the recovery", || {
        transfer(&connection, 5_000);
        statuses().into_iter().find(|(_, status)| status.panics > 0 && status.failing == 0)
    });
    for machine in [&one, &two] {
        let sent = machine.counters().sent.bytes;
        transfer(&connection, 5_000);
        until("a new report", || (machine.counters().sent.bytes > sent).then_some(()));
    }
    assert_eq!([one.processes(), two.processes()], before);
}

#[test]
fn the_process_runs_only_while_it_is_wanted() {
    let Some((_router, [one])) = machines() else { return };
    until("the search", || one.status().is_known.then_some(()));
    assert!(!one.settings.dir.exists());

    let taken = one.net.run(|| UdpSocket::bind("0.0.0.0:7400").unwrap());
    let mut table = one.table(&[]);
    table.peers.extend((2_u64..5_002).map(|number| {
        let id = std::array::from_fn(|at| number.to_le_bytes()[at % 8]);
        Peer::new(id, id, std::array::from_fn(|at| id[at]))
    }));
    one.tunnel.set_table(Some(table.clone()));
    let trouble = until("the trouble", || one.status().trouble);
    assert!(
        trouble.starts_with("cannot start: cannot listen on UDP 0.0.0.0:7400: Address already in use"),
        "{trouble}"
    );
    drop(taken);
    until("the start", || one.status().device);
    assert_eq!(one.status().trouble, None);

    let pid = one.processes()[0];
    one.tunnel.set_table(None);
    until("the end", || has_ended(pid).filter(|()| one.status().announcement.is_none()));
    one.net.ip("link set tap up");

    one.tunnel.set_table(Some(table));
    until("the second start", || one.status().device);
    let pid = one.processes()[0];
    one.stop_daemon();
    fs::remove_dir_all(&one.settings.dir).unwrap();
    until("the end of the orphan", || has_ended(pid));
}

//! Tests of the lab itself: its faults must have the effect that other tests rely on.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, UdpSocket};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rialto_chaos::netns::Lab;

use crate::bare;

/// Sends `count` datagrams from one machine to another and returns how many arrived. Each call tags its datagrams,
/// because packets queued for ARP during a cut arrive after it heals.
fn arrive(lab: &Lab, from: usize, to: usize, count: u32) -> u32 {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let call = CALLS.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    // A fixed port may still be bound: a process that another test forks holds the last socket until it calls exec.
    let any_port = SocketAddr::from((lab.machine(to).address(), 0));
    let receiver = lab.machine(to).within(|| UdpSocket::bind(any_port)).unwrap().unwrap();
    let target = receiver.local_addr().unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let counter = std::thread::spawn(move || {
        let mut datagram = [0; 16];
        let mut came = 0;
        while let Ok(length) = receiver.recv(&mut datagram) {
            came += u32::from(datagram[..length] == call);
        }
        came
    });
    let sender = lab.machine(from).within(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    for _ in 0..count {
        sender.send_to(&call, target).unwrap();
        // Pacing keeps a full socket buffer from dropping datagrams.
        std::thread::sleep(Duration::from_micros(200));
    }
    counter.join().unwrap()
}

/// Starts a process in its own session on a machine, as a task would be.
fn stray(lab: &Lab, at: usize) -> Child {
    let mut command = lab.machine(at).inside("setsid");
    command.args(["sh", "-c", "echo on; exec sleep 600"]).stdout(Stdio::piped());
    let mut stray = command.spawn().unwrap();
    let mut printed = String::new();
    BufReader::new(stray.stdout.take().unwrap()).read_line(&mut printed).unwrap();
    assert_eq!(printed, "on\n");
    stray
}

#[test]
fn cuts_are_one_way_or_both_and_heal() {
    let Some(mut lab) = bare(3) else { return };
    assert_eq!(arrive(&lab, 0, 1, 10), 10);
    lab.cut_one_way(0, 1).unwrap();
    assert_eq!(arrive(&lab, 0, 1, 10), 0);
    assert_eq!(arrive(&lab, 2, 1, 10), 10);
    lab.heal().unwrap();
    lab.isolate(2).unwrap();
    assert_eq!((arrive(&lab, 0, 2, 10), arrive(&lab, 1, 2, 10), arrive(&lab, 0, 1, 10)), (0, 0, 10));
    lab.heal().unwrap();
    assert_eq!(arrive(&lab, 0, 2, 10), 10);
}

#[test]
fn timed_packet_loss_matches_the_requested_rate() {
    let Some(mut lab) = bare(2) else { return };
    // Resolve MAC addresses first, before ARP packets are dropped too.
    assert_eq!(arrive(&lab, 0, 1, 10), 10);
    lab.lose_everywhere(20).unwrap();
    let came = arrive(&lab, 0, 1, 2000);
    assert!((1500..1700).contains(&came), "{came} of 2000 came at 20 % loss");
}

#[test]
fn a_failed_machine_loses_its_processes_and_boots_with_a_new_id() {
    let Some(mut lab) = bare(2) else { return };
    let boot_id = |lab: &Lab| {
        let mut command = lab.machine(1).inside("cat");
        let output = command.arg("/proc/sys/kernel/random/boot_id").output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let first = boot_id(&lab);
    let mut stray = stray(&lab, 1);
    lab.die(1).unwrap();
    assert!(stray.try_wait().unwrap().is_some(), "it must have died with its machine");
    lab.boot(1).unwrap();
    assert_eq!(arrive(&lab, 0, 1, 10), 10);
    assert_ne!(boot_id(&lab), first);
}

/// Runs alone, because a parallel test could take this lab's number as soon as it is free.
#[test]
fn timed_a_lab_leaves_nothing_behind() {
    let Some(lab) = bare(3) else { return };
    let mut stray = stray(&lab, 0);
    let prefix = format!("rialto-lab-{}-", lab.machine(0).address().octets()[2]);
    let namespaces = || {
        let entries = std::fs::read_dir("/run/netns").unwrap().flatten();
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix)).count()
    };
    let folder = lab.machine(0).data().parent().unwrap().to_owned();
    assert_eq!(namespaces(), 4, "three machines and a bridge");
    drop(lab);
    assert_eq!(namespaces(), 0);
    assert!(stray.try_wait().unwrap().is_some());
    assert!(!folder.exists());
}

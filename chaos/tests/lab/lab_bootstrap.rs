//! Joining through `--bootstrap`, and joining from a cluster of one machine.

use std::net::Ipv4Addr;

use rialto_chaos::netns::{Machine, run_within, until};

use crate::{TIMEOUT, cluster_of, wait_for_output};

/// Starts a peer that cannot join, waits for the reason in its log, and stops it.
fn is_rejected(machine: &mut Machine, flags: &[&str], reason: &str) {
    let before = machine.log().len();
    machine.spawn(flags).unwrap();
    until("the rejection", TIMEOUT, || match machine.log().split_off(before) {
        log if log.contains("not admitted yet") && log.contains(reason) => Ok(()),
        log => Err(log),
    })
    .unwrap();
    machine.kill_peer();
}

#[test]
fn a_token_joins_through_any_member_within_its_limits() {
    let Some(mut lab) = cluster_of(1, 5) else { return };
    let [first, second, stranger, fourth] = [0, 1, 2, 3].map(|at| lab.machine(at).address());
    // The token names only the first machine, which is then removed.
    let reusable = lab.machine(0).invite(&["--reusable"]).unwrap();
    lab.machine_mut(1).start(&["--join", &reusable]).unwrap();
    lab.machine(1).sees(2, TIMEOUT).unwrap();
    wait_for_output("the invitation", lab.machine(1), &["invite", "ls"], |output| output.stdout.contains("reusable"));
    lab.machine_mut(0).kill_peer();
    lab.machine(1).done(&["machine", "rm", "--force", "m1"]).unwrap();

    let no_token = lab.machine(3).start_in_vain(&["--bootstrap", &second.to_string()], TIMEOUT).unwrap();
    assert!(no_token.code == 3 && no_token.stderr.contains("--join TOKEN"), "{no_token:?}");

    // The name also has the addresses of the removed machine and of another cluster.
    lab.machine_mut(2).start(&[]).unwrap();
    let hosts = lab.folder().join("hosts");
    std::fs::write(&hosts, [first, stranger, second].map(|ip| format!("{ip} members.test\n")).concat()).unwrap();
    run_within(lab.machine(3).inside("mount").arg("--bind").arg(&hosts).arg("/etc/hosts"), TIMEOUT)
        .unwrap()
        .ok()
        .unwrap();
    let variables = [("RIALTO_BOOTSTRAP", "members.test"), ("RIALTO_JOIN", reusable.as_str())];
    lab.machine_mut(3).spawn_with_variables(&[], &variables).unwrap();
    lab.machine_mut(3).ready().unwrap();
    lab.machine(3).sees(2, TIMEOUT).unwrap();
    assert_eq!(lab.machine(3).status().unwrap().cluster_id, lab.machine(1).status().unwrap().cluster_id);
    assert_eq!(lab.machine(2).status().unwrap().machines_known, 1);
    lab.machine_mut(2).kill_peer();

    // Both members move while they are off, and find each other through a bootstrap address.
    let counted = lab.machine(1).invite(&["--uses", "1"]).unwrap();
    let moved = |address: Ipv4Addr| Ipv4Addr::from_bits(address.to_bits() + 100);
    for (at, address) in [(1, second), (3, fourth)] {
        lab.machine_mut(at).stop(TIMEOUT).unwrap();
        lab.machine_mut(at).set_address(moved(address)).unwrap();
    }
    let (inviter, through) = (moved(second).to_string(), moved(fourth).to_string());
    lab.machine_mut(1).start(&[]).unwrap();
    lab.machine_mut(3).start(&["--bootstrap", &inviter]).unwrap();
    wait_for_output("the new address", lab.machine(3), &["machine", "ls"], |output| output.stdout.contains(&inviter));

    // A counted token leads to its inviter's new address, and admits one machine.
    let settings = format!("bootstrap = [\"{through}:7400\"]\n");
    std::fs::write(lab.machine(4).data().with_file_name("rialtod.toml"), settings).unwrap();
    lab.machine_mut(4).start(&["--join", &counted]).unwrap();
    lab.machine(3).sees(3, TIMEOUT).unwrap();
    is_rejected(lab.machine_mut(2), &["--join", &counted, "--bootstrap", &through], "used up");

    let expired = lab.machine(3).invite(&["--reusable", "--ttl", "1s"]).unwrap();
    lab.machine(3).done(&["invite", "revoke", &reusable]).unwrap();
    for machine in [1, 3, 4].map(|at| lab.machine(at)) {
        wait_for_output("no invitation", machine, &["invite", "ls"], |output| output.stdout.is_empty());
    }
    for token in [&reusable, &expired] {
        is_rejected(
            lab.machine_mut(2),
            &["--join", token, "--bootstrap", &inviter, "--bootstrap", &through],
            "expired",
        );
    }
    assert_eq!(lab.machine(3).status().unwrap().machines_alive, 3);
}

#[test]
fn a_single_machine_joins_another_cluster_only_without_data() {
    let Some(mut lab) = cluster_of(1, 2) else { return };
    let token = lab.machine(0).invite(&[]).unwrap();
    let machine = lab.machine_mut(1);
    machine.set_flags(&["--etcd", "127.0.0.1:2379"]);
    machine.start(&[]).unwrap();
    let refuses = |machine: &mut Machine| {
        machine.stop(TIMEOUT).unwrap();
        let output = machine.start_in_vain(&["--join", &token], TIMEOUT).unwrap();
        assert!(output.code == 3 && output.stderr.contains("other members or data"), "{output:?}");
        machine.start(&[]).unwrap();
    };
    let etcdctl = |machine: &Machine, words: &[&str]| {
        let call = || run_within(machine.inside("etcdctl").args(words), TIMEOUT).and_then(|output| output.ok());
        until("etcdctl", TIMEOUT, || call().map_err(|error| error.to_string())).unwrap().0.stdout
    };
    etcdctl(machine, &["put", "key", "value"]);
    refuses(machine);
    assert_eq!(etcdctl(machine, &["del", "key"]).trim(), "1");

    machine.done(&["run", "--rm", "--volume", "notes:/mnt", "host", "--", "sh", "-c", "echo kept >/mnt/note"]).unwrap();
    refuses(machine);
    let read = machine.done(&["run", "--rm", "--volume", "notes:/mnt", "host", "--", "cat", "/mnt/note"]).unwrap();
    assert_eq!(read.stdout, "kept\n");
    let volumes: Vec<serde_json::Value> = machine.json(&["volume", "ls"]).unwrap();
    let remove = ["volume", "rm", "--yes", volumes[0]["name"].as_str().unwrap()];
    wait_for_output("the volume's removal", machine, &remove, |output| output.code == 0);

    machine.stop(TIMEOUT).unwrap();
    machine.start(&["--join", &token]).unwrap();
    lab.machine(0).sees(2, TIMEOUT).unwrap();
}

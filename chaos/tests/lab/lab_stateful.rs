//! A real stateful system as one service: three etcd members find each other by name and keep their data on their own
//! volumes.

use std::path::Path;

use rialto_chaos::netns::{Lab, until};

use crate::{TIMEOUT, app_file, live, three};

/// A member is healthy only as part of a quorum, so its name must resolve before that.
const APP: &str = r#"
name: store
services:
  etcd:
    image: host
    command: [etcd]
    environment:
      ETCD_NAME: "member-{{.Task.Slot}}"
      ETCD_DATA_DIR: /data/etcd
      ETCD_INITIAL_CLUSTER: member-1=http://etcd-1:2380,member-2=http://etcd-2:2380,member-3=http://etcd-3:2380
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd-{{.Task.Slot}}:2380"
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd-{{.Task.Slot}}:2379"
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCDCTL_API: "3"
    volumes: ["data:/data"]
    healthcheck: {interval: 1s, start_interval: 200ms, start_period: 1m}
    stop_grace_period: 0s
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
    x-rialto: {health: "http://:2379/health", drain: 0s}
volumes:
  data: {x-rialto: {per_replica: true}}
"#;

/// Repeats an `etcdctl` command in a replica, against that replica's member, until it prints `expected`.
fn expect(lab: &Lab, at: usize, slot: u32, command: &str, expected: &str) {
    let task = format!("store.etcd.{slot}");
    let script = format!("etcdctl --endpoints etcd-{slot}:2379 --command-timeout 1s {command}");
    let probe = || match lab.machine(at).done(&["exec", &task, "--", "sh", "-c", &script]) {
        Ok(output) if output.stdout.split_whitespace().eq(expected.split(' ')) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    if let Err(error) = until(command, TIMEOUT, probe) {
        panic!("{error}\n{}", lab.machine(at).cli(&["logs", "--tail", "30", "store"]).unwrap().stdout);
    }
}

#[test]
fn an_etcd_cluster_keeps_its_data_through_a_dead_machine_and_a_full_stop() {
    if !Path::new("/usr/bin/etcd").exists() {
        return rialto_test_support::skip("etcd is not installed (scripts/setup)");
    }
    let Some(mut lab) = three() else { return };
    let file = app_file(&lab, "store", APP);
    lab.machine(0).done(&["deploy", "-f", &file.to_string_lossy()]).unwrap();
    expect(&lab, 0, 1, "put before one", "OK");

    let rows = lab.machine(0).ps().unwrap();
    let first = live(&rows, "store").into_iter().find(|row| row.slot == "1").unwrap();
    let dead = lab.index_of(first.machine.as_ref().unwrap()).unwrap();
    let at = (dead + 1) % 3;
    lab.die(dead).unwrap();
    expect(&lab, at, 2, "put during two", "OK");
    expect(&lab, at, 3, "get --prefix ''", "before one during two");

    // The member returns to its volume, and catches up.
    lab.revive(dead).unwrap();
    expect(&lab, at, 1, "get --prefix ''", "before one during two");

    // With every member stopped, the data can come only from the volumes.
    lab.machine(at).done(&["scale", "store.etcd=0"]).unwrap();
    lab.machine(at).ps_until("no replica", TIMEOUT, |rows| live(rows, "store").is_empty()).unwrap();
    lab.machine(at).done(&["scale", "store.etcd=3"]).unwrap();
    expect(&lab, at, 2, "get --prefix ''", "before one during two");
}

//! Each replica keeps its volume, its names and its stable address, and replicas start in order.

use std::collections::BTreeSet;

use rialto_chaos::netns::{Lab, until};

use crate::{TIMEOUT, app_file, exactly, live, three};

/// Each replica serves its volume over HTTP, and is healthy once the file `joined` is there.
const RING: &str = r#"
name: ring
services:
  db:
    image: web
    command: [sh, -c, "echo $$WHO >>/data/who; exec httpd -f -p 8080 -h /data"]
    environment: {WHO: "{{.Service.Name}}.{{.Task.Slot}}"}
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, ls, /data/joined], interval: 200ms, start_interval: 200ms, start_period: 10m}
    stop_grace_period: 0s
    deploy: {replicas: 3}
    x-rialto: {ordered: true, stable_address: true, drain: 0s}
volumes:
  data: {x-rialto: {per_replica: true}}
"#;

/// Waits until `probe` returns `expected`.
fn expect(what: &str, expected: &str, probe: impl Fn() -> String) {
    until(what, TIMEOUT, || match probe() {
        found if found == expected => Ok(()),
        found => Err(format!("{found:?} instead of {expected:?}")),
    })
    .unwrap();
}

/// The output of a shell script in a replica, or the error.
fn exec(lab: &Lab, slot: u32, script: &str) -> String {
    let output = lab.machine(0).cli(&["exec", &format!("ring.db.{slot}"), "--", "sh", "-c", script]).unwrap();
    format!("{}{}", output.stdout, output.stderr).trim().to_owned()
}

fn dig(lab: &Lab, name: &str, kind: &str) -> String {
    let (_, mut records) = lab.machine(1).dig(name, kind, &[]).unwrap();
    records.sort();
    records.join(" ")
}

fn addresses(lab: &Lab, name: &str) -> Vec<String> {
    dig(lab, &format!("{name}.ring.rialto.internal"), "A").split_whitespace().map(Into::into).collect()
}

fn reverse(lab: &Lab, address: &str) -> String {
    dig(lab, &format!("{}.in-addr.arpa", address.rsplit('.').collect::<Vec<_>>().join(".")), "PTR")
}

/// What one replica reads from the volume of another.
fn fetch(lab: &Lab, from: u32, address: &str) -> String {
    exec(
        lab,
        from,
        &format!("busybox printf 'GET /who HTTP/1.0\\r\\n\\r\\n' | busybox nc -w 3 {address} 8080 | grep ring_db"),
    )
}

fn runs(lab: &Lab, count: usize) {
    lab.machine(0).ps_until("the replicas", TIMEOUT, |rows| exactly(rows, "ring", count)).unwrap();
}

#[test]
fn replicas_keep_their_volumes_names_and_addresses() {
    let Some(lab) = three() else { return };
    lab.import_web(0).unwrap();
    let file = app_file(&lab, "ring", RING);
    lab.machine(0).done(&["deploy", "--detach", "-f", &file.to_string_lossy()]).unwrap();
    let join = |slot| expect("the replica to join", "", || exec(&lab, slot, "echo >/data/joined"));
    let reason = |slot: &str| {
        let rows = lab.machine(0).ps().unwrap();
        rows.into_iter().find(|row| row.slot == slot).and_then(|row| row.reason).unwrap_or_default()
    };

    // The second replica starts after the first is healthy. It has all its names before it is healthy itself.
    expect("the first replica", "db-1", || exec(&lab, 1, "hostname"));
    assert_eq!(reason("2"), "waiting for replica 1 to be healthy");
    join(1);
    expect("the second replica", "db-2", || exec(&lab, 2, "hostname"));
    assert_eq!(reason("3"), "waiting for replica 2 to be healthy");
    let (stable, own) = (exec(&lab, 2, "echo $RIALTO_STABLE_ADDRESS"), exec(&lab, 2, "echo $RIALTO_ADDRESS"));
    for name in ["db-2", "2.db"] {
        expect(name, &stable, || addresses(&lab, name).concat());
    }
    assert_eq!([addresses(&lab, "tasks.db").len(), addresses(&lab, "members.db").len()], [1, 2]);
    assert_eq!(exec(&lab, 2, "grep db-2 /etc/hosts"), format!("{own} db-2.ring.rialto.internal db-2"));
    for address in [&stable, &own] {
        assert_eq!(reverse(&lab, address), "db-2.ring.rialto.internal.");
    }
    for from in [1, 2] {
        expect("the stable address", "ring_db.2", || fetch(&lab, from, &stable));
    }
    join(2);
    join(3);
    runs(&lab, 3);
    let rows = lab.machine(0).ps().unwrap();
    assert_eq!(live(&rows, "ring").iter().map(|row| &row.machine).collect::<BTreeSet<_>>().len(), 3, "{rows:?}");

    // Each start adds a line to the volume. The stable address leads to the new task.
    lab.machine(0).done(&["scale", "ring.db=1"]).unwrap();
    runs(&lab, 1);
    lab.machine(0).done(&["scale", "ring.db=3"]).unwrap();
    runs(&lab, 3);
    expect("the volume at the stable address", "ring_db.2\nring_db.2", || fetch(&lab, 1, &stable));
    expect("the volume of the third replica", "ring_db.3\nring_db.3", || exec(&lab, 3, "cat /data/who"));
    assert_ne!(exec(&lab, 2, "echo $RIALTO_ADDRESS"), own);
    expect("the same address", &stable, || addresses(&lab, "db-2").concat());
}

#[test]
fn restarting_one_replica_does_not_wait_for_the_others() {
    let Some(lab) = three() else { return };
    lab.import_web(0).unwrap();
    let file = app_file(&lab, "ring", RING);
    lab.machine(0).done(&["deploy", "--detach", "-f", &file.to_string_lossy()]).unwrap();
    expect("the first replica to join", "", || exec(&lab, 1, "echo >/data/joined"));
    expect("the second replica", "db-2", || exec(&lab, 2, "hostname"));

    // The second replica never becomes healthy, and the third never starts.
    lab.machine(0).done(&["restart", "--timeout", "15s", "ring.db.1"]).unwrap();
    assert_eq!(exec(&lab, 1, "cat /data/who"), "ring_db.1\nring_db.1");
}

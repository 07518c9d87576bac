//! Volumes move between real peers with all their writes, and a failed move leaves the data and the task where they were.

use std::fs;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::{MoveState, VolumeMoveRow, VolumeRow};

use crate::{TIMEOUT, app_file, live, three};

/// The task keeps writing, and adds a line to a file in each volume when it is stopped.
const APP: &str = r#"
services:
  db:
    image: host
    command:
      - sh
      - -c
      - |
        cd /srv/data; test -e sum || { head -c 6000000 /dev/urandom > large; md5sum large > sum; ln sum link; }
        trap 'echo "stopped on $$RIALTO_MACHINE" | tee -a lines >> ../log/lines; exit' TERM
        touch lines ../log/lines
        while :; do date > time; sleep 0.05; done
    volumes: ['data:/srv/data', 'log:/srv/log']
    x-rialto: {max_unavailable: 1}
volumes:
  data: {x-rialto: {size: 1m}}
  log: {}
"#;

fn rialto(machine: &Machine, arguments: &[&str]) -> Output {
    run_within(&mut machine.cli_command(arguments), 4 * TIMEOUT).unwrap()
}

/// Deploys the app. Returns the index of its machine, and those of the other two.
fn deploy(lab: &Lab) -> [usize; 3] {
    let file = app_file(lab, "shop", APP);
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    let volume: VolumeRow = lab.machine(0).json(&["volume", "inspect", "shop/data"]).unwrap();
    let source = lab.index_of(&volume.machine).unwrap();
    expect_on(lab, source);
    [source, (source + 1) % 3, (source + 2) % 3]
}

/// Waits until the task runs on a machine with intact files. Returns the lines of its stops.
fn expect_on(lab: &Lab, at: usize) -> String {
    let machine = lab.machine(at);
    let is_there = |rows: &[_]| matches!(live(rows, "shop")[..], [row] if row.state == "running" && row.machine.as_deref() == Some(machine.name()));
    let script = "cd /srv/data && md5sum --quiet -c link && test sum -ef link && cmp lines ../log/lines && cat lines";
    let probe = || {
        machine.ps_until("the task runs", TIMEOUT, is_there).map_err(|error| error.to_string())?;
        machine.done(&["exec", "shop.db.1", "--", "sh", "-c", script]).map_err(|error| error.to_string())
    };
    until("the intact files", TIMEOUT, probe).unwrap().0.stdout
}

/// Waits until a machine stores this number of volumes and copies.
fn expect_directories(machine: &Machine, count: usize) {
    let probe = || match fs::read_dir(machine.data().join("volumes")).map_or(0, Iterator::count) {
        found if found == count => Ok(()),
        found => Err(format!("{found} directories on {}", machine.name())),
    };
    until("the deletion of unused data", 3 * TIMEOUT, probe).unwrap();
}

/// Limits a machine's outgoing traffic, so that a copy takes about ten seconds.
fn throttle(machine: &Machine) {
    let limit = "qdisc add dev eth0 root tbf rate 5mbit burst 16k latency 50ms".split(' ');
    assert!(machine.inside("tc").args(limit).status().unwrap().success());
}

fn wait_for_move(machine: &Machine, id: &str, is_it: impl Fn(&VolumeMoveRow) -> bool) -> VolumeMoveRow {
    let probe = || match machine.api::<VolumeMoveRow>(&format!("/v1/volume-moves/{id}")) {
        Ok(row) if is_it(&row) => Ok(row),
        other => Err(format!("{other:?}")),
    };
    until("the state of the move", Duration::from_secs(90), probe).unwrap().0
}

/// Starts a move, and waits until data is in transit.
fn start_copy(lab: &Lab, at: usize, target: usize) -> String {
    let arguments = ["volume", "move", "shop/data", "--detach", "--to", lab.machine(target).name()];
    let probe = || lab.machine(at).json::<VolumeMoveRow>(&arguments).map_err(|error| error.to_string());
    let row = until("the start of the move", TIMEOUT, probe).unwrap().0;
    wait_for_move(lab.machine(at), &row.id, |row| row.bytes_done > Some(0)).id
}

#[test]
fn volumes_move_with_every_write_and_a_drain_moves_them_again() {
    let Some(lab) = three() else { return };
    let [source, target, third] = deploy(&lab);
    let name = |at: usize| lab.machine(at).name();

    // The third machine has too little space. Its file system disappears with its mount namespace.
    let small = lab.machine(third).data().join("volumes");
    let mount = ["-t", "tmpfs", "-o", "mode=711,size=4m", "volumes"];
    assert!(lab.machine(third).inside("mount").args(mount).arg(&small).status().unwrap().success());
    let full = rialto(lab.machine(target), &["volume", "move", "shop/data", "--to", name(third)]);
    assert!(full.code == 1 && full.stderr.contains("the target's disk is full: the copy needs 6 MiB"), "{full:?}");
    assert_eq!(expect_on(&lab, source), "");
    assert!(lab.machine(third).inside("umount").arg("--lazy").arg(&small).status().unwrap().success());

    let moved = rialto(lab.machine(third), &["volume", "move", "shop/data", "--to", name(target)]).ok().unwrap();
    let done = format!("moved shop/data, shop/log from {} to {}", name(source), name(target));
    assert!(moved.stderr.contains(&done), "{moved:?}");
    assert_eq!(expect_on(&lab, target), format!("stopped on {}\n", name(source)));
    expect_directories(lab.machine(source), 0);

    lab.machine(target).done(&["namespace", "create", "team"]).unwrap();
    lab.machine(target).done(&["--namespace", "team", "volume", "create", "unused"]).unwrap();
    rialto(lab.machine(target), &["machine", "drain", name(target), "--move-volumes"]).ok().unwrap();
    let volume: VolumeRow = lab.machine(target).json(&["volume", "inspect", "shop/log"]).unwrap();
    let lines = expect_on(&lab, lab.index_of(&volume.machine).unwrap());
    assert_eq!(lines, format!("stopped on {}\nstopped on {}\n", name(source), name(target)));
    expect_directories(lab.machine(target), 0);
    assert!(lab.machine(target).machines().unwrap().iter().any(|row| row.this && row.state == "draining"));
}

#[test]
fn a_cancelled_or_broken_move_leaves_the_data_intact() {
    let Some(mut lab) = three() else { return };
    let [source, target, third] = deploy(&lab);
    let failure =
        |lab: &Lab, id: &str| wait_for_move(lab.machine(third), id, |row| row.state == MoveState::Failed).reason;
    throttle(lab.machine(source));

    let id = start_copy(&lab, third, target);
    for arguments in [&["volume", "move", "shop/log"][..], &["volume", "rm", "--yes", "--force", "shop/data"]] {
        let refused = rialto(lab.machine(third), arguments);
        assert!(refused.code == 4 && refused.stderr.contains("moving to"), "{refused:?}");
    }
    lab.machine(third).done(&["volume", "move", "shop/data", "--cancel"]).unwrap();
    assert!(failure(&lab, &id).unwrap().contains("it was cancelled"));
    expect_directories(lab.machine(target), 0);

    let id = start_copy(&lab, third, target);
    lab.isolate(target).unwrap();
    let reason = failure(&lab, &id).unwrap();
    assert!(reason.contains("cannot be reached") || reason.contains("the connection was lost"), "{reason}");
    lab.heal().unwrap();
    assert_eq!(expect_on(&lab, source), "", "the task was never stopped");
    // A target that still takes the source for dead refuses the next move.
    for machine in lab.machines() {
        machine.sees(3, 3 * TIMEOUT).unwrap();
    }

    let id = start_copy(&lab, third, target);
    lab.die(source).unwrap();
    let stalled = wait_for_move(lab.machine(third), &id, |row| row.state == MoveState::Stalled);
    assert!(stalled.reason.unwrap().contains("is down, and still has the data"));
    lab.revive(source).unwrap();
    assert!(failure(&lab, &id).unwrap().contains("restarted"));
    assert_eq!(expect_on(&lab, source), "");
    expect_directories(lab.machine(target), 0);
}

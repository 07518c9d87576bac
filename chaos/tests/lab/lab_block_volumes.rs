//! One volume becomes a mirror, fills up, grows, outlives its peers, and becomes a plain volume again.

use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::{VolumeDetails, VolumeList};

use crate::{app_file, live, mirroring_cluster_of, wait_for_output};

const PATIENCE: Duration = Duration::from_secs(120);
const VOLUME: &str = "notes/data";
/// The command name of a copy's process.
const COPY: &str = "rialto-volume";

/// The writer numbers the lines of `log`, and flushes each.
const APP: &str = "name: notes
services:
  writer:
    image: host
    init: true
    command:
      - sh
      - -c
      - |
        touch /data/log
        while :; do
          echo $$(($$(wc -l </data/log) + 1)) >>/data/log
          sync /data/log
          sleep 0.1
        done
    volumes: ['data:/data']
volumes:
  data: OPTIONS
";

fn deploy(lab: &Lab, options: &str) {
    let file = app_file(lab, "notes", &APP.replace("OPTIONS", options));
    lab.machine(0).done(&["deploy", "--yes", "--detach", "-f", file.to_str().unwrap()]).unwrap();
}

fn exec(machine: &Machine, script: &str) -> Output {
    machine.cli(&["exec", "notes.writer", "--", "sh", "-ec", script]).unwrap()
}

/// Repeats a script in the writer's task until it succeeds, and returns its output.
fn eventually(machine: &Machine, script: &str) -> String {
    let probe = || exec(machine, script).ok().map(|output| output.stdout).map_err(|error| error.to_string());
    until(script, PATIENCE, probe).unwrap().0
}

/// Checks that the task has all files and at least `lines` lines, and that it still writes. Returns the number of lines.
fn verify(machine: &Machine, lines: usize) -> usize {
    let log = eventually(machine, "cd /data; cat log; md5sum --quiet -c sums");
    let count = log.lines().count();
    assert!(count >= lines && log.lines().eq((1..=count).map(|number| number.to_string())), "{lines}: {log}");
    eventually(machine, &format!("test $(wc -l </data/log) -gt {count}"));
    count
}

fn volumes(machine: &Machine) -> Vec<VolumeDetails> {
    machine.api::<VolumeList>("/v1/volumes").unwrap().volumes
}

/// Waits until a conversion has given up the old volume, and removes that.
fn remove_old_volume(machine: &Machine) {
    let find = || volumes(machine).into_iter().find(|one| one.row.state == "given up").ok_or("none".to_string());
    let (old, _) = until("a volume that is given up", PATIENCE, find).unwrap();
    wait_for_output("its removal", machine, &["volume", "rm", &old.row.id], |output| output.code == 0);
}

/// Kills the peers of both copies, and checks that the same task writes without them.
fn restart_peers(lab: &mut Lab) {
    let copies = lab.machine(0).healthy_mirror(VOLUME, PATIENCE).unwrap().copies;
    let holders: Vec<usize> = copies.iter().map(|copy| lab.index_of(&copy.machine).unwrap()).collect();
    let writer = |lab: &Lab| live(&lab.machine(0).ps().unwrap(), "notes")[0].claim.clone();
    let processes = |lab: &Lab| holders.iter().map(|at| lab.machine(*at).processes_named(COPY)).collect::<Vec<_>>();
    let (before, id) = ((writer(lab), processes(lab)), volumes(lab.machine(0)).remove(0).row.id);
    for at in &holders {
        assert_eq!(lab.machine_mut(*at).stop(PATIENCE).unwrap(), 0);
    }
    let primary = lab.machine(holders[0]);
    let script = "n=$(wc -l <\"$0\"); until [ $(wc -l <\"$0\") -gt $((n + 3)) ]; do sleep 0.1; done";
    let log = primary.data().join(format!("volumes/{id}/data/log"));
    run_within(primary.inside("sh").args(["-ec", script]).arg(log), PATIENCE).unwrap().ok().unwrap();
    for at in &holders {
        lab.machine_mut(*at).start(&[]).unwrap();
    }
    lab.machine(0).healthy_mirror(VOLUME, PATIENCE).unwrap();
    eventually(lab.machine(0), "true");
    assert_eq!((writer(lab), processes(lab)), before);
}

/// Shuts all machines down together, and checks that a write without `fsync` has reached the volume.
fn shut_down_and_return(lab: &mut Lab) {
    lab.machine(0).healthy_mirror(VOLUME, PATIENCE).unwrap();
    eventually(lab.machine(0), "echo kept >/data/unflushed");
    std::thread::scope(|scope| {
        for machine in lab.machines() {
            scope.spawn(|| {
                assert_eq!(machine.start_in_vain(&["--stop-tasks"], PATIENCE).unwrap().code, 0);
                assert!(machine.processes_named(COPY).is_empty());
            });
        }
    });
    for at in 0..lab.len() {
        lab.machine_mut(at).kill_peer();
        lab.machine_mut(at).start(&[]).unwrap();
    }
    assert_eq!(eventually(lab.machine(0), "cat /data/unflushed"), "kept\n");
}

/// Restores a volume that cannot hold its data twice, first from half of its archive and then from all of it.
fn restore_when_full(lab: &Lab, lines: usize) {
    let first = lab.machine(0);
    eventually(first, "cd /data; yes | head -c 85M >filler; md5sum small large filler >sums; echo old >mark");
    let archive = lab.folder().join("data.tar");
    first.done(&["volume", "backup", VOLUME, archive.to_str().unwrap()]).unwrap();
    let bytes = std::fs::read(&archive).unwrap();
    assert!(bytes.len() > 90 << 20);
    let half = lab.folder().join("half.tar");
    std::fs::write(&half, &bytes[..bytes.len() / 2]).unwrap();
    eventually(first, "echo new >/data/mark");

    for (file, succeeds, mark) in [(half, false, "new\n"), (archive, true, "old\n")] {
        first.done(&["stop", "notes"]).unwrap();
        let restored = first.cli(&["volume", "restore", VOLUME, file.to_str().unwrap()]).unwrap();
        assert_eq!(restored.code == 0, succeeds, "{restored:?}");
        first.done(&["start", "notes"]).unwrap();
        assert_eq!(eventually(first, "cat /data/mark"), mark);
        verify(first, lines);
    }
    eventually(first, "cd /data; rm -f filler; md5sum small large >sums");
}

#[test]
fn a_volume_is_converted_filled_grown_and_converted_back() {
    let Some(mut lab) = mirroring_cluster_of(3, 3) else { return };
    deploy(&lab, "{}");
    let fill = "cd /data; head -c 70M /dev/urandom >large; head -c 1M /dev/urandom >small; md5sum small >sums";
    eventually(lab.machine(0), fill);
    let mut lines = verify(lab.machine(0), 0);

    deploy(&lab, "{x-rialto: {copies: 2, size: 64m}}");
    wait_for_output("a failed conversion", lab.machine(0), &["status"], |out| out.stdout.contains("raise its size"));
    lines = verify(lab.machine(0), lines);
    eventually(lab.machine(0), "test $(wc -c </data/large) = 73400320");
    eventually(lab.machine(0), "truncate -s 5M /data/large; cd /data; md5sum small large >sums");

    deploy(&lab, "{x-rialto: {copies: 2, size: 65m}}");
    remove_old_volume(lab.machine(0));
    lab.machine(0).healthy_mirror(VOLUME, PATIENCE).unwrap();
    lines = verify(lab.machine(0), lines);
    restart_peers(&mut lab);
    shut_down_and_return(&mut lab);
    lines = verify(lab.machine(0), lines);

    let first = lab.machine(0);
    let allocate = "fallocate -l 80M /data/filler && rm /data/filler || { rm /data/filler; exit 1; }";
    let full = exec(first, allocate);
    assert!(full.stderr.contains("No space left on device"), "{full:?}");
    deploy(&lab, "{x-rialto: {copies: 2, size: 128m}}");
    eventually(first, "test $(df --output=size -m /data | tail -n 1) -gt 100");
    eventually(first, allocate);
    lines = verify(first, lines);

    restore_when_full(&lab, lines);

    deploy(&lab, "{}");
    remove_old_volume(first);
    verify(first, lines);
    for machine in lab.machines() {
        let is_clean = || {
            let files = machine.data().join("volumes/copies").read_dir().map_or(0, Iterator::count);
            let left = (files, machine.processes_named(COPY).len());
            if left == (0, 0) { Ok(()) } else { Err(format!("{left:?}")) }
        };
        until("the deletion of the copies", PATIENCE, is_clean).unwrap();
    }
}

//! No task starts on empty data by accident: missing volumes, a lost ledger and anonymous volumes on real peers.

use std::fs;

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::VolumeRow;

use crate::{TIMEOUT, app_file, cluster_of, live};

/// Each start appends a line to the file `starts` in the volume `MOUNT`.
const APP: &str = "services:
  db:
    image: host
    command: [sh, -c, 'echo up >> /data/starts; exec sleep 3600']
    stop_grace_period: 0s
    volumes: ['MOUNT']
volumes: {data: {}}
";

fn deploy(lab: &Lab, at: usize, mount: &str) -> String {
    let file = app_file(lab, "shop", &APP.replace("MOUNT", mount));
    let output = lab.machine(at).done(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    output.stdout + &output.stderr
}

fn prints(machine: &Machine, words: &[&str], is_right: impl Fn(&str) -> bool) {
    until(&words.join(" "), 2 * TIMEOUT, || match machine.cli(words) {
        Ok(output) if is_right(&output.stdout) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
}

fn wait_for_starts(machine: &Machine, count: usize) {
    prints(machine, &["exec", "shop.db.1", "--", "cat", "/data/starts"], |text| text.lines().count() == count);
}

#[test]
fn a_task_waits_while_its_volume_is_missing() {
    let Some(mut lab) = cluster_of(1, 1) else { return };
    deploy(&lab, 0, "data:/data");
    wait_for_starts(lab.machine(0), 1);
    let (tar, away) = (lab.folder().join("data.tar"), lab.folder().join("away"));
    let (tar, store) = (tar.to_str().unwrap(), lab.machine(0).data().join("volumes"));
    lab.machine(0).done(&["volume", "backup", "shop/data", tar]).unwrap();
    let is_pending = |text: &str| text.contains("shop.db is pending: the data of volume shop/data is missing on m1");

    // The machine boots without the volumes' disk, also for the first time after an upgrade. The disk then appears.
    for (is_upgrade, starts) in [(false, 2), (true, 3)] {
        lab.die(0).unwrap();
        fs::rename(&store, &away).unwrap();
        if is_upgrade {
            fs::remove_dir_all(store.with_file_name("volume-marks")).unwrap();
        }
        lab.revive(0).unwrap();
        prints(lab.machine(0), &["status"], is_pending);
        assert_eq!(fs::read_dir(&store).unwrap().count(), 0);
        fs::rename(&away, &store).unwrap();
        wait_for_starts(lab.machine(0), starts);
    }

    // The directory is deleted. A backup fails, and a restore or a release ends the wait.
    let machine = lab.machine(0);
    let volume: VolumeRow = machine.json(&["volume", "inspect", "shop/data"]).unwrap();
    for (words, starts) in [(["restore", "shop/data", tar], 2), (["release", "shop/data", "--yes"], 1)] {
        fs::remove_dir_all(store.join(&volume.id)).unwrap();
        prints(machine, &["volume", "ls"], |text| text.contains("missing"));
        machine.done(&["scale", "shop.db", "0"]).unwrap();
        machine.done(&["scale", "shop.db", "1"]).unwrap();
        prints(machine, &["status"], is_pending);
        let failed = machine.cli(&["volume", "backup", "shop/data", tar]).unwrap();
        assert!(failed.code != 0 && failed.stderr.contains("missing"), "{failed:?}");
        machine.done(&[&["volume"], &words[..]].concat()).unwrap();
        wait_for_starts(machine, starts);
    }
}

#[test]
fn anonymous_volumes_follow_their_replica_and_a_repair_forgets_no_volume() {
    let Some(mut lab) = cluster_of(2, 2) else { return };
    assert!(deploy(&lab, 0, "/data").contains("db has an anonymous volume at /data"));
    wait_for_starts(lab.machine(0), 1);
    lab.machine(0).done(&["restart", "shop.db"]).unwrap();
    wait_for_starts(lab.machine(0), 2);

    let is_cleared = |at: usize| {
        let count = || fs::read_dir(lab.machine(at).data().join("executor/volumes")).unwrap().count();
        until("the deletion", TIMEOUT, || if count() == 0 { Ok(()) } else { Err("the volume is there".into()) })
            .unwrap();
    };
    let home = live(&lab.machine(0).ps().unwrap(), "shop")[0].machine.clone().unwrap();
    let first = lab.index_of(&home).unwrap();
    lab.machine(0).done(&["machine", "drain", &home]).unwrap();
    is_cleared(first);
    wait_for_starts(lab.machine(0), 1);
    prints(lab.machine(1 - first), &["events", "shop"], |text| text.contains("starts with empty anonymous volumes"));
    lab.machine(0).done(&["rm", "--yes", "shop"]).unwrap();
    is_cleared(1 - first);

    // Only the ledger that is lost knows the volume.
    let at = 1 - first;
    lab.die(first).unwrap();
    deploy(&lab, at, "data:/data");
    wait_for_starts(lab.machine(at), 1);
    lab.die(at).unwrap();
    fs::write(lab.machine(at).data().join("ledger.redb"), [7; 8192]).unwrap();
    lab.revive(first).unwrap();
    lab.revive(at).unwrap();
    prints(lab.machine(first), &["volume", "ls"], |text| text.contains("shop/data"));
    deploy(&lab, first, "data:/data");
    wait_for_starts(lab.machine(first), 2);
}

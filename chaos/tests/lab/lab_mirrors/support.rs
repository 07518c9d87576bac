//! A machine that cannot mount block volumes gets none, and gives up those that it has.

use rialto_chaos::netns::{Lab, Machine, can_mirror, run_within};
use rialto_protocol::api::{MIRROR_DEGRADED, MirrorStatus};

use super::{PATIENCE, wait_for_voters};
use crate::{app_file, require_lab, wait_for_output};

const APP: &str = "name: shop
services:
  db:
    image: host
    init: true
    command: [sh, -c, 'test -e /data/first || { date +%s%N >/data/first; sync /data/first; }; sleep 9999']
    volumes: ['data:/data']
volumes:
  data: {x-rialto: {copies: 2, size: 16m}}
";

fn shell(machine: &Machine, script: &str) {
    run_within(machine.inside("sh").args(["-ec", script]), PATIENCE).unwrap().ok().unwrap();
}

/// Waits for the task on a volume that works, and returns what its first start wrote.
fn first_start(machine: &Machine) -> String {
    let read = ["exec", "shop.db", "--", "cat", "/data/first"];
    wait_for_output("the task", machine, &read, |output| output.stdout.trim().parse::<u128>().is_ok());
    machine.done(&read).unwrap().stdout
}

#[test]
fn machines_without_fuse_or_loop_devices_serve_no_volume() {
    if !require_lab() || can_mirror().map_err(rialto_test_support::skip).is_err() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    shell(lab.machine(1), "mount --bind /dev/null /dev/fuse");
    shell(lab.machine(2), "mount --bind /dev/null /dev/loop-control");
    lab.found().unwrap();
    wait_for_voters(&lab);

    // Neither machine gets a copy, and each names what it lacks.
    let file = app_file(&lab, "shop", APP);
    lab.machine(0).done(&["deploy", "-f", file.to_str().unwrap()]).unwrap();
    let written = first_start(lab.machine(0));
    let names_both = |mirror: &MirrorStatus| {
        let problems = mirror.problems.concat();
        mirror.state == MIRROR_DEGRADED && problems.contains("modprobe fuse") && problems.contains("modprobe loop")
    };
    let mirror = lab.machine(0).mirror_until("shop/data", PATIENCE, names_both).unwrap();
    assert_eq!(mirror.copies_text(), lab.machine(0).name());
    for (at, missing) in [(1, "no FUSE"), (2, "no loop devices")] {
        wait_for_output(missing, lab.machine(at), &["doctor", "--no-probe"], |output| output.stdout.contains(missing));
    }

    shell(lab.machine(1), "umount /dev/fuse");
    lab.machine(0).healthy_mirror("shop/data", PATIENCE).unwrap();

    // The primary returns without loop devices, and hands over. No machine can replace its copy.
    lab.die(0).unwrap();
    lab.boot(0).unwrap();
    shell(lab.machine(0), "mount --bind /dev/null /dev/loop-control");
    lab.machine_mut(0).start(&[]).unwrap();
    let expected = format!("{}, {} (cannot mount)", lab.machine(1).name(), lab.machine(0).name());
    let has_moved = |mirror: &MirrorStatus| mirror.state == MIRROR_DEGRADED && mirror.copies_text() == expected;
    lab.machine(1).mirror_until("shop/data", PATIENCE, has_moved).unwrap();
    assert_eq!(first_start(lab.machine(1)), written);

    // Only a real trial finds a program that exists but does not work.
    shell(lab.machine(0), "mount --bind /bin/false $(PATH=$PATH:/usr/sbin:/sbin; command -v mke2fs)");
    shell(lab.machine(0), "umount /dev/loop-control");
    let names_tool = |mirror: &MirrorStatus| has_moved(mirror) && mirror.problems.concat().contains("mke2fs failed");
    lab.machine(1).mirror_until("shop/data", PATIENCE, names_tool).unwrap();
}

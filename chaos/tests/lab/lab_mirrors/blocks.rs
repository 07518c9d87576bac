//! fio verifies every flushed block of a mirrored volume after partitions, restarts of all peers and power losses.

use std::thread;
use std::time::Duration;

use rialto_chaos::netns::{Lab, run_within, until};

use super::{PATIENCE, kills_or, power, wait_for_voters};
use crate::app_file;

const VOLUME: &str = "blocks/data";
/// The task keeps unflushed data and journal entries in flight at each fault.
const APP: &str = "name: blocks
services:
  noise:
    image: host
    command: [sh, -c, 'cd /data; while :; do rm -rf noise; cp -r /etc/alternatives noise; head -c 1M /dev/urandom >noise/data; sync noise; sleep 0.05; done']
    stop_grace_period: 0s
    volumes: ['data:/data']
volumes:
  data: {x-rialto: {copies: 2, size: 256m}}
";
/// The generations take turns in this many files, so a stale block holds the pattern of an earlier one.
const FILES: u32 = 3;
/// Checks a duplicate, so that the copy's own recovery still meets the state of the power loss.
const CHECK_IMAGE: &str = "cp --sparse=always data/volumes/copies/*/image duplicate
e2fsck -p -E journal_only duplicate; e2fsck -fn duplicate; rm duplicate";

/// Waits until machine `at` sees both copies in sync. Returns their machines, with the primary's first.
fn copies(lab: &Lab, at: usize) -> [usize; 2] {
    wait_for_voters(lab);
    let mirror = lab.machine(at).healthy_mirror(VOLUME, PATIENCE).unwrap();
    [0, 1].map(|copy| lab.index_of(&mirror.copies[copy].machine).unwrap())
}

/// Each block holds its offset and its generation.
fn fio(generation: u32, mode: &str) -> String {
    let (file, pattern) = (generation % FILES, 0x5a00_0000 + generation);
    format!(
        "fio --thread --name=blocks --filename=/data/file-{file} --size=4m --bs=4k --rw=randwrite --direct=1 \
         --verify=pattern --verify_pattern=%o{pattern:#x} --verify_state_save=0 {mode}"
    )
}

/// Waits until the task is reachable from machine `at`, and then runs a script in it once.
fn exec(lab: &Lab, at: usize, script: &str) {
    let run = |script: &str| {
        run_within(&mut lab.machine(at).cli_command(&["exec", "blocks.noise.1", "--", "sh", "-ec", script]), PATIENCE)?
            .ok()
    };
    until("the task", PATIENCE, || run("true").map_err(|error| error.to_string())).unwrap();
    run(script).unwrap();
}

fn write(generation: u32, mode: &str) -> String {
    fio(generation, &format!("--do_verify=0 --end_fsync=1 {mode}")) + "; sync /data"
}

/// Verifies the files of the latest generations.
fn verify(lab: &Lab, at: usize, latest: u32) {
    let generations = (1..=latest).rev().take(FILES as usize);
    exec(lab, at, &generations.map(|generation| fio(generation, "--verify_only\n")).collect::<String>());
}

/// Writes a generation in about four seconds, and causes a fault meanwhile. The task must keep running.
fn write_during(lab: &mut Lab, at: usize, generation: u32, fault: impl FnOnce(&mut Lab)) {
    let write = write(generation, "--rate_iops=250 --fsync=32");
    exec(lab, at, &format!("( ({write}) && touch /data/done-{generation}) >/dev/null 2>&1 &"));
    thread::sleep(Duration::from_secs(1));
    fault(lab);
    exec(lab, at, &format!("until rm /data/done-{generation} 2>/dev/null; do sleep 0.2; done"));
}

#[test]
#[ignore = "takes five minutes"]
fn flushed_blocks_survive_partitions_restarts_and_power_losses() {
    let Some(mut lab) = power::cluster(0) else { return };
    let file = app_file(&lab, "blocks", APP);
    let mut deploy = lab.machine(0).cli_command(&["deploy", "-f", file.to_str().unwrap()]);
    run_within(&mut deploy, PATIENCE).unwrap().ok().unwrap();

    for generation in 1..=kills_or(20) {
        let [first, second] = copies(&lab, 0);
        let mut reader = first;
        match generation % 4 {
            0 => write_during(&mut lab, first, generation, |lab| lab.isolate(second).unwrap()),
            // The other copy takes over, just after it has caught up.
            1 => {
                exec(&lab, first, &write(generation, ""));
                lab.isolate(first).unwrap();
                reader = second;
            }
            2 => write_during(&mut lab, first, generation, |lab| {
                (0..3).for_each(|at| lab.machine_mut(at).kill_peer());
                (0..3).for_each(|at| _ = lab.machine_mut(at).start(&[]).unwrap());
            }),
            _ => {
                exec(&lab, first, &write(generation, ""));
                power::cut(&mut lab, &[0, 1, 2]);
                [first, second].into_iter().for_each(|at| power::restore_after(&mut lab, at, CHECK_IMAGE));
                power::restore(&mut lab, 3 - first - second);
                reader = copies(&lab, first)[0];
            }
        }
        verify(&lab, reader, generation);
        lab.heal().unwrap();
        // Its own view of the mirror is current.
        copies(&lab, reader);
        println!("generation {generation} is intact");
    }

    let latest = kills_or(20);
    let stale = fio(latest + FILES, "--verify_only");
    exec(&lab, copies(&lab, 0)[0], &format!("if {stale}; then echo fio accepts an earlier generation; exit 1; fi"));
}

//! A mirrored volume keeps working while a task's memory is full of unwritten data.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, run_within, until};
use rialto_protocol::api::{MIRROR_DEGRADED, TaskRow};

use super::{PATIENCE, wait_for_voters};
use crate::{app_file, mirroring_cluster_of};

const VOLUME: &str = "load/data";
/// The file is four times as large as the task's memory. Each pass ends with a flush, and fio verifies it.
const APP: &str = "name: load
services:
  flood:
    image: host
    command:
      - sh
      - -ec
      - |
        while :; do
          for style in '--rw=write --bs=256k' '--rw=randwrite --bs=64k' '--rw=write --bs=64k --ioengine=mmap'; do
            fio --thread --output=/dev/null --name=load --filename=/data/file --size=256m --end_fsync=1 \\
              --verify=crc32c --verify_state_save=0 $$style
            echo flushed
          done
        done
    mem_limit: 64m
    restart: 'no'
    stop_grace_period: 0s
    volumes: ['data:/data']
volumes:
  data: {x-rialto: {copies: 2, size: 1g}}
";

/// Waits until the task has finished another pass. Returns the number of passes.
fn advance(lab: &Lab, at: usize) -> usize {
    let passes = || lab.machine(at).done(&["logs", "load"]).unwrap().stdout.matches("flushed").count();
    let before = passes();
    let has_advanced = || {
        std::thread::sleep(Duration::from_secs(1));
        Some(passes()).filter(|now| *now > before).ok_or("no pass has ended".into())
    };
    until("a pass of fio", PATIENCE, has_advanced).unwrap().0
}

#[test]
#[ignore = "takes half an hour"]
fn copies_leave_and_return_at_a_memory_limit() {
    let minutes: u64 = std::env::var("RIALTO_SOAK_MINUTES").map_or(30, |minutes| minutes.parse().unwrap());
    let Some(mut lab) = mirroring_cluster_of(3, 3) else { return };
    wait_for_voters(&lab);
    let file = app_file(&lab, "load", APP);
    let mut deploy = lab.machine(0).cli_command(&["deploy", "--detach", "-f", file.to_str().unwrap()]);
    run_within(&mut deploy, PATIENCE).unwrap().ok().unwrap();
    let copies = lab.machine(0).healthy_mirror(VOLUME, PATIENCE).unwrap().copies;
    let [first, second] = [0, 1].map(|copy| lab.index_of(&copies[copy].machine).unwrap());
    lab.machine(first).ps_until("the task", PATIENCE, |rows| rows.iter().any(|row| row.state == "running")).unwrap();

    let (began, mut removals, mut passes) = (Instant::now(), 0, 0);
    while began.elapsed().as_secs() < 60 * minutes {
        advance(&lab, first);
        lab.isolate(second).unwrap();
        lab.machine(first).mirror_until(VOLUME, PATIENCE, |mirror| mirror.state == MIRROR_DEGRADED).unwrap();
        (removals, passes) = (removals + 1, advance(&lab, first));
        lab.heal().unwrap();
        lab.machine(first).healthy_mirror(VOLUME, PATIENCE).unwrap();
    }
    let rows: Vec<TaskRow> = lab.machine(first).json(&["ps", "--all"]).unwrap();
    assert!(matches!(&rows[..], [row] if row.state == "running"), "{rows:?}");
    println!("{removals} removals and {passes} verified passes in {minutes} minutes");
}

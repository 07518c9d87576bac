//! A mirrored file stays intact through damaged blocks, a drain, a partition, a lost copy and a full disk.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rialto_chaos::netns::{Lab, can_mirror, example, run_within, until};
use rialto_protocol::api::{MIRROR_BLOCKED, MIRROR_HEALTHY, MirrorStatus, VolumeDetails};

use super::{PATIENCE, wait_for_voters};
use crate::{mirroring_cluster_of, require_lab, wait_for_output};

const VOLUME: &str = "diary/data";
const TASK: &str = "diary.db.1";
/// Every block of the file starts with this line.
const LINE: &str = "mirrored-line-x";

/// Deploys `examples/mirror` and writes a file and its checksum. Returns the machines of the copies.
fn deploy(lab: &Lab) -> Vec<usize> {
    let file = example("mirror/compose.yaml");
    let mut deploy = lab.machine(0).cli_command(&["deploy", "-f", file.to_str().unwrap()]);
    run_within(&mut deploy, PATIENCE).unwrap().ok().unwrap();
    wait_for_voters(lab);
    let copies = copies(lab, 0);
    exec(lab, copies[0], &format!("yes {LINE} | head -c 1M >file && sha256sum file >sum && sync file sum ."));
    copies
}

/// Waits until machine `at` sees all copies in sync. Returns their machines, with the primary's first.
fn copies(lab: &Lab, at: usize) -> Vec<usize> {
    let mirror = lab.machine(at).healthy_mirror(VOLUME, PATIENCE).unwrap();
    mirror.copies.iter().map(|copy| lab.index_of(&copy.machine).unwrap()).collect()
}

/// Waits until the task runs on machine `at`, and a script succeeds in its volume.
fn exec(lab: &Lab, at: usize, script: &str) {
    let machine = lab.machine(at);
    let name = Some(machine.name());
    machine
        .ps_until("the task", PATIENCE, |rows| {
            rows.iter().any(|row| row.state == "running" && !row.lost && row.machine.as_deref() == name)
        })
        .unwrap();
    let script = format!("cd /data && {script}");
    let run = || machine.done(&["exec", TASK, "--", "sh", "-c", &script]).map_err(|error| error.to_string());
    until(&script, PATIENCE, run).unwrap();
}

fn assert_intact_on(lab: &Lab, at: usize) {
    exec(lab, at, "sha256sum -c sum");
}

/// Flips one bit of the file in a machine's copy.
fn flip_a_bit(lab: &Lab, at: usize) {
    let copy = fs::read_dir(lab.machine(at).data().join("volumes/copies")).unwrap().next().unwrap().unwrap();
    let image = fs::File::options().read(true).write(true).open(copy.path().join("image")).unwrap();
    let mut start = [0; LINE.len()];
    let mut offsets = (0..image.metadata().unwrap().len()).step_by(4096);
    let offset = offsets.find(|offset| image.read_exact_at(&mut start, *offset).is_ok() && start == LINE.as_bytes());
    image.write_all_at(&[start[0] ^ 1], offset.unwrap()).unwrap();
    image.sync_all().unwrap();
}

#[test]
fn a_mirror_is_repaired_drained_and_rebuilt() {
    let Some(mut lab) = mirroring_cluster_of(3, 3) else { return };
    let [first, second] = deploy(&lab)[..] else { panic!("two copies") };
    let (third, names) = (3 - first - second, [first, second].map(|at| lab.machine(at).name().to_owned()));

    let forecast = ["foresee", "--lose", &names[0], "-o", "json"];
    wait_for_output("a forecast of the failover", lab.machine(third), &forecast, |output| {
        let forecast: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        forecast["moves"][0]["to"] == names[1] && forecast["remarks"].to_string().contains("is degraded")
    });

    flip_a_bit(&lab, second);
    let mut scrub = lab.machine(third).cli_command(&["volume", "scrub", VOLUME, "-o", "json"]);
    let scrubbed: VolumeDetails = run_within(&mut scrub, PATIENCE).unwrap().ok().unwrap().json().unwrap();
    let repaired: Vec<u64> =
        scrubbed.mirror.unwrap().copies.into_iter().map(|copy| copy.scrub.unwrap().repaired).collect();
    assert_eq!(repaired, [0, 1]);

    // The task reads the repaired copy after the drain.
    lab.machine(third).done(&["machine", "drain", &names[0]]).unwrap();
    assert_intact_on(&lab, second);
    lab.machine(third).done(&["machine", "undrain", &names[0]]).unwrap();

    // The third machine replaces a removed copy, and can then take over.
    lab.die(first).unwrap();
    lab.machine(second).sees(2, PATIENCE).unwrap();
    lab.machine(second).done(&["machine", "rm", &names[0], "--yes"]).unwrap();
    let name = lab.machine(third).name();
    let is_rebuilt =
        |mirror: &MirrorStatus| mirror.state == MIRROR_HEALTHY && mirror.copies.iter().any(|copy| copy.machine == name);
    lab.machine(second).mirror_until(VOLUME, PATIENCE, is_rebuilt).unwrap();
    let mut promote = lab.machine(second).cli_command(&["volume", "promote", VOLUME, "--machine", name]);
    run_within(&mut promote, PATIENCE).unwrap().ok().unwrap();
    assert_intact_on(&lab, third);
}

#[test]
#[ignore = "waits for several timeouts"]
fn an_isolated_primary_acknowledges_nothing() {
    let Some(mut lab) = mirroring_cluster_of(3, 3) else { return };
    let [first, second] = deploy(&lab)[..] else { panic!("two copies") };
    lab.isolate(first).unwrap();
    let mut write = lab.machine(first).cli_command(&["exec", TASK, "--", "sh", "-c", "touch /data/stale; sync /data"]);
    let written = run_within(&mut write, Duration::from_secs(20));
    assert!(!written.as_ref().is_ok_and(|output| output.code == 0), "{written:?}");
    exec(&lab, second, "touch newer && sync .");
    lab.heal().unwrap();
    assert_eq!(copies(&lab, second), [second, first]);
    lab.die(second).unwrap();
    exec(&lab, first, "sha256sum -c sum && test -e newer && ! test -e stale");
}

#[test]
#[ignore = "waits for several timeouts"]
fn a_forced_promotion_is_undone_by_the_command_that_it_prints() {
    let Some(mut lab) = mirroring_cluster_of(3, 3) else { return };
    let [first, second] = deploy(&lab)[..] else { panic!("two copies") };
    let third = 3 - first - second;
    let rialto = |lab: &Lab, line: &str| {
        let output = run_within(&mut lab.machine(third).cli_command(&line.split(' ').collect::<Vec<_>>()), PATIENCE);
        output.and_then(|output| output.ok()).map_err(|error| error.to_string())
    };
    lab.die(second).unwrap();
    exec(&lab, first, "touch newer && sync .");
    lab.die(first).unwrap();
    lab.revive(second).unwrap();
    lab.machine(third).mirror_until(VOLUME, PATIENCE, |mirror| mirror.state == MIRROR_BLOCKED).unwrap();
    let promote = format!("volume promote {VOLUME} --accept-data-loss");
    let (promoted, _) = until("the promotion", PATIENCE, || rialto(&lab, &promote)).unwrap();
    exec(&lab, second, "sha256sum -c sum && ! test -e newer");

    lab.revive(first).unwrap();
    let primary = copies(&lab, third)[0];
    assert!(rialto(&lab, &promote).unwrap().stderr.contains("already the primary"));
    let undo = promoted.stderr.split('`').find_map(|command| command.strip_prefix("rialto ")).expect(&promoted.stderr);
    rialto(&lab, "stop diary").unwrap();
    until("the restore", PATIENCE, || rialto(&lab, undo)).unwrap();
    rialto(&lab, "start diary").unwrap();
    exec(&lab, primary, "sha256sum -c sum && test -e newer");
}

#[test]
#[ignore = "needs 2 GiB of memory for its disks"]
fn a_primary_with_a_full_disk_fails_over() {
    if can_mirror().map_err(rialto_test_support::skip).is_err() || !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    for machine in lab.machines() {
        let script = r#"mkdir -p -m 700 "$0" "$0/volumes" && mount -t tmpfs -o size=640m volumes "$0/volumes""#;
        assert!(machine.inside("sh").args(["-c", script]).arg(machine.data()).status().unwrap().success());
    }
    lab.found().unwrap();
    let [first, second] = deploy(&lab)[..] else { panic!("two copies") };
    let filler = lab.machine(first).data().join("volumes/filler");
    let filled = lab.machine(first).inside("sh").args(["-c", r#"cat /dev/zero >"$0""#]).arg(&filler).output().unwrap();
    assert!(!filled.status.success());
    let write = "head -c 32M /dev/urandom >/data/more && sync /data/more";
    lab.machine(first).cli(&["exec", TASK, "--", "sh", "-c", write]).ok();
    assert_intact_on(&lab, second);
    exec(&lab, second, write);
    let warning = format!("the disk of {} is full", lab.machine(first).name());
    wait_for_output("the warning", lab.machine(second), &["status"], |output| output.stdout.contains(&warning));
    assert!(lab.machine(first).inside("rm").arg(&filler).status().unwrap().success());
    assert_eq!(copies(&lab, second), [second, first]);
}

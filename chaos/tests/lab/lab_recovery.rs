//! Schedules backups of a cluster of real peers, loses all its machines, and brings everything back on a new one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Output, can_mirror, run, run_within, until};
use rialto_protocol::api::{BACKUP_CREDENTIALS_VARIABLE, BACKUP_PASSPHRASE_VARIABLE, ClusterBackupStatus};
use serde_json::{Value, json};

use crate::lab_examples_guestbook::{curl, deploy_guestbook, prepare_guestbook};
use crate::lab_volume_backups::servers::Servers;
use crate::restic_keys::cheapen_keys;
use crate::{TIMEOUT, app_file, exactly, live, require_lab, wait_for_output};

pub const PASSPHRASE: &str = "correct horse";
const VOLUME_PASSWORD: &str = "of the volumes";
/// restic derives a key in each of its runs, and a backup has several.
const BACKING_UP: Duration = Duration::from_secs(300);

/// A cluster of `peers` machines that allow a shared directory, and one more machine that does not.
fn cluster_with_target(peers: usize) -> Option<(Lab, String)> {
    if !require_lab() || !rialto_test_support::require_program("restic") {
        return None;
    }
    let mut lab = Lab::new(peers + 1).unwrap();
    let target = lab.folder().join("backups").to_string_lossy().into_owned();
    fs::create_dir(&target).unwrap();
    (0..peers).for_each(|at| lab.machine_mut(at).set_flags(&["--allow", &format!("bind={target}/*")]));
    lab.found_with(peers).unwrap();
    let keys = lab.folder().join("keys.env");
    fs::write(&keys, format!("RESTIC_PASSWORD={VOLUME_PASSWORD}\n")).unwrap();
    lab.machine(0).done(&["secret", "set", "keys", &keys.to_string_lossy()]).unwrap();
    Some((lab, target))
}

fn slowly(machine: &Machine, passphrase: &str, arguments: &[&str]) -> Output {
    run_within(machine.cli_command(arguments).env(BACKUP_PASSPHRASE_VARIABLE, passphrase), BACKING_UP).unwrap()
}

fn state(machine: &Machine) -> ClusterBackupStatus {
    machine.json(&["backups", "status"]).unwrap()
}

/// Switches the first `peers` machines off for good, and starts the restore on the next one.
pub fn lose_all_and_restore<'a>(lab: &'a mut Lab, peers: usize, target: &str) -> &'a Machine {
    for at in 0..peers {
        lab.die(at).unwrap();
        // The lab finds its leftovers through the other files.
        let _ = fs::remove_dir_all(lab.machine(at).data().join("volumes"));
    }
    restore(lab.machine_mut(peers), target, "");
    lab.machine(peers)
}

fn restore(machine: &mut Machine, target: &str, credentials: &str) {
    let variables = [(BACKUP_PASSPHRASE_VARIABLE, PASSPHRASE), (BACKUP_CREDENTIALS_VARIABLE, credentials)];
    machine.spawn_with_variables(&["--restore", target], &variables).unwrap();
    let ready = || match (machine.ready(), machine.exit_code()) {
        (Err(error), Some(_)) => panic!("{error}"),
        (ready, _) => ready.map_err(|error| error.to_string()),
    };
    until("the restored peer", BACKING_UP, ready).unwrap();
}

fn exec(machine: &Machine, task: &str, script: &str) -> String {
    machine.done(&["exec", task, "--", "sh", "-c", script]).unwrap().stdout
}

/// Deploys `book`, whose volume has backups, and `notes`, whose volume has none. The machine `at` imports their image.
fn deploy_book(lab: &Lab, target: &str, at: usize) {
    lab.import_web(at).unwrap();
    fs::write(lab.folder().join("title.txt"), "shipped\n").unwrap();
    let service = "image: web, command: sleep 3600, stop_grace_period: 1s";
    let book = format!(
        "services: {{db: {{{service}, volumes: ['data:/srv', './title.txt:/title:ro']}}}}
volumes: {{data: {{x-rialto: {{backup: {{to: '{target}', secret: keys}}}}}}}}
secrets: {{keys: {{external: true}}}}"
    );
    let notes = format!("services: {{db: {{{service}, volumes: ['data:/srv']}}}}\nvolumes: {{data: {{}}}}");
    for (app, text) in [("book", book), ("notes", notes)] {
        lab.machine(0).set_up(&["deploy", "--app", app, "-f", &app_file(lab, app, &text).to_string_lossy()]).unwrap();
    }
    exec(lab.machine(0), "book.db.1", "echo hello > /srv/entries");
    slowly(lab.machine(0), PASSPHRASE, &["volume", "backup", "book/data", "--now"]).ok().unwrap();
}

fn assert_book_is_back(machine: &Machine) {
    machine.ps_until("the restored database", BACKING_UP, |rows| exactly(rows, "book", 1)).unwrap();
    assert_eq!(exec(machine, "book.db.1", "cat /srv/entries /title"), "hello\nshipped\n");
}

/// The short IDs of the cluster's backups, as the stock program lists them.
fn backups_at(target: &str) -> Vec<String> {
    let mut restic = Command::new("restic");
    restic.args(["--no-cache", "--no-lock", "-r", &format!("{target}/_cluster"), "snapshots", "--json"]);
    let listed = run_within(restic.env("RESTIC_PASSWORD", PASSPHRASE), BACKING_UP).unwrap().ok().unwrap();
    listed.json::<Vec<Value>>().unwrap().iter().map(|one| one["short_id"].as_str().unwrap().into()).collect()
}

fn bytes_in(dir: &Path) -> u64 {
    let printed = run("du", &["-sb".as_ref(), dir.as_os_str()]).unwrap().stdout;
    printed.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn one_command_brings_back_the_apps_images_and_volumes_of_a_lost_cluster() {
    let Some((mut lab, target)) = cluster_with_target(2) else { return };
    deploy_book(&lab, &target, 1);
    cheapen_keys(&lab, &target, VOLUME_PASSWORD);
    let enabled = slowly(lab.machine(1), PASSPHRASE, &["backups", "enable", &target]).ok().unwrap();
    assert!(enabled.stderr.contains("keep the passphrase"), "{enabled:?}");
    cheapen_keys(&lab, format!("{target}/_cluster"), PASSPHRASE);
    wait_for_output("the age", lab.machine(0), &["status"], |status| {
        status.stdout.contains(&format!("old, to {target}"))
    });
    assert!(lab.machine(0).metrics().unwrap().keys().any(|name| name.starts_with("rialto_cluster_backup_age_seconds")));
    assert!(!lab.machine(0).done(&["secret", "ls"]).unwrap().stdout.contains("@backup"));
    // One of the machines forwards the listing.
    for machine in [lab.machine(0), lab.machine(1)] {
        let listed: Vec<Value> = slowly(machine, "", &["backups", "ls", "-o", "json"]).json().unwrap();
        let last = state(machine).last.unwrap().id;
        assert!(listed.iter().any(|row| row["id"] == last && row["of_other_cluster"] == false), "{listed:?}");
    }

    // The new machine has the directory at another path, and does not allow it.
    let moved = format!("{target}-elsewhere");
    fs::rename(&target, &moved).unwrap();
    let machine = lose_all_and_restore(&mut lab, 2, &moved);
    assert_book_is_back(machine);
    assert!(live(&machine.ps().unwrap(), "notes").iter().all(|row| row.state == "pending"));
    let state = state(machine);
    assert!(state.awaited.len() == 1 && state.awaited[0].contains("notes/data"), "{state:?}");
    assert!(state.policy.unwrap().to == target && state.error.unwrap().contains("allow"));
}

#[test]
#[ignore = "takes many backups"]
fn backups_outlive_their_machine_and_a_recovery_outlives_its_faults() {
    let Some((mut lab, target)) = cluster_with_target(3) else { return };
    let repository = PathBuf::from(format!("{target}/_cluster"));
    deploy_book(&lab, &target, 1);
    let enable = ["backups", "enable", &target, "--keep", "2"];
    slowly(lab.machine(0), PASSPHRASE, &enable).ok().unwrap();
    let refused = slowly(lab.machine(0), "another", &enable);
    assert!(refused.code != 0 && refused.stderr.contains("wrong password"), "{refused:?}");

    // Another machine takes over.
    wait_for_output("three voters", lab.machine(0), &["locks", "status", "-o", "json"], |output| {
        output.json::<Value>().is_ok_and(|locks| locks["voters"].as_array().is_some_and(|voters| voters.len() == 3))
    });
    let first = state(lab.machine(0)).last.unwrap();
    let runner = lab.index_of(&first.machine).unwrap();
    let other = (runner + 1) % 3;
    lab.die(runner).unwrap();
    slowly(lab.machine(other), PASSPHRASE, &["backups", "now"]).ok().unwrap();
    assert_ne!(state(lab.machine(other)).last.unwrap().machine, first.machine);
    lab.revive(runner).unwrap();

    // A directory that is not mounted fails the backup, and gets no new repository.
    let aside = lab.folder().join("aside");
    fs::rename(&repository, &aside).unwrap();
    let failed = slowly(lab.machine(other), PASSPHRASE, &["backups", "now"]);
    assert!(failed.code == 1 && failed.stderr.contains("mount the directory") && !repository.exists(), "{failed:?}");
    assert!(lab.machine(other).status().unwrap().warnings.concat().contains("the backup of the cluster fails"));
    fs::rename(&aside, &repository).unwrap();

    // The schedule takes further backups by itself, and the retention removes the first of those.
    slowly(lab.machine(other), PASSPHRASE, &[&enable[..], &["--schedule", "*/20 * * * * *"]].concat()).ok().unwrap();
    let requested = state(lab.machine(other)).last.unwrap().id;
    let is_newer = |last: Option<String>| last.filter(|id| *id != requested).ok_or("no newer backup".to_string());
    let scheduled = || is_newer(state(lab.machine(other)).last.map(|last| last.id));
    let (scheduled, _) = until("a scheduled backup", BACKING_UP, scheduled).unwrap();
    let is_gone = || (!backups_at(&target).contains(&scheduled)).then_some(()).ok_or("it remains".to_string());
    until("its deletion", BACKING_UP, is_gone).unwrap();
    slowly(lab.machine(other), PASSPHRASE, &enable).ok().unwrap();
    let kept = backups_at(&target);
    assert!(kept.len() == 6 && kept.contains(&first.id), "four requested and two scheduled ones: {kept:?}");

    let fresh = lab.machine_mut(3);
    fresh.spawn_with_variables(&["--restore", &target], &[(BACKUP_PASSPHRASE_VARIABLE, "wrong")]).unwrap();
    assert_eq!(fresh.wait_for_exit(BACKING_UP).unwrap(), 3);
    assert!(fresh.log().contains("the passphrase is wrong") && !fresh.data().join("restoring").exists());

    // The volume's repository is away at first, and the peer is killed before it returns.
    let volumes = format!("{target}/default");
    fs::rename(&volumes, &aside).unwrap();
    let machine = lose_all_and_restore(&mut lab, 3, &format!("{target}#{}", kept[0]));
    wait_for_output("the failure", machine, &["status"], |status| status.stdout.contains("cannot be restored from"));
    assert!(live(&machine.ps().unwrap(), "book").iter().all(|row| row.state == "pending"));
    lab.machine_mut(3).kill_peer();
    fs::rename(&aside, &volumes).unwrap();
    lab.machine_mut(3).start(&["--restore", &target, "--allow", &format!("bind={target}/*")]).unwrap();
    assert_book_is_back(lab.machine(3));

    // The new cluster continues with the old passphrase, and leaves the backups of the lost one.
    (0..3).for_each(|_| drop(slowly(lab.machine(3), "", &["backups", "now"]).ok().unwrap()));
    let all = backups_at(&target);
    assert!(all.len() == kept.len() + 3 && kept.iter().all(|id| all.contains(id)), "{all:?}");
    lab.machine(3).done(&["backups", "disable"]).unwrap();
    assert_eq!(state(lab.machine(3)).policy, None);
}

#[test]
fn a_trial_restore_of_an_earlier_backup_has_the_data_of_that_time_and_keeps_its_backups_apart() {
    let Some((mut lab, target)) = cluster_with_target(1) else { return };
    deploy_book(&lab, &target, 0);
    cheapen_keys(&lab, &target, VOLUME_PASSWORD);
    let rialto = |machine: &Machine, line: &str| slowly(machine, PASSPHRASE, &line.split(' ').collect::<Vec<_>>());
    rialto(lab.machine(0), &format!("backups enable {target}")).ok().unwrap();
    cheapen_keys(&lab, format!("{target}/_cluster"), PASSPHRASE);
    let earlier = state(lab.machine(0)).last.unwrap().id;
    exec(lab.machine(0), "book.db.1", "echo later > /srv/entries");
    rialto(lab.machine(0), "volume backup book/data --now").ok().unwrap();

    lab.machine_mut(1).set_flags(&["--allow", &format!("bind={target}/*")]);
    restore(lab.machine_mut(1), &format!("{target}#{earlier}"), "");
    let (original, trial) = (lab.machine(0), lab.machine(1));
    assert_book_is_back(trial);
    exec(trial, "book.db.1", "echo trial > /srv/entries");
    rialto(trial, "volume backup book/data --now").ok().unwrap();

    assert!(rialto(original, "volume backups book/data").stdout.contains("of another cluster"));
    original.done(&["stop", "book"]).unwrap();
    let restored = rialto(original, "volume restore book/data --from latest").ok().unwrap();
    assert!(restored.stderr.contains("from another cluster"), "{restored:?}");
    original.done(&["start", "book"]).unwrap();
    let read = ["exec", "book.db.1", "--", "cat", "/srv/entries"];
    wait_for_output("the original's entries", original, &read, |output| output.stdout == "later\n");
}

#[test]
#[ignore = "takes several backups"]
fn a_mirror_comes_back_degraded_on_one_machine() {
    let Ok(()) = can_mirror().map_err(rialto_test_support::skip) else { return };
    let Some((mut lab, target)) = cluster_with_target(2) else { return };
    let text = format!(
        "services: {{db: {{image: host, command: sleep 3600, stop_grace_period: 1s, volumes: ['data:/srv']}}}}
volumes: {{data: {{x-rialto: {{copies: 2, size: 64m, backup: {{to: '{target}', secret: keys}}}}}}}}
secrets: {{keys: {{external: true}}}}"
    );
    let file = app_file(&lab, "book", &text);
    slowly(lab.machine(0), "", &["deploy", "--app", "book", "-f", &file.to_string_lossy()]).ok().unwrap();
    lab.machine(0).healthy_mirror("book/data", BACKING_UP).unwrap();
    exec(lab.machine(0), "book.db.1", "echo hello > /srv/entries");
    slowly(lab.machine(0), "", &["volume", "backup", "book/data", "--now"]).ok().unwrap();
    slowly(lab.machine(0), PASSPHRASE, &["backups", "enable", &target]).ok().unwrap();

    let machine = lose_all_and_restore(&mut lab, 2, &target);
    machine.mirror_until("book/data", BACKING_UP, |mirror| mirror.state == "degraded").unwrap();
    let read = ["exec", "book.db.1", "--", "cat", "/srv/entries"];
    wait_for_output("the entries", machine, &read, |output| output.stdout == "hello\n");
}

#[test]
#[ignore = "needs Garage and sshd"]
fn a_lost_cluster_comes_back_from_s3_and_from_sftp() {
    if !require_lab() || !rialto_test_support::require_program("restic") {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    let Some(servers) = Servers::start(&lab, lab.machine(3)) else { return };
    lab.found_with(1).unwrap();
    let keys = lab.folder().join("keys.env").to_string_lossy().into_owned();
    fs::write(&keys, &servers.secret).unwrap();
    lab.machine(0).done(&["secret", "set", "keys", &keys]).unwrap();
    deploy_book(&lab, &servers.s3, 0);
    // The second restore finds the volume at another target than the cluster's.
    for (at, target) in [&servers.s3, &servers.sftp].into_iter().enumerate() {
        slowly(lab.machine(at), PASSPHRASE, &["backups", "enable", target, "--credentials", &keys]).ok().unwrap();
        lab.die(at).unwrap();
        let (fresh, unreachable) = (lab.machine_mut(at + 1), target.replace(":3900", ":1").replace(":2222", ":1"));
        for (target, credentials, code, cause) in [(target, "", 3, "lacks"), (&unreachable, &keys, 1, "cannot reach")] {
            let variables = [(BACKUP_PASSPHRASE_VARIABLE, PASSPHRASE), (BACKUP_CREDENTIALS_VARIABLE, credentials)];
            fresh.spawn_with_variables(&["--restore", target], &variables).unwrap();
            assert_eq!(fresh.wait_for_exit(BACKING_UP).unwrap(), code);
            assert!(fresh.log().contains(cause) && !fresh.data().join("restoring").exists(), "{}", fresh.log());
        }
        restore(fresh, target, &keys);
        assert_book_is_back(fresh);
    }
}

/// Follows "After the loss of all machines" in the example's README.
#[test]
#[ignore = "builds four images from Debian's packages"]
fn the_guestbook_is_back_with_its_entries_after_all_three_disks_are_lost() {
    let Some((mut lab, target)) = cluster_with_target(3) else { return };
    let Some(dir) = prepare_guestbook(&lab) else { return };
    deploy_guestbook(&lab, &dir);
    let entries = |lab: &Lab, at, options: &[&str]| {
        serde_json::from_str::<Value>(&curl(lab, at, "/api/entries", options)).unwrap()["entries"].clone()
    };
    assert_eq!(entries(&lab, 0, &["-d", "text=hello"]), json!(["hello"]));
    let rialto = |arguments: &[&str]| drop(slowly(lab.machine(0), PASSPHRASE, arguments).ok().unwrap());
    rialto(&["namespace", "set", "default", "--backup-to", &target, "--backup-secret", "keys"]);
    rialto(&["volume", "backup", "guestbook/dir-data--postgres", "--now"]);
    rialto(&["volume", "backup", "guestbook/dir-data--redis", "--now"]);
    rialto(&["backups", "enable", &target]);

    let repository = PathBuf::from(format!("{target}/_cluster"));
    let first = bytes_in(&repository);
    rialto(&["backups", "now"]);
    let added = bytes_in(&repository).saturating_sub(first);
    println!("the first backup takes {first} bytes, and the second adds {added}");
    assert!(added < first / 4, "the images are stored once");

    let machine = lose_all_and_restore(&mut lab, 3, &target);
    let all_run = |rows: &[_]| live(rows, "guestbook").iter().filter(|row| row.state == "running").count() == 7;
    machine.ps_until("the guestbook", 20 * TIMEOUT, all_run).unwrap();
    assert_eq!(entries(&lab, 3, &["-d", "text=again"]), json!(["hello", "again"]));
}

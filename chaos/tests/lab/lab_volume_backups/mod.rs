//! restic backs volumes up, and they come back with and without Rialto.

mod apps;
mod databases;
mod drills;
mod faults;
mod repositories;
mod reserved;
pub mod servers;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use rialto_chaos::netns::{Lab, Machine, Output, run, run_within};
use rialto_protocol::api::{VolumeBackupRow, VolumeRow};

use crate::restic_keys::cheapen_keys;
use crate::{TIMEOUT, in_namespace, require_lab, wait_for_output};

const PASSWORD: &str = "correct horse battery";

/// Machines without peers, and a directory below which they allow backups.
fn machines(count: usize) -> Option<(Lab, PathBuf)> {
    if Command::new("restic").arg("version").output().is_err() {
        rialto_test_support::skip("restic is missing; scripts/setup installs it");
        return None;
    }
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(count).unwrap();
    let target = lab.folder().join("backups");
    lab.set_flags(&["--allow", &format!("bind={}/*", target.display())]);
    Some((lab, target))
}

/// Sets the secret `key` of a namespace.
fn set_secret(lab: &Lab, namespace: &str, value: &str) {
    let file = lab.folder().join("backup.env");
    fs::write(&file, value).unwrap();
    in_namespace(lab.machine(0), namespace, &["secret", "set", "key", file.to_str().unwrap()]).ok().unwrap();
}

/// Runs restic as a user would, without Rialto.
fn restic(machine: &Machine, repository: &str) -> Command {
    let mut command = machine.inside("restic");
    command.args(["--no-cache", "--repo", repository]).env("RESTIC_PASSWORD", PASSWORD);
    command
}

/// Takes a backup until its outcome is as expected. A change needs a moment to reach the volume's machine.
fn back_up_until(machine: &Machine, namespace: &str, volume: &str, is_expected: impl Fn(&Output) -> bool) {
    wait_for_output("a backup", machine, &["--namespace", namespace, "volume", "backup", volume, "--now"], is_expected);
}

/// The owner, the mode, the size and the extended attributes of a directory and of its file.
fn metadata(directory: &Path) -> (Vec<[u32; 3]>, String) {
    let of = |path: &Path| fs::metadata(path).map(|found| [found.uid(), found.gid(), found.mode()]).unwrap();
    let file = directory.join("file");
    let read = "import os, sys; print(os.getxattr(sys.argv[1], 'user.note'), open(sys.argv[1]).read())";
    (vec![of(directory), of(&file)], run("python3", &["-c", read, file.to_str().unwrap()]).unwrap().stdout)
}

#[test]
fn a_volume_is_backed_up_by_default_and_restored_after_the_loss_of_its_machine() {
    let Some((mut lab, target)) = machines(2) else { return };
    lab.found().unwrap();
    let (to, first, second) = (target.to_str().unwrap(), lab.machine(0), lab.machine(1));
    let default =
        ["--backup-to", to, "--backup-secret", "key", "--backup-schedule", "0 0 29 2 *", "--backup-keep", "1"];
    first.done(&[&["namespace", "create", "team"], &default[..]].concat()).unwrap();
    set_secret(&lab, "team", &format!("RESTIC_PASSWORD={PASSWORD}\n"));

    let original = lab.folder().join("original");
    let (file, archive) = (original.join("file"), lab.folder().join("original.tar"));
    fs::create_dir(&original).unwrap();
    fs::write(&file, "content").unwrap();
    for (path, mode) in [(&original, 0o2750), (&file, 0o640)] {
        chown(path, Some(70), Some(71)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let mark = "import os, sys; os.setxattr(sys.argv[1], 'user.note', b'\\0kept')";
    run("python3", &["-c", mark, file.to_str().unwrap()]).unwrap();
    let (from, archive) = (original.to_str().unwrap(), archive.to_str().unwrap());
    run("tar", &["--xattrs", "--numeric-owner", "-C", from, "-cf", archive, "."]).unwrap();
    let fill = ["--namespace", "team", "volume", "restore", "media", archive, "--machine", second.name()];
    wait_for_output("the volume", first, &fill, |output| output.code == 0);

    // The namespace needs the directory, but not the image `host`.
    back_up_until(first, "team", "media", |output| {
        output.stderr.contains("namespace team does not allow the directory")
    });
    first.done(&["namespace", "set", "team", "--allow", &format!("bind={to}/team/*")]).unwrap();
    back_up_until(first, "team", "media", |output| output.code == 0);
    cheapen_keys(&lab, &target, PASSWORD);
    wait_for_output("the age", first, &["status"], |out| {
        out.stdout.contains("s old") && !out.stdout.contains("failed")
    });

    let mistaken = lab.folder().join("mistaken.env");
    fs::write(&mistaken, "RESTIC_PASSWORD=mistaken\n").unwrap();
    let replace = ["secret", "create", "--replace", "key", mistaken.to_str().unwrap()];
    for command in [&replace[..], &["secret", "rm", "--yes", "key"]] {
        let refused = in_namespace(first, "team", command);
        assert!(refused.code == 4 && refused.stderr.contains("team/_shared/media"), "{refused:?}");
    }
    in_namespace(first, "team", &[&replace[..], &["--force"]].concat()).ok().unwrap();
    back_up_until(first, "team", "media", |output| output.code == 4 && output.stderr.contains("wrong password"));
    wait_for_output("the warning", first, &["status"], |output| output.stdout.contains("wrong password"));
    let failed = r#"rialto_volume_backup_failed{namespace="team",volume="media"}"#;
    assert_eq!(second.metrics().unwrap().get(failed), Some(&1.0));
    assert!(!second.log().contains("mistaken") && !second.log().contains(PASSWORD));
    set_secret(&lab, "team", &format!("RESTIC_PASSWORD={PASSWORD}\n"));

    lab.die(1).unwrap();
    let first = lab.machine(0);
    wait_for_output("the loss", first, &["--namespace", "team", "volume", "ls"], |output| {
        output.stdout.contains("down")
    });
    let listed = in_namespace(first, "team", &["volume", "backups", "media", "-o", "json"]).ok().unwrap();
    let backups: Vec<VolumeBackupRow> = listed.json().unwrap();
    assert_eq!(backups.len(), 1);
    in_namespace(first, "team", &["volume", "restore", "media", "--from", &backups[0].id]).ok().unwrap();
    let volume: VolumeRow = in_namespace(first, "team", &["volume", "inspect", "media", "-o", "json"]).json().unwrap();
    assert_eq!(metadata(&first.data().join("volumes").join(volume.id).join("data")), metadata(&original));

    let plain = lab.folder().join("plain");
    let mut restore = restic(first, &format!("{to}/team/_shared/media"));
    run_within(restore.args(["restore", "latest", "--target"]).arg(&plain), 2 * TIMEOUT).unwrap().ok().unwrap();
    assert_eq!(metadata(&plain.join("data")), metadata(&original));
}

//! Each fault of a backup gets a clear error, stores nothing, and leaves the earlier backups usable.

use std::fs;

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::VolumeBackupRow;

use super::{PASSWORD, back_up_until, machines, set_secret};
use crate::{TIMEOUT, app_file, wait_for_output};

/// The dump is the script `/data/dump`. The service `aside` lacks it.
const APP: &str = "services:
  aside: {image: host, command: [sleep, '3600'], stop_grace_period: 0s, volumes: ['data:/elsewhere']}
  db: {image: host, command: [sleep, '3600'], stop_grace_period: 0s, volumes: ['data:/data']}
secrets: {key: {external: true}}
volumes:
  data: {x-rialto: {backup: {secret: key, dump: [/data/dump], OPTIONS}}}
";

fn deploy(lab: &Lab, to: &str, schedule: &str) {
    let file = app_file(lab, "shop", &APP.replace("OPTIONS", &format!("to: '{to}', schedule: '{schedule}'")));
    lab.machine(0).set_up(&["deploy", "--app", "shop", "-f", file.to_str().unwrap()]).unwrap();
}

fn set_dump(machine: &Machine, script: &str) {
    let write = r#"printf '#!/bin/sh\n%s\n' "$0" >/data/new && chmod +x /data/new && mv /data/new /data/dump"#;
    machine.done(&["exec", "shop.db", "--", "sh", "-c", write, script]).unwrap();
}

fn fails_with(machine: &Machine, message: &str) {
    let output = machine.cli(&["volume", "backup", "shop/data", "--now"]).unwrap();
    assert!(output.code != 0 && output.stderr.contains(message), "{output:?}");
    assert!(!output.stderr.contains(PASSWORD));
}

fn count(machine: &Machine) -> usize {
    machine.json::<Vec<VolumeBackupRow>>(&["volume", "backups", "shop/data"]).unwrap().len()
}

#[test]
#[ignore = "takes minutes"]
fn a_failed_backup_is_explained_and_loses_nothing() {
    const NEVER: &str = "0 0 29 2 *";
    let Some((mut lab, target)) = machines(1) else { return };
    // The mounts disappear with the machine's mount namespace.
    let mount = |machine: &Machine, arguments: &[&str]| {
        assert!(machine.inside("mount").args(arguments).status().unwrap().success())
    };
    let to = target.to_str().unwrap();
    fs::create_dir(to).unwrap();
    mount(lab.machine(0), &["-t", "tmpfs", "-o", "size=8m", "backups", to]);
    lab.found().unwrap();
    let machine = lab.machine(0);
    assert!(!machine.cli(&["doctor"]).unwrap().stdout.contains("restic"));
    set_secret(&lab, "default", &format!("RESTIC_PASSWORD={PASSWORD}"));
    deploy(&lab, to, NEVER);
    assert!(machine.cli(&["doctor"]).unwrap().stdout.contains("restic is version"));

    set_dump(machine, "echo first");
    back_up_until(machine, "default", "shop/data", |output| output.code == 0);
    // The volume may have got its first backup by itself.
    let stored = count(machine);
    for (script, message) in [
        ("echo half; echo no connection >&2; exit 3", "exited with code 3 (no connection)"),
        ("true", "printed nothing"),
        ("head -c 100M /dev/urandom", "no space is left"),
    ] {
        set_dump(machine, script);
        fails_with(machine, message);
    }
    mount(machine, &["-o", "remount,size=64m", to]);
    assert!(
        machine
            .cli(&["volume", "restore", "other", "--from", "latest", "--from-volume", "shop/data"])
            .unwrap()
            .stderr
            .contains("rialto volume dump")
    );

    // The peer dies while the dump is half written. Its successor reports that, and repeats the run.
    set_dump(machine, "echo half; [ -e /data/began ] || { touch /data/began; sleep 600; }; echo whole");
    let mut interrupted = machine.cli_command(&["volume", "backup", "shop/data", "--now"]).spawn().unwrap();
    wait_for_output("the dump", machine, &["exec", "shop.db", "--", "ls", "/data/began"], |output| output.code == 0);
    // Meanwhile, no user can enter the task that has the machine's programs.
    let token =
        machine.done(&["token", "create", "--user", "ada", "--namespace", "default", "--role", "admin"]).unwrap();
    let task = machine.ps().unwrap().into_iter().find(|row| row.service == "restic" && row.state == "running").unwrap();
    let mut enter = machine.cli_command(&["exec", &task.task, "--", "true"]);
    let refused = run_within(enter.env("RIALTO_API_TOKEN", token.stdout.trim()), TIMEOUT).unwrap();
    assert!(refused.stderr.contains("only a cluster administrator"), "{refused:?}");
    lab.machine_mut(0).kill_peer();
    assert!(!interrupted.wait().unwrap().success());
    lab.machine_mut(0).start(&[]).unwrap();
    let machine = lab.machine(0);
    wait_for_output("the report", machine, &["status"], |output| output.stdout.contains("it was interrupted"));
    assert_eq!(count(machine), stored);
    assert_eq!(machine.done(&["volume", "dump", "shop/data"]).unwrap().stdout, "first\n");
    // Only a drill ends the warning that the backups are unproven.
    let is_fault = |warning: &String| warning.contains("backup") && !warning.starts_with("no drill has restored");
    let is_healed = || machine.status().unwrap().warnings.into_iter().find(is_fault).map_or(Ok(()), Err);
    until("the retry", 6 * TIMEOUT, is_healed).unwrap();
    assert_eq!(machine.done(&["volume", "dump", "shop/data"]).unwrap().stdout, "half\nwhole\n");

    // Nothing listens on these ports of the machine.
    let (s3, sftp) =
        (format!("s3:http://{}:9/backups", machine.address()), format!("sftp://u@{}:9/b", machine.address()));
    deploy(&lab, &s3, NEVER);
    fails_with(machine, "lacks AWS_ACCESS_KEY_ID");
    let keys = "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nSSH_PRIVATE_KEY=c\nSSH_KNOWN_HOSTS=d";
    set_secret(&lab, "default", &format!("RESTIC_PASSWORD={PASSWORD}\n{keys}"));
    fails_with(machine, "cannot reach s3:");
    deploy(&lab, &sftp, NEVER);
    fails_with(machine, "cannot reach sftp:");
    deploy(&lab, lab.folder().join("other").to_str().unwrap(), NEVER);
    fails_with(machine, "does not allow the directory");
    assert_eq!(count(machine), stored + 1, "the listing follows the last backup that was stored");

    // A whiteout hides restic on this machine.
    let hidden = target.join("hidden").display().to_string();
    let hide = format!("mkdir {hidden} && mknod {hidden}/restic c 0 0");
    assert!(machine.inside("sh").args(["-c", &hide]).status().unwrap().success());
    mount(machine, &["-t", "overlay", "-o", &format!("lowerdir={hidden}:/usr/bin"), "programs", "/usr/bin"]);
    deploy(&lab, to, NEVER);
    fails_with(machine, "restic is not installed");
    assert!(machine.cli(&["doctor"]).unwrap().stdout.contains("apt install restic"));
    assert!(machine.inside("umount").args(["--lazy", "/usr/bin"]).status().unwrap().success());

    deploy(&lab, to, "*/10 * * * * *");
    until("two scheduled backups", 6 * TIMEOUT, || {
        (count(machine) >= stored + 3).then_some(()).ok_or("too few".into())
    })
    .unwrap();
    machine.done(&["rm", "--yes", "shop"]).unwrap();
    wait_for_output("the deletion", machine, &["volume", "rm", "shop/data"], |output| output.code == 0);
    assert!(count(machine) >= stored + 3);
    machine.ps_until("no task of restic", 2 * TIMEOUT, |rows| rows.iter().all(|row| row.state != "running")).unwrap();
}

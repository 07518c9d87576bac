//! A restore brings a volume back from its backup, and one that fails changes nothing and does not hang.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use rialto_chaos::netns::until;
use rialto_protocol::api::VolumeRow;

use crate::{TIMEOUT, app_file, exactly, three, wait_for_output};

/// Each start adds a line to the log. The first one also creates a large sparse file.
const APP: &str = r#"
services:
  db:
    image: host
    command: [sh, -c, 'cd /srv; test -e log || { truncate -s 50G disk; echo end >> disk; }; echo up >> log; exec sleep 3600']
    stop_grace_period: 2s
    volumes: ['data:/srv']
volumes: {data: {}}
"#;

#[test]
fn a_volume_is_restored_after_a_scale_down_and_after_the_loss_of_its_machine() {
    let Some(mut lab) = three() else { return };
    let file = app_file(&lab, "shop", APP);
    lab.machine(0).done(&["volume", "create", "shop/data"]).unwrap();
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    let read = ["exec", "shop.db.1", "--", "sh", "-c", "cat /srv/log; tail -c 4 /srv/disk"];
    wait_for_output("the first start", lab.machine(1), &read, |output| output.stdout == "up\nend\n");
    let (good, bad) = (lab.folder().join("data.tar"), lab.folder().join("bad.tar"));
    lab.machine(1).done(&["volume", "backup", "shop/data", good.to_str().unwrap()]).unwrap();
    let archive = fs::read(&good).unwrap();
    assert!(archive.len() < 1 << 20, "{} bytes", archive.len());
    fs::write(&bad, &archive[..archive.len() - 1024]).unwrap();
    let (good, bad) = (good.to_str().unwrap(), bad.to_str().unwrap());

    // The task is still stopping when the restore begins.
    lab.machine(1).done(&["scale", "shop.db", "0"]).unwrap();
    lab.machine(1).done(&["volume", "restore", "shop/data", good]).unwrap();
    lab.machine(1).done(&["scale", "shop.db", "1"]).unwrap();
    wait_for_output("the second start", lab.machine(1), &read, |output| output.stdout == "up\nup\nend\n");

    // A restore ends when its machine dies, although its input is still open.
    let mut command =
        lab.machine(1).cli_command(&["volume", "restore", "other", "-", "--machine", lab.machine(0).name()]);
    let mut stalled = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut input = stalled.stdin.take().unwrap();
    input.write_all(&archive[..512]).unwrap();
    let directories = |machine: &rialto_chaos::netns::Machine| {
        let entries = fs::read_dir(machine.data().join("volumes")).into_iter().flatten().flatten();
        entries.filter(|entry| entry.path().join("name").exists()).count()
    };
    let has_begun = || (directories(lab.machine(0)) == 2).then_some(()).ok_or_else(|| "it is missing".to_string());
    until("the new directory", TIMEOUT, has_begun).unwrap();
    lab.die(0).unwrap();
    let ended = || stalled.try_wait().unwrap().ok_or_else(|| "it still runs".to_string());
    assert_eq!(until("the end of the restore", 3 * TIMEOUT, ended).unwrap().0.code(), Some(1));
    assert!(!stalled.wait().unwrap().success());

    // A damaged backup leaves the volume on the dead machine, and its task waiting.
    for at in [1, 2] {
        wait_for_output("the loss", lab.machine(at), &["status"], |output| output.stdout.contains("volume restore"));
    }
    let target = lab.machine(2).name();
    let failed = lab.machine(1).cli(&["volume", "restore", "shop/data", bad, "--machine", target]).unwrap();
    assert!(failed.code == 4 && failed.stderr.contains("truncated"), "{failed:?}");
    let volumes: Vec<VolumeRow> = lab.machine(2).json(&["volume", "ls"]).unwrap();
    assert_eq!(volumes.iter().map(|row| row.state.as_str()).collect::<Vec<_>>(), ["down"]);
    assert_eq!(directories(lab.machine(2)), 0);

    lab.machine(1).done(&["volume", "restore", "shop/data", good]).unwrap();
    lab.machine(1).ps_until("the task", TIMEOUT, |rows| exactly(rows, "shop", 1)).unwrap();
    wait_for_output("the restored data", lab.machine(2), &read, |output| output.stdout == "up\nup\nend\n");
    let volume: VolumeRow = lab.machine(2).json(&["volume", "inspect", "shop/data"]).unwrap();
    assert!(volume.bytes.is_none_or(|bytes| bytes < 1 << 20), "{volume:?}");
}

//! Tasks start from a short mount table on a host with many mounts, and still get the files that they ask for.

use std::fs;
use std::path::Path;

use rialto_chaos::netns::{Lab, run_within};
use rialto_protocol::api::TaskRow;

use crate::TIMEOUT;
use crate::require_lab;

const MOUNTS: usize = 100;

#[test]
fn unrelated_mounts_stay_out_of_a_start_and_bound_ones_are_seen() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    let (parent, plain) = (lab.machine(0).add_mounts(MOUNTS).unwrap(), lab.folder().join("plain"));
    fs::create_dir_all(plain.join("later")).unwrap();
    let allow = |dir: &Path, below: &str| format!("--allow=bind={}{below}", dir.display());
    lab.set_flags(&[&allow(&parent, ""), &allow(&parent, "/*"), &allow(&plain, "")]);
    lab.found_with(1).unwrap();
    let machine = lab.machine(0);
    let shell =
        |script: String| run_within(machine.inside("sh").args(["-ec", &script]), TIMEOUT).unwrap().ok().unwrap();
    let start = |app: &str, volume: &str| {
        let (file, service) = (lab.folder().join("compose.yaml"), "image: host, command: [sleep, '999']");
        fs::write(&file, format!("name: {app}\nservices:\n  idle: {{{service}, volumes: ['{volume}']}}\n")).unwrap();
        machine.done(&["deploy", "--detach", "-f", file.to_str().unwrap()]).unwrap();
        let runs = |rows: &[TaskRow]| rows.iter().any(|row| row.app == app && row.state == "running");
        machine.ps_until(app, TIMEOUT, runs).unwrap();
    };

    start("own", "/data");
    let task = fs::read_dir(machine.data().join("executor/tasks")).unwrap().next().unwrap().unwrap().path();
    let life: serde_json::Value = serde_json::from_slice(&fs::read(task.join("life.json")).unwrap()).unwrap();
    let table = fs::read_to_string(format!("/proc/{}/mountinfo", life["shim"]["pid"])).unwrap();
    assert!(!table.contains(parent.to_str().unwrap()), "{table}");
    machine.done(&["exec", "own.idle", "--", "touch", "/data/file"]).unwrap();

    let read = |app: &str, from: &Path, name: &str| {
        start(app, &format!("{}:/in:ro", from.display()));
        machine.done(&["exec", &format!("{app}.idle"), "--", "cat", &format!("/in/{name}")]).unwrap().stdout
    };
    shell(format!("echo one >{}/7/file", parent.display()));
    assert_eq!(read("direct", &parent.join("7"), "file"), "one\n");
    assert_eq!(read("above", &parent, "7/file"), "one\n");
    // This mount is newer than the short table.
    shell(format!("cd {}; mount -t tmpfs tmpfs later; echo two >later/file", plain.display()));
    assert_eq!(read("later", &plain, "later/file"), "two\n");
}

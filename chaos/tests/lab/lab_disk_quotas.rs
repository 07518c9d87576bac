//! Disk limits on a real peer, and deleting on a disk that a task has filled.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::{ClusterUsage, TaskRow};
use rialto_protocol::model::resources::DISK_BYTES;

use crate::{TIMEOUT, app_file, in_namespace, require_lab, wait_for_output};

const MIB: u64 = 1 << 20;

/// Mounts a small file system, which disappears with the machine's mount namespace.
fn mount_small(machine: &Machine, at: &Path, mib: u64) {
    fs::create_dir_all(at).unwrap();
    let options = format!("mode=711,size={mib}m");
    assert!(machine.inside("mount").args(["-t", "tmpfs", "-o", &options, "small"]).arg(at).status().unwrap().success());
}

/// A path as the peer sees it.
fn seen(machine: &Machine, path: &Path) -> PathBuf {
    PathBuf::from(format!("/proc/{}/root{}", machine.pid().unwrap(), path.display()))
}

fn wait_for_free(what: &str, path: &Path, is_expected: impl Fn(u64) -> bool) {
    let probe = || {
        let disk = nix::sys::statvfs::statvfs(path).unwrap();
        let free = disk.blocks_available() * disk.fragment_size();
        if is_expected(free) { Ok(()) } else { Err(format!("{free} bytes are free")) }
    };
    until(what, 2 * TIMEOUT, probe).unwrap();
}

/// Deploys a service that runs a script with one volume at `/v`. An empty name makes the volume anonymous.
fn deploy(lab: &Lab, namespace: &str, app: &str, volume: &str, script: &str) {
    let (mount, declared) = match volume {
        "" => ("/v".to_owned(), String::new()),
        name => (format!("{name}:/v"), format!("volumes: {{{name}: {{}}}}")),
    };
    let text = format!(
        "services:
  web: {{image: host, command: [sh, -c, '{script}'], volumes: ['{mount}'], stop_grace_period: 1s}}
{declared}
"
    );
    let file = app_file(lab, app, &text);
    let arguments = ["deploy", "--detach", "--app", app, "-f", &file.to_string_lossy()];
    in_namespace(lab.machine(0), namespace, &arguments).ok().unwrap();
}

#[test]
fn a_task_is_stopped_at_its_disk_limit_and_its_tenant_recovers() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    lab.found().unwrap();
    let machine = lab.machine(0);
    machine.done(&["namespace", "create", "team", "--allow", "image=host", "--limit", "disk=8m"]).unwrap();
    let shows = |arguments: &[&str], text: &str| {
        let arguments = [&["--namespace", "team"], arguments].concat();
        wait_for_output(text, machine, &arguments, |output| output.stdout.contains(text));
    };
    let wait_for_use = |namespace: &str, is_expected: fn(u64) -> bool| {
        let probe = || {
            let usage: ClusterUsage = machine.json(&["usage"]).map_err(|error| error.to_string())?;
            let row = usage.namespaces.iter().find(|row| row.namespace == namespace).unwrap();
            if is_expected(row.used.get(DISK_BYTES)) { Ok(()) } else { Err(format!("{row:?}")) }
        };
        until("the measured use", TIMEOUT, probe).unwrap();
    };
    let fill = "head -c 12000000 /dev/urandom >/v/big; exec sleep 3600";
    deploy(&lab, "default", "free", "data", fill);
    deploy(&lab, "team", "quiet", "data", "exec sleep 3600");
    deploy(&lab, "team", "hog", "data", fill);
    shows(&["ps", "-a", "hog"], "its namespace exceeded its disk limit");
    shows(&["ps", "hog"], "above its disk limit of 8 MiB");
    shows(&["status"], "recently stopped hog.web.1");
    wait_for_use("team", |bytes| bytes > 8 * MIB);
    wait_for_use("default", |bytes| bytes > 11 * MIB);
    let metrics = machine.metrics().unwrap();
    assert!(metrics[r#"rialto_namespace_used{resource="disk_bytes",namespace="team"}"#] > (8 * MIB) as f64);

    // Shipped content is an image.
    fs::write(lab.folder().join("page"), "text").unwrap();
    let text = "services: {web: {image: host, command: [sleep, '3600'], volumes: ['./page:/page:ro']}}";
    let file = app_file(&lab, "site", text).to_string_lossy().into_owned();
    let deploy_site = || in_namespace(machine, "team", &["deploy", "--detach", "--app", "site", "-f", &file]);
    let refused = deploy_site();
    assert!(refused.code != 0 && refused.stderr.contains("has a disk limit of 8 MiB"), "{refused:?}");

    deploy(&lab, "team", "hog", "data", "rm /v/big; exec sleep 3600");
    wait_for_use("team", |bytes| bytes < MIB);
    until("room for an image", TIMEOUT, || deploy_site().ok().map_err(|error| error.to_string())).unwrap();

    // A restore may use the room that is left, and that of the data which it replaces.
    let restore = |name: &str, files: usize, mib: usize| {
        let (dir, archive) = (lab.folder().join(format!("{files}-{mib}")), lab.folder().join("archive.tar"));
        fs::create_dir_all(&dir).unwrap();
        (0..files).for_each(|file| fs::write(dir.join(file.to_string()), vec![1; mib << 20]).unwrap());
        assert!(Command::new("tar").arg("-C").arg(dir).arg("-cf").arg(&archive).arg(".").status().unwrap().success());
        in_namespace(machine, "team", &["volume", "restore", name, &archive.to_string_lossy()])
    };
    restore("copy", 1, 5).ok().unwrap();
    wait_for_use("team", |bytes| bytes >= 5 * MIB);
    for (name, files, mib) in [("copy", 1, 9), ("copy", 9, 1), ("second", 1, 9)] {
        let refused = restore(name, files, mib);
        assert!(refused.code != 0 && refused.stderr.contains("disk limit"), "{refused:?}");
    }
    restore("copy", 1, 6).ok().unwrap();
    in_namespace(machine, "team", &["volume", "rm", "--yes", "copy"]).ok().unwrap();

    deploy(&lab, "team", "kept", "", fill);
    shows(&["ps", "-a", "kept"], "its namespace exceeded its disk limit");
    in_namespace(machine, "team", &["rm", "--yes", "kept"]).ok().unwrap();
    wait_for_use("team", |bytes| bytes < MIB);
    for (namespace, app) in [("default", "free"), ("team", "quiet")] {
        let rows: Vec<TaskRow> = machine.json(&["--namespace", namespace, "ps", "-a", app]).unwrap();
        assert!(matches!(&rows[..], [row] if row.state == "running"), "{rows:?}");
    }
}

#[test]
fn deleting_works_while_a_task_keeps_the_disk_full() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    let data = lab.machine(0).data();
    mount_small(lab.machine(0), &data, 64);
    lab.found().unwrap();
    let machine = lab.machine(0);
    let disk = seen(machine, &data);
    deploy(&lab, "default", "other", "data", "echo >/v/file; echo written; exec sleep 3600");
    wait_for_output("the other task", machine, &["logs", "other.web"], |output| output.stdout.contains("written"));
    deploy(&lab, "default", "hog", "data", "while :; do cat /dev/zero >>/v/big; sleep 0.2; done 2>/dev/null");
    wait_for_free("a full disk", &disk, |free| free == 0);
    assert_eq!(machine.cli(&["volume", "rm", "--yes", "--force", "hog/data"]).unwrap().code, 4);
    // The first removal frees next to nothing, and the writer takes whatever becomes free.
    for app in ["other", "hog"] {
        machine.done(&["rm", "--yes", "--volumes", app]).unwrap();
    }
    wait_for_free("free space", &disk, |free| free > 32 * MIB);
    let is_complete = || fs::metadata(disk.join("rialto-reserve/31")).map_err(|error| error.to_string());
    until("a complete reserve", TIMEOUT, is_complete).unwrap();
}

#[test]
fn a_volume_can_be_deleted_from_its_own_file_system_without_inodes() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    let volumes = lab.machine(0).data().join("volumes");
    mount_small(lab.machine(0), &volumes, 16);
    let limit = ["-o", "remount,nr_inodes=200"];
    assert!(lab.machine(0).inside("mount").args(limit).arg(&volumes).status().unwrap().success());
    lab.found().unwrap();
    let machine = lab.machine(0);
    let reserve = seen(machine, &volumes).join("rialto-reserve/31");
    until("a reserve", TIMEOUT, || fs::metadata(&reserve).map_err(|error| error.to_string())).unwrap();
    deploy(&lab, "default", "hog", "data", "seq 300 | (cd /v; xargs touch); echo filled; exec sleep 3600");
    wait_for_output("the files", machine, &["logs", "hog.web"], |output| output.stdout.contains("filled"));
    let free_inodes = || nix::sys::statvfs::statvfs(&seen(machine, &volumes)).unwrap().files_available();
    assert_eq!(free_inodes(), 0);
    machine.done(&["rm", "--yes", "--volumes", "hog"]).unwrap();
    until("free inodes", TIMEOUT, || if free_inodes() > 100 { Ok(()) } else { Err("too few".to_owned()) }).unwrap();
}

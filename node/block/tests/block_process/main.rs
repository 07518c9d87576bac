//! Real processes of copies on loopback, with real mounts. This executable is also their program.

mod machine;

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::atomic::Ordering;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigHandler, Signal, signal};
use rialto_data::model::copies::{Fault, Intent, Role};
use rialto_node_runner::{Name, inject_panic, statuses};

use machine::{Cluster, SIZE, VOLUME};

/// It runs before the test harness, while the process has one thread.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = choose_role;

extern "C" fn choose_role() {
    if std::env::args_os().nth(1).is_some_and(|role| role == "volume") {
        // SAFETY: no handler is installed. Rust's runtime does the same before `main`.
        unsafe { signal(Signal::SIGPIPE, SigHandler::SigIgn) }.unwrap();
        rialto_node_block::volume_main(std::env::args_os().skip(2));
    }
    if std::env::args_os().nth(1).is_some_and(|role| role == "export-copy") {
        let code = rialto_node_block::export_main(std::env::args_os().skip(2));
        std::process::exit(i32::from(code != ExitCode::SUCCESS));
    }
    // No mount of a failed test stays on the host.
    if unshare(CloneFlags::CLONE_NEWNS).is_ok() {
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    }
}

fn pattern(seed: u8, length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8 ^ seed).collect()
}

#[test]
fn data_and_snapshots_survive_a_failover_a_resync_and_a_hand_over() {
    let Some(mut cluster) = Cluster::of(2, SIZE) else { return };
    let first = &cluster.machines[0];
    fs::write(first.file("unsynced"), pattern(1, 100_000)).unwrap();
    let snapshot = first.wait(first.copies().snapshot(VOLUME, "before")).unwrap();
    first.write("unsynced", b"changed");
    first.write("large", &pattern(2, 20 << 20));

    cluster.machines[0].stop_daemon();
    cluster.machines[0].kill_process();
    cluster.promote(1);
    let second = &cluster.machines[1];
    assert!(fs::read(second.file("large")).unwrap() == pattern(2, 20 << 20));
    second.write("while-degraded", &pattern(3, 5 << 20));

    cluster.machines[0].start_daemon();
    cluster.until_healthy(1);
    let (epoch, to) = (cluster.register().epoch, cluster.machines[0].settings.peer);
    cluster.machines[1].intent = Intent::HandOver { epoch, to };
    cluster.until_healthy(0);
    let first = &cluster.machines[0];
    assert!(fs::read(first.file("while-degraded")).unwrap() == pattern(3, 5 << 20));
    assert!(!cluster.machines[1].file("").exists());

    let mounted = first.wait(first.copies().mount_snapshot(VOLUME, snapshot)).unwrap();
    assert!(fs::read(mounted.path().join("data/unsynced")).unwrap() == pattern(1, 100_000));
    assert!(!mounted.path().join("data/large").exists());
    assert_eq!(fs::write(mounted.path().join("data/new"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    let delete = || first.wait(first.copies().delete_snapshot(VOLUME, snapshot));
    assert_eq!(delete().unwrap_err().kind(), ErrorKind::ResourceBusy);
    drop(mounted);
    cluster.until("the deletion of the snapshot", |cluster| {
        let first = &cluster.machines[0];
        first.wait(first.copies().delete_snapshot(VOLUME, snapshot)).is_ok()
            && cluster.machines.iter().all(|machine| machine.report().snapshots.is_empty())
    });

    let port = cluster.machines[0].report().contact.unwrap().port;
    cluster.machines.iter_mut().for_each(|machine| machine.intent = Intent::Delete { is_last: true });
    cluster.until("the deletion of the volume", |cluster| {
        let has_files = |dir| fs::read_dir(dir).unwrap().next().is_some();
        let dirs = cluster
            .machines
            .iter()
            .flat_map(|one| ["volumes/copies", "copy-marks"].map(|dir| one.settings.data.join(dir)));
        !dirs.into_iter().any(has_files) && cluster.group.register.lock().unwrap().is_none() && !is_listening(port)
    });
}

#[test]
fn a_full_volume_returns_to_a_snapshot_on_both_copies() {
    let Some(mut cluster) = Cluster::of(2, 32 << 20) else { return };
    let first = &cluster.machines[0];
    first.write("large", &pattern(7, 20 << 20));
    let before = first.wait(first.copies().snapshot(VOLUME, "before")).unwrap();
    first.write("large", &pattern(8, 21 << 20));
    first.write("new", b"1");
    let after = first.wait(first.copies().snapshot(VOLUME, "after")).unwrap();
    let revert = |id| first.wait(first.copies().revert(VOLUME, id));
    let mut task = first.start_task("task");
    assert_eq!(revert(before).unwrap_err().kind(), ErrorKind::ResourceBusy);
    assert!(!task.was_killed());
    drop(task);
    assert!(revert(after + 1).unwrap_err().to_string().contains("does not exist"));
    for (id, seed, length) in [(before, 7, 20 << 20), (after, 8, 21 << 20), (before, 7, 20 << 20)] {
        revert(id).unwrap();
        assert!(fs::read(first.file("large")).unwrap() == pattern(seed, length));
        assert_eq!(first.file("new").exists(), id == after);
    }
    cluster.machines[0].stop_daemon();
    cluster.machines[0].kill_process();
    cluster.promote(1);
    assert!(fs::read(cluster.machines[1].file("large")).unwrap() == pattern(7, 20 << 20));
}

/// Exports a copy, and returns the content of its file `kept` or the error.
fn export(copy: &Path, flags: &[&str]) -> Result<Vec<u8>, String> {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("data.tar");
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.arg("export-copy").args(flags).arg(copy).arg(&archive).output().unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), usize::from(output.status.success()), "{output:?}");
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    Ok(Command::new("tar").arg("-xOf").arg(archive).arg("./kept").output().unwrap().stdout)
}

#[test]
fn the_files_of_a_killed_secondary_are_exported_unless_they_are_damaged() {
    let Some(mut cluster) = Cluster::of(2, 32 << 20) else { return };
    let content = pattern(6, 100_000);
    cluster.machines[0].write("kept", &content);
    let copy = cluster.machines[1].copy_dir();
    assert!(export(&copy, &[]).unwrap_err().contains("the copy is running"));
    assert!(export(&cluster.machines[1].settings.data, &[]).unwrap_err().contains("holds no copy"));
    cluster.machines[1].stop_daemon();
    cluster.machines[1].kill_process();
    let image = fs::read(copy.join("image")).unwrap();
    cluster.until("the export", |_| export(&copy, &[]).is_ok_and(|found| found == content));
    assert!(fs::read(copy.join("image")).unwrap() == image, "the journal is replayed in memory");

    // The recovery after a kill recomputes checksums, so only a stopped copy can show damage here.
    cluster.machines[1].start_daemon();
    cluster.until_healthy(0);
    cluster.machines[1].intent = Intent::Stop;
    cluster.until("the stop", |cluster| cluster.machines[1].report().role == Role::Stopped);
    let block = image.chunks(4096).position(|block| block == &content[..4096]).unwrap();
    let file = fs::File::options().write(true).open(copy.join("image")).unwrap();
    file.write_all_at(b"rot", block as u64 * 4096).and_then(|()| file.sync_all()).unwrap();
    assert!(export(&copy, &[]).unwrap_err().contains("damaged blocks"));
    assert!(export(&copy, &["--salvage"]).unwrap() == [b"rot", &content[3..]].concat());
}

fn is_listening(port: u16) -> bool {
    let sockets = fs::read_to_string("/proc/self/net/tcp").unwrap();
    sockets.contains(&format!("0100007F:{port:04X} 00000000:0000 0A"))
}

#[test]
fn writes_continue_without_daemons_and_outdated_processes_go_at_the_next_start() {
    let Some(mut cluster) = Cluster::of(2, SIZE) else { return };
    let pids = |cluster: &Cluster| [0, 1].map(|index| cluster.machines[index].pid());
    let (mut task, before) = (cluster.machines[0].start_task("first"), pids(&cluster));
    cluster.machines.iter_mut().for_each(machine::Machine::stop_daemon);
    cluster.machines[0].write("alone", &pattern(4, 1 << 20));

    let upgraded = cluster.machines[0].settings.data.join("rialtod");
    // A copy by this process would be open for writing in the children that other tests fork meanwhile.
    let copied = Command::new("cp").arg(&cluster.machines[0].settings.program).arg(&upgraded).status();
    assert!(copied.unwrap().success());
    for machine in &mut cluster.machines {
        machine.settings.program.clone_from(&upgraded);
        machine.start_daemon();
    }
    cluster.until_healthy(0);
    assert!(cluster.machines.iter().all(|machine| machine.report().is_outdated));
    assert_eq!(pids(&cluster), before);

    let beside = cluster.machines[0].start_task("beside");
    cluster.until("a current secondary", |cluster| {
        let report = cluster.machines[1].report();
        !report.is_outdated && report.role == Role::Secondary
    });
    assert_eq!(pids(&cluster)[0], before[0], "a task uses the primary");
    assert!(!task.was_killed());
    drop((task, beside));

    cluster.group.is_down.store(true, Ordering::Relaxed);
    drop(cluster.machines[0].start_task("without-quorum"));
    assert_eq!(pids(&cluster)[0], before[0], "a new process could not take over");
    cluster.group.is_down.store(false, Ordering::Relaxed);
    cluster.until("a current primary", |cluster| {
        // The last task still counts as starting for a few seconds.
        std::thread::sleep(std::time::Duration::from_secs(3));
        drop(cluster.machines[0].start_task("next"));
        !cluster.machines[0].report().is_outdated
    });
    cluster.until_healthy(0);
    assert!(pids(&cluster).iter().all(|pid| !before.contains(pid)));
    assert!(fs::read(cluster.machines[0].file("alone")).unwrap() == pattern(4, 1 << 20));
}

#[test]
fn a_panic_of_a_supervisor_keeps_the_process_and_fails_no_write() {
    let Some(mut cluster) = Cluster::of(1, SIZE) else { return };
    let mut task = cluster.machines[0].start_task("task");
    let pid = cluster.machines[0].pid();
    inject_panic(Name::VolumeCopy);
    cluster.until("the recovery", |cluster| {
        cluster.machines[0].write("file", b"synced");
        statuses().iter().any(|(_, status)| status.panics > 0 && status.failing == 0)
    });
    assert_eq!(cluster.machines[0].pid(), pid);
    assert!(!task.was_killed());
    drop(task);
    cluster.machines[0].intent = Intent::Stop;
    cluster.until("the stop", |cluster| cluster.machines[0].report().role == Role::Stopped);
}

#[test]
fn a_superseded_primary_kills_its_task_without_a_daemon_and_then_fails_its_writes() {
    let Some(mut cluster) = Cluster::of(2, SIZE) else { return };
    let mut task = cluster.machines[0].start_task("task");
    let mut file = fs::File::create(cluster.machines[0].file("open")).unwrap();
    cluster.machines[0].stop_daemon();
    cluster.promote(1);
    cluster.until("the end of the task", |_| task.was_killed());
    assert!(file.write_all(b"late").and_then(|()| file.sync_all()).is_err());
    assert!(fs::read(cluster.machines[1].file("open")).unwrap_or_default().is_empty());
}

#[test]
fn a_dead_process_is_restarted_but_missing_files_are_not_created_again() {
    let Some(mut cluster) = Cluster::of(1, SIZE) else { return };
    let (mut task, pid) = (cluster.machines[0].start_task("task"), cluster.machines[0].pid());
    cluster.machines[0].write("kept", b"kept");
    cluster.machines[0].kill_process();
    cluster.until("the end of the task", |_| task.was_killed());
    let next = cluster.machines[0].start_task("next");
    assert_ne!(cluster.machines[0].pid(), pid);
    assert_eq!(fs::read(cluster.machines[0].file("kept")).unwrap(), b"kept");
    drop(next);

    cluster.machines[0].intent = Intent::Stop;
    cluster.until("the stop", |cluster| cluster.machines[0].report().role == Role::Stopped);
    let dir = cluster.machines[0].copy_dir();
    let aside = dir.with_file_name("aside");
    fs::rename(&dir, &aside).unwrap();
    for leaves_directory in [false, true] {
        if leaves_directory {
            fs::create_dir(&dir).unwrap();
        }
        cluster.machines[0].intent = Intent::Create;
        cluster.machines[0].start_daemon();
        cluster.until("the fault", |cluster| cluster.machines[0].report().fault == Some(Fault::Missing));
        assert!(!dir.join("image").exists());
    }
    cluster.machines[0].stop_daemon();
    rialto_node_block::end_orphans(&cluster.machines[0].settings.data);
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(&aside, &dir)).unwrap();
    cluster.machines[0].start_daemon();
    cluster.until_healthy(0);
    assert_eq!(fs::read(cluster.machines[0].file("kept")).unwrap(), b"kept");

    let mut task = cluster.machines[0].start_task("last");
    fs::rename(&dir, &aside).and_then(|()| fs::remove_dir_all(&aside)).unwrap();
    cluster
        .until("the fault", |cluster| cluster.machines[0].report().fault == Some(Fault::Missing) && task.was_killed());
}

#[test]
fn a_volume_is_limited_until_it_grows_and_strangers_do_not_disturb_it() {
    let Some(mut cluster) = Cluster::of(2, 32 << 20) else { return };
    let content = pattern(5, 40 << 20);
    assert_eq!(fs::write(cluster.machines[0].file("large"), &content).unwrap_err().kind(), ErrorKind::StorageFull);

    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, cluster.machines[1].report().contact.unwrap().port));
    let silent: Vec<TcpStream> = (0..100).map(|_| connect().unwrap()).collect();
    let known = [b"rialtov1", &VOLUME.0[..], &cluster.machines[0].settings.peer.0].concat();
    let talkative = [vec![0; 100], [&known[..], &[0; 100]].concat()].map(|bytes| {
        let mut stream = connect().unwrap();
        stream.write_all(&bytes).map(|()| stream).unwrap()
    });
    for mut stream in talkative.into_iter().chain(silent.into_iter().take(30)) {
        stream.set_read_timeout(Some(std::time::Duration::from_secs(120))).unwrap();
        let closed = stream.read_to_end(&mut Vec::new());
        assert!(closed.is_ok() || closed.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset));
    }

    // Another user, such as a snapshot, has just had the volume. The next task must still get the new size.
    cluster.machines[0].wait(cluster.machines[0].copies().mounted(VOLUME)).unwrap();
    cluster.size = SIZE;
    cluster.until("the growth of the other copy", |cluster| cluster.machines[1].report().size == SIZE);
    let _task = cluster.machines[0].start_task("task");
    let space = nix::sys::statvfs::statvfs(&cluster.machines[0].file("")).unwrap();
    assert!(space.blocks() * space.fragment_size() > SIZE / 2);
    cluster.machines[0].write("large", &content);
    cluster.until("the reported use", |cluster| cluster.machines[0].report().used >= 38 << 20);
    cluster.until_healthy(0);
}

#[test]
fn a_nearly_full_volume_doubles_although_a_task_uses_it() {
    let Some(mut cluster) = Cluster::of(1, 32 << 20) else { return };
    let _task = cluster.machines[0].start_task("task");
    let filled = fs::write(cluster.machines[0].file("large"), pattern(5, 40 << 20));
    assert_eq!(filled.unwrap_err().kind(), ErrorKind::StorageFull);

    (cluster.size, cluster.doubles) = (SIZE, true);
    cluster.until("the growth", |cluster| cluster.machines[0].report().room.bytes > SIZE / 2);
}

//! Volumes stay on their machines through failures, and only tasks can read secrets.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::VolumeRow;

use crate::{TIMEOUT, app_file, exactly, live, require_lab, three};

/// Longer than it takes to mark a machine down and replace its tasks.
const LONG_ENOUGH: Duration = Duration::from_secs(8);

fn printed(lab: &Lab, at: usize, words: &[&str], wanted: &str) {
    until(wanted, TIMEOUT, || match lab.machine(at).cli(words) {
        Ok(output) if output.stdout.contains(wanted) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
}

#[test]
fn tasks_wait_for_their_volume_until_it_is_released() {
    let Some(mut lab) = three() else { return };
    let text = "services:
  db:
    image: host
    command: [sh, -c, 'echo up >> /srv/data/log; exec sleep 3600']
    volumes: ['data:/srv/data']
  beside:
    image: host
    command: [sleep, '3600']
    volumes: [{type: volume, source: data, target: /srv/data, read_only: true}]
    deploy: {replicas: 2}
volumes: {data: {}}
";
    let file = app_file(&lab, "shop", text);
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    let volumes: Vec<VolumeRow> = lab.machine(2).json(&["volume", "ls"]).unwrap();
    let [volume] = &volumes[..] else { panic!("{volumes:?}") };
    assert_eq!((volume.name.as_str(), volume.state.as_str()), ("shop/data", "here"));
    let rows = lab.machine(0).ps().unwrap();
    assert!(live(&rows, "shop").iter().all(|row| row.machine.as_ref() == Some(&volume.machine)), "{rows:?}");
    let holder = lab.index_of(&volume.machine).unwrap();
    let others: Vec<usize> = (0..3).filter(|at| *at != holder).collect();
    let used = lab.machine(others[0]).cli(&["volume", "rm", "--yes", "shop/data"]).unwrap();
    assert!(used.code == 4 && used.stderr.contains("in use"), "{used:?}");

    // Backup and restore work from any machine.
    let tar = lab.folder().join("data.tar");
    let tar = tar.to_str().unwrap();
    lab.machine(others[0]).done(&["volume", "backup", "shop/data", tar]).unwrap();
    lab.machine(others[1]).done(&["volume", "restore", "copy", tar, "--machine", &volume.machine]).unwrap();
    let copy: VolumeRow = lab.machine(others[0]).json(&["volume", "inspect", "copy"]).unwrap();
    assert_eq!((copy.files, &copy.machine), (Some(1), &volume.machine), "{copy:?}");
    let path = copy.path.unwrap();
    assert_eq!(fs::read_to_string(Path::new(&path).join("log")).unwrap(), "up\n");
    let held = lab.machine(others[1]).cli(&["volume", "restore", "shop/data", tar]).unwrap();
    assert!(held.code == 4 && held.stderr.contains("in use by shop."), "{held:?}");
    lab.machine(others[1]).done(&["volume", "rm", "--yes", "copy"]).unwrap();
    assert!(!Path::new(&path).exists());

    // A bind mount that no machine allows fails the deploy at once.
    let text = "services:\n  web:\n    image: host\n    command: [sleep, '60']\n    volumes: ['/srv/in:/in:ro']\n";
    let file = app_file(&lab, "shown", text);
    let refused = lab.machine(0).cli(&["deploy", "-f", file.to_str().unwrap(), "--app", "shown"]).unwrap();
    let says = format!("{} allows no bind mounts", volume.machine);
    assert!(refused.code == 7 && refused.stderr.contains(&says), "{refused:?}");

    // The volume's machine fails. No task starts elsewhere with an empty volume, and commands report the reason.
    lab.die(holder).unwrap();
    let why = format!("volume shop/data is on {}, down for", volume.machine);
    for words in [&["ps"][..], &["status"], &["explain", "shop.db"]] {
        printed(&lab, others[0], words, &why);
    }
    std::thread::sleep(LONG_ENOUGH);
    let rows = lab.machine(others[1]).ps().unwrap();
    assert!(live(&rows, "shop").iter().all(|row| row.state == "pending"), "{rows:?}");

    // The machine returns, and the tasks restart with their data.
    lab.revive(holder).unwrap();
    lab.machine(others[0])
        .ps_until("all three", TIMEOUT, |rows| {
            let live = live(rows, "shop");
            live.len() == 3
                && live.iter().all(|row| row.state == "running" && row.machine.as_ref() == Some(&volume.machine))
        })
        .unwrap();
    let log = ["exec", "shop.db.1", "--", "cat", "/srv/data/log"];
    assert_eq!(lab.machine(others[1]).done(&log).unwrap().stdout, "up\nup\n");

    // The machine fails for good. After `volume release`, the tasks start elsewhere with an empty volume.
    lab.die(holder).unwrap();
    printed(&lab, others[0], &["ps"], &why);
    lab.machine(others[0]).done(&["volume", "release", "--yes", "shop/data"]).unwrap();
    lab.machine(others[1])
        .ps_until("elsewhere", TIMEOUT, |rows| {
            let live = live(rows, "shop");
            live.len() == 3
                && live.iter().all(|row| row.state == "running" && row.machine.as_ref() != Some(&volume.machine))
        })
        .unwrap();
    assert_eq!(lab.machine(others[1]).done(&log).unwrap().stdout, "up\n");

    // If the machine returns, its released copy is kept but not used.
    lab.revive(holder).unwrap();
    printed(&lab, holder, &["volume", "ls"], "given up");
    let remove = ["volume", "rm", "--yes", "shop/data", "--machine", &volume.machine];
    // Removal succeeds once the other peers see the machine again.
    until("removed", TIMEOUT, || lab.machine(others[0]).done(&remove).map_err(|error| error.to_string())).unwrap();
    lab.machine(others[0]).done(&["rm", "--yes", "--volumes", "shop"]).unwrap();
    let volumes: Vec<VolumeRow> = lab.machine(others[1]).json(&["volume", "ls"]).unwrap();
    assert_eq!(volumes, []);
}

#[test]
fn a_peer_survives_a_full_disk_with_remapped_users() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    lab.set_flags(&["--userns-remap", "300000:65536"]);
    // A small tmpfs holds the whole data directory. It disappears with the machine's mount namespace.
    let data = lab.machine(0).data();
    fs::create_dir_all(&data).unwrap();
    let options = ["-t", "tmpfs", "-o", "mode=700,size=64m", "data"];
    assert!(lab.machine(0).inside("mount").args(options).arg(&data).status().unwrap().success());
    lab.found().unwrap();
    let machine = lab.machine(0);
    let peer = machine.pid();
    let seen = |path: &Path| {
        let root = PathBuf::from(format!("/proc/{}/root", peer.unwrap()));
        root.join(path.strip_prefix("/").unwrap())
    };
    assert!(nix::sys::statvfs::statvfs(&seen(&data)).unwrap().blocks() < 1 << 16, "this is no small disk");
    // Root in the task is unprivileged on the host, but can bind low ports and set sysctls in its own network
    // namespace.
    let text = "services:
  web:
    image: host
    sysctls: {net.core.somaxconn: 77}
    command: [sh, -c, 'cat /proc/sys/net/core/somaxconn /proc/self/uid_map; busybox httpd -p 80 && echo listens; exec sleep 3600']
";
    let file = app_file(&lab, "shop", text);
    machine.set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    for wanted in ["77", "300000", "listens"] {
        printed(&lab, 0, &["logs", "shop.web"], wanted);
    }
    let text = "services:
  filler:
    image: host
    restart: 'no'
    command: [sh, -c, 'dd if=/dev/zero of=/srv/full bs=64k; exit 3']
    volumes: ['data:/srv']
volumes: {data: {}}
";
    let file = app_file(&lab, "full", text);
    machine.done(&["deploy", "-f", file.to_str().unwrap(), "--app", "full", "--detach"]).unwrap();
    // The peer may have freed a part of its reserve since.
    let is_full = || match nix::sys::statvfs::statvfs(&seen(&data)).unwrap().blocks_available() {
        0..=256 => Ok(()),
        free => Err(format!("{free} blocks are free")),
    };
    until("the disk is full", TIMEOUT, is_full).unwrap();

    // The peer still responds, and running tasks can be inspected.
    assert_eq!(machine.pid(), peer);
    machine.status().unwrap();
    machine.ps().unwrap();
    let volume: VolumeRow = machine.json(&["volume", "inspect", "full/data"]).unwrap();
    assert!(volume.bytes.is_some_and(|bytes| bytes > 16 << 20), "{volume:?}");
    assert_eq!(machine.done(&["exec", "shop.web.1", "--", "id", "-u"]).unwrap().stdout, "0\n");
    let wanted = lab.folder().join("wanted");
    fs::write(&wanted, "x").unwrap();
    let refused = machine.cli(&["cp", wanted.to_str().unwrap(), "shop.web.1:/tmp/x"]).unwrap();
    assert_eq!(refused.code, 0, "memory is no disk: {refused:?}");

    // Once space is free, the exit is recorded and new tasks start.
    fs::remove_file(seen(Path::new(&volume.path.unwrap())).join("full")).unwrap();
    printed(&lab, 0, &["ps", "-a", "full"], "exited (3)");
    let again = machine.done(&["run", "host", "--", "echo", "again"]).unwrap();
    assert_eq!(again.stdout, "again\n");
    assert_eq!(machine.pid(), peer);
    for app in ["full", "shop"] {
        machine.done(&["rm", "--yes", "--volumes", app]).unwrap();
    }
    lab.machine_mut(0).stop(TIMEOUT).unwrap();
}

#[test]
fn a_secret_appears_in_no_ledger_log_or_event() {
    const SECRET: &str = "twelve-drowned-doges-3f9a";
    let Some(lab) = three() else { return };
    let kept = lab.folder().join("key.txt");
    fs::write(&kept, SECRET).unwrap();
    let text = "services:
  web:
    image: host
    command: [sh, -c, 'wc -c < /run/secrets/key; wc -c < /run/secrets/mail; cat /conf; sleep 3600']
    secrets: [key, {source: mail, mode: 0400, uid: \"33\"}]
    configs: [{source: conf, target: /conf}]
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
secrets: {key: {file: key.txt}, mail: {external: true}}
configs: {conf: {content: hello}}
";
    let mail = lab.folder().join("mail.txt");
    fs::write(&mail, format!("{SECRET}-mail")).unwrap();
    lab.machine(2).done(&["secret", "set", "mail", mail.to_str().unwrap()]).unwrap();
    let file = app_file(&lab, "hush", text);
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "hush"]).unwrap();
    lab.machine(0).ps_until("three", TIMEOUT, |rows| exactly(rows, "hush", 3)).unwrap();
    let sum = SECRET.len() + SECRET.len() + "-mail".len();
    for slot in 1..=3 {
        let task = format!("hush.web.{slot}");
        let exec = ["exec", &task, "--", "sh", "-c", "cat /run/secrets/* | wc -c; stat -c '%u %a' /run/secrets/mail"];
        assert_eq!(lab.machine(0).done(&exec).unwrap().stdout, format!("{sum}\n33 400\n"));
    }
    let listed = lab.machine(0).done(&["secret", "ls", "-o", "json"]).unwrap().stdout;
    assert!(listed.contains("hush/key") && listed.contains("hush/web") && !listed.contains(SECRET), "{listed}");
    // Registry passwords are protected in the same way. A login to an unreachable registry fails unless it is
    // unchecked.
    let login = |more: &[&str]| {
        let words = [&["login", "registry.invalid:1", "-u", "ada", "--password-stdin"], more].concat();
        let password = fs::File::open(&kept).unwrap();
        lab.machine(0).cli_command(&words).stdin(password).output().unwrap().status.code()
    };
    assert_ne!(login(&[]), Some(0), "nobody listens there");
    assert_eq!(login(&["--unchecked"]), Some(0));
    let own = lab
        .machine(0)
        .cli_command(&["login", "127.0.0.1:1", "-u", "ada", "--password-stdin", "--unchecked"])
        .stdin(fs::File::open(&kept).unwrap())
        .output()
        .unwrap();
    assert_eq!(own.status.code(), Some(4), "that is another registry on each machine");
    let knows = || {
        let listed = lab.machine(2).done(&["login", "--list"]).map_err(|error| error.to_string())?.stdout;
        if listed.contains("registry.invalid:1") { Ok(()) } else { Err(listed) }
    };
    until("the login elsewhere", TIMEOUT, knows).unwrap();
    assert!(!lab.machine(0).done(&["secret", "ls"]).unwrap().stdout.contains("registry.invalid"));
    for machine in lab.machines() {
        assert_eq!(holding(&machine.data(), SECRET), Vec::<String>::new());
        assert!(!machine.log().contains(SECRET));
        assert!(!machine.done(&["events", "-o", "json"]).unwrap().stdout.contains(SECRET));
    }
    lab.machine(1).done(&["rm", "--yes", "--volumes", "hush"]).unwrap();
    lab.machine(1).done(&["secret", "rm", "mail"]).unwrap();
    lab.machine(1).done(&["logout", "registry.invalid:1"]).unwrap();
    assert_eq!(lab.machine(1).cli(&["logout", "registry.invalid:1"]).unwrap().code, 3);
    let forgets = || {
        let listed = lab.machine(0).done(&["secret", "ls", "-o", "json"]).map_err(|error| error.to_string())?.stdout;
        if listed.trim() == "[]" { Ok(()) } else { Err(listed) }
    };
    until("the secret gone elsewhere", TIMEOUT, forgets).unwrap();
}

/// The files below a directory that contain `text`.
pub fn holding(folder: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            found.extend(holding(&entry.path(), text));
        } else if kind.is_file()
            && fs::read(entry.path()).is_ok_and(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes()))
        {
            found.push(entry.path().display().to_string());
        }
    }
    found
}

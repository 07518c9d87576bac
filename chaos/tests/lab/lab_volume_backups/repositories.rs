//! A repository that is lost or damaged is noticed, and never costs the volume its data.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Output, run, run_within, until};
use rialto_protocol::api::{TypedStatus, VolumeBackupRow};

use super::{PASSWORD, machines, set_secret};
use crate::polling::eventually;
use crate::restic_keys::cheapen_keys;
use crate::{app_file, tool};

/// An old restic repeats a failing read for a minute.
pub const PATIENCE: Duration = Duration::from_secs(300);
const NEVER: &str = "0 0 29 2 *";
const APP: &str = "services:
  db: {image: host, command: [sleep, '3600'], stop_grace_period: 0s, volumes: ['data:/data']}
secrets: {key: {external: true}}
volumes:
  data: {x-rialto: {backup: {secret: key, keep: 1, OPTIONS}}}
";

/// One peer with the app `shop`.
struct Shop {
    lab: Lab,
    target: PathBuf,
}

impl Shop {
    /// `program` replaces the machine's restic.
    fn start(program: Option<&Path>) -> Option<Self> {
        let (mut lab, target) = machines(1)?;
        if let Some(program) = program {
            let mut mount = lab.machine(0).inside("mount");
            assert!(mount.arg("--bind").arg(program).arg("/usr/bin/restic").status().unwrap().success());
        }
        lab.found().unwrap();
        set_secret(&lab, "default", &format!("RESTIC_PASSWORD={PASSWORD}"));
        let shop = Self { lab, target };
        shop.deploy("shop", NEVER);
        Some(shop)
    }

    fn machine(&self) -> &Machine {
        self.lab.machine(0)
    }

    fn repository(&self) -> PathBuf {
        self.target.join("default/shop/data")
    }

    fn rialto(&self, line: &str) -> Output {
        run_within(&mut self.machine().cli_command(&line.split(' ').collect::<Vec<_>>()), PATIENCE).unwrap()
    }

    fn deploy(&self, app: &str, schedule: &str) {
        let options = format!("to: '{}', schedule: '{schedule}'", self.target.display());
        let file = app_file(&self.lab, app, &APP.replace("OPTIONS", &options));
        self.rialto(&format!("deploy --app {app} -f {}", file.display())).ok().unwrap();
    }

    fn exec(&self, script: &str) -> String {
        let output = || self.machine().done(&["exec", "shop.db", "--", "sh", "-ec", script]);
        until("the task", PATIENCE, || output().map_err(|error| error.to_string())).unwrap().0.stdout
    }

    fn back_up(&self) -> String {
        self.rialto("volume backup shop/data --now").ok().unwrap().stdout.trim().into()
    }

    fn backups(&self) -> Vec<String> {
        let rows: Vec<VolumeBackupRow> = self.rialto("volume backups shop/data -o json").json().unwrap();
        rows.into_iter().map(|row| row.id).collect()
    }

    /// Runs a command while the app is stopped.
    fn while_stopped(&self, line: &str) -> Output {
        self.rialto("stop shop").ok().unwrap();
        let output = self.rialto(line);
        self.rialto("start shop").ok().unwrap();
        output
    }
}

/// The files below a directory, the largest first.
pub fn files_in(directory: &Path) -> Vec<PathBuf> {
    let listed = run("find", &[directory.to_str().unwrap(), "-type", "f"]).unwrap().stdout;
    let mut files: Vec<PathBuf> = listed.lines().map(PathBuf::from).collect();
    files.sort_by_key(|file| std::cmp::Reverse(fs::metadata(file).unwrap().len()));
    files
}

pub fn assert_fails(output: &Output, message: &str) {
    assert!(output.code != 0 && output.stderr.contains(message), "{output:?}");
}

#[test]
fn the_first_backup_runs_by_itself_and_only_the_schedule_deletes_backups() {
    let Some(shop) = Shop::start(None) else { return };
    let checked = || {
        let status: TypedStatus = shop.machine().api("/v1/status").unwrap();
        status.volume_backups.first().and_then(|backup| backup.checked_at.clone()).ok_or(format!("{status:?}"))
    };
    until("a checked backup", PATIENCE, checked).unwrap();
    cheapen_keys(&shop.lab, &shop.target, PASSWORD);
    shop.exec("echo good >/data/file; mkdir /data/old; touch -d 2001-01-01 /data/old");
    let requested = shop.back_up();
    let [first, second] = &shop.backups()[..] else { panic!("a requested backup has deleted one") };
    assert_eq!(*second, requested);

    shop.exec("echo later >/data/file; touch /data/old");
    shop.deploy("shop", "*/10 * * * * *");
    let pruned = || Some(shop.backups()).filter(|ids| !ids.contains(first)).ok_or("it remains".to_string());
    assert!(eventually("the deletion of the first backup", PATIENCE, pruned).unwrap().0.contains(&requested));
    shop.deploy("shop", NEVER);

    // The restore names the command that undoes it.
    let restored = shop.while_stopped(&format!("volume restore shop/data --from {requested}")).ok().unwrap();
    assert_eq!(shop.exec("cat /data/file; date -r /data/old +%Y"), "good\n2001\n");
    let undo = restored.stderr.split('`').nth(1).and_then(|command| command.strip_prefix("rialto "));
    shop.while_stopped(undo.expect(&restored.stderr)).ok().unwrap();
    assert_eq!(shop.exec("cat /data/file"), "later\n");
}

#[test]
fn a_backup_fails_if_its_repository_is_gone_or_damaged() {
    let Some(shop) = Shop::start(None) else { return };
    shop.exec("head -c 1M /dev/urandom >/data/photo");
    shop.back_up();

    // The target is not mounted. Another volume's first backup must notice that too.
    let aside = shop.target.with_extension("aside");
    fs::rename(&shop.target, &aside).unwrap();
    shop.deploy("blog", NEVER);
    for volume in ["shop/data", "blog/data"] {
        assert_fails(&shop.rialto(&format!("volume backup {volume} --now")), "had a repository, and has none now");
    }
    assert_ne!(shop.rialto("volume backups shop/data").code, 0);
    assert!(!shop.target.exists());
    fs::rename(&aside, &shop.target).unwrap();

    fs::remove_file(&files_in(&shop.repository().join("data"))[0]).unwrap();
    assert_fails(&shop.rialto("volume backup shop/data --now"), "is damaged");
    assert!(shop.machine().status().unwrap().warnings.concat().contains("is damaged"));
}

/// Flips a bit at several places of each file of the repository, and restores the latest backup each time.
fn flip_bits(program: Option<&Path>) {
    let Some(shop) = Shop::start(program) else { return };
    shop.back_up();
    let older = files_in(&shop.repository());
    shop.exec("cd /data; mkdir a m z; for n in $(seq 30); do for f in a/$n m/$n z/$n; do echo $f >$f; done; done");
    shop.back_up();
    shop.exec("touch /data/after");
    shop.rialto("stop shop").ok().unwrap();
    let archive = shop.lab.folder().join("volume.tar");
    let state = || {
        let _ = fs::remove_file(&archive);
        shop.rialto(&format!("volume backup shop/data {}", archive.display())).ok().unwrap();
        let names = run("tar", &["-tf", archive.to_str().unwrap()]).unwrap().stdout;
        (names.lines().count(), names.contains("after"))
    };
    let mut before = state();
    let whole = (before.0 - 1, false);
    let mut files = files_in(&shop.repository());
    files.retain(|file| !older.contains(file) || file.ends_with("config") || file.parent().unwrap().ends_with("keys"));
    let mut failures = 0;
    for file in files {
        let intact = fs::read(&file).unwrap();
        let places = if file.starts_with(shop.repository().join("data")) { 4 } else { 1 };
        for place in 0..places {
            let mut damaged = intact.clone();
            damaged[intact.len() * (2 * place + 1) / (2 * places)] ^= 1;
            fs::write(&file, damaged).unwrap();
            let restored = shop.rialto("volume restore shop/data --from latest");
            let after = state();
            assert_eq!(after, if restored.code == 0 { whole } else { before }, "{}: {restored:?}", file.display());
            failures += usize::from(restored.code != 0);
            before = after;
        }
        fs::write(&file, intact).unwrap();
    }
    assert!(failures >= 6, "each of the six kinds of file must matter");
    shop.rialto("volume restore shop/data --from latest").ok().unwrap();
    assert_eq!(state(), whole);
}

#[test]
#[ignore = "takes minutes"]
fn a_flipped_bit_gives_a_whole_restore_or_changes_nothing() {
    flip_bits(None);
}

#[test]
#[ignore = "takes minutes"]
fn a_flipped_bit_gives_a_whole_restore_or_changes_nothing_with_a_current_restic() {
    if let Some(program) = tool("restic") {
        flip_bits(Some(&program));
    }
}

//! One command backs up a whole app, and one restores it.

use std::fs;
use std::path::PathBuf;

use rialto_chaos::netns::{Lab, Output, can_mirror, run, run_within, until};
use rialto_protocol::api::VolumeRow;

use super::repositories::{PATIENCE, assert_fails, files_in};
use super::{PASSWORD, machines, restic, set_secret};
use crate::app_file;
use crate::restic_keys::cheapen_keys;
use crate::wait_for_output;

/// The task writes each number to `data` and then to `files`. At any moment, they differ by at most one.
const APP: &str = "services:
  web:
    image: host
    environment: {VERSION: 'NUMBER'}
    command:
      - sh
      - -c
      - |
        echo $$(cat /data/count /files/count 2>/dev/null) >/tmp/found
        n=$$(cat /data/count || echo 0)
        while :; do n=$$((n + 1)); for v in data files; do echo $$n >/$$v/next; mv /$$v/next /$$v/count; done; done
    cpus: 0.2
    stop_grace_period: 0s
    volumes: ['data:/data', 'files:/files']
    secrets: [token]
secrets: {key: {external: true}, token: {file: token}}
volumes:
  data: {x-rialto: {BACKUP, OPTIONS}}
  files: {x-rialto: {BACKUP}}
";

/// A cluster whose apps back their volumes up to a directory.
pub struct Cluster {
    pub lab: Lab,
    pub target: PathBuf,
}

impl Cluster {
    pub fn start(peers: usize) -> Option<Self> {
        let (mut lab, target) = machines(peers)?;
        lab.found().unwrap();
        set_secret(&lab, "default", &format!("RESTIC_PASSWORD={PASSWORD}"));
        fs::write(lab.folder().join("token"), "first token").unwrap();
        Some(Self { lab, target })
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        run_within(&mut self.lab.machine(0).cli_command(arguments), PATIENCE).unwrap()
    }

    pub fn rialto(&self, line: &str) -> Output {
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    /// Deploys the app `shop`. `BACKUP` stands for a backup without a schedule, and `PLACE` for its target and secret.
    pub fn deploy(&self, text: &str) {
        self.try_deploy(text).ok().unwrap();
    }

    fn try_deploy(&self, text: &str) -> Output {
        let place = format!("to: '{}', secret: key, schedule: '0 0 29 2 *'", self.target.display());
        let file = app_file(&self.lab, "shop", &text.replace("BACKUP", "backup: {PLACE}").replace("PLACE", &place));
        self.rialto(&format!("deploy --timeout 240s --app shop -f {}", file.display()))
    }

    /// Repeats a script in a service until it succeeds.
    pub fn exec(&self, service: &str, script: &str) -> String {
        let output = || self.run(&["exec", service, "--", "sh", "-ec", script]).ok().map_err(|error| error.to_string());
        until(script, PATIENCE, output).unwrap().0.stdout
    }

    /// Flips a bit in each pack of a volume's repository.
    pub fn damage(&self, volume: &str) {
        for pack in files_in(&self.target.join("default").join(volume).join("data")) {
            let mut bytes = fs::read(&pack).unwrap();
            bytes[20] ^= 1;
            fs::write(pack, bytes).unwrap();
        }
    }

    fn deploy_version(&self, version: &str, options: &str) {
        self.deploy(&APP.replace("NUMBER", version).replace("OPTIONS", options));
        self.exec("shop", &format!("test $VERSION = {version}; echo {version} | tee /data/mark /files/mark"));
    }

    /// The versions of the revision and of the two volumes.
    fn versions(&self) -> String {
        self.exec("shop", "echo $VERSION $(cat /data/mark /files/mark)").trim().into()
    }
}

fn restore_and_undo(cluster: &Cluster, options: &str) -> String {
    cluster.deploy_version("1", options);
    let id = cluster.rialto("app backup shop").ok().unwrap().stdout.trim().to_owned();
    cheapen_keys(&cluster.lab, &cluster.target, PASSWORD);
    cluster.deploy_version("2", options);
    assert!(cluster.rialto("app backups shop").ok().unwrap().stdout.contains(&id));
    cluster.rialto("app restore shop --dry-run").ok().unwrap();
    assert_eq!(cluster.versions(), "2 2 2");

    let restored = cluster.rialto("app restore shop").ok().unwrap();
    assert_eq!(cluster.versions(), "1 1 1");
    let found = cluster.exec("shop", "grep . /tmp/found");
    let counts: Vec<u64> = found.split_whitespace().map(|count| count.parse().unwrap()).collect();
    assert!(counts[0] == counts[1] || counts[0] == counts[1] + 1, "the volumes are of different moments: {found}");

    let undo = restored.stderr.split('`').find_map(|command| command.strip_prefix("rialto app restore"));
    cluster.rialto(&format!("app restore{}", undo.expect(&restored.stderr))).ok().unwrap();
    assert_eq!(cluster.versions(), "2 2 2");
    id
}

#[test]
fn an_app_returns_to_one_moment_and_a_failed_restore_changes_nothing() {
    let Some(cluster) = Cluster::start(1) else { return };
    let id = restore_and_undo(&cluster, "");

    cluster.rialto("rm --volumes --yes shop").ok().unwrap();
    cluster.rialto(&format!("app restore shop --from {id}")).ok().unwrap();
    assert_eq!(cluster.versions(), "1 1 1");
    assert_eq!(cluster.exec("shop", "cat /run/secrets/token"), "first token");

    // The restore has replaced `data` by the time that it fails on `files`.
    cluster.deploy_version("3", "");
    cluster.damage("shop/files");
    assert_fails(&cluster.rialto("app restore shop"), "has the same data and revision as before");
    assert_eq!(cluster.versions(), "3 3 3");
}

#[test]
fn a_restore_outlives_its_peer_and_another_peer_can_cancel_one() {
    let Some(mut cluster) = Cluster::start(2) else { return };
    cluster.deploy_version("1", "");
    cluster.exec("shop", "head -c 256K /dev/urandom >/files/large");
    cluster.rialto("backups create --app shop").ok().unwrap();
    cheapen_keys(&cluster.lab, &cluster.target, PASSWORD);
    cluster.deploy_version("2", "");

    let volume: VolumeRow = cluster.rialto("volume inspect shop/files -o json").json().unwrap();
    let owner = cluster.lab.index_of(&volume.machine).unwrap();
    let other = 1 - owner;

    // The largest pack has the content of `large`, which only the transfer of `files` reads. While a FIFO has its name,
    // restic waits for a writer. The restore then stays between its two volumes.
    let pack = files_in(&cluster.target.join("default/shop/files/data")).remove(0);
    let aside = cluster.lab.folder().join("pack");
    let begin_and_hold = |lab: &Lab| {
        fs::rename(&pack, &aside).unwrap();
        run("mkfifo", &[&pack]).unwrap();
        lab.machine(owner).done(&["app", "restore", "shop", "--background"]).unwrap();

        for machine in lab.machines() {
            wait_for_output("the second volume", machine, &["status"], |status| {
                status.stdout.contains("the restore of shop replaces volume shop/files")
            });
        }
    };

    begin_and_hold(&cluster.lab);
    assert_fails(&cluster.try_deploy(&APP.replace("NUMBER", "3").replace("OPTIONS", "")), "is being restored");
    assert_ne!(cluster.rialto("wait shop --timeout 1s").code, 0);

    cluster.lab.machine_mut(owner).kill_peer();
    fs::rename(&aside, &pack).unwrap();
    cluster.lab.machine_mut(owner).start(&[]).unwrap();
    cluster.rialto("app restore shop --follow").ok().unwrap();
    assert_eq!(cluster.versions(), "1 1 1");

    cluster.deploy_version("3", "");
    begin_and_hold(&cluster.lab);
    let cancelled = cluster.lab.machine(other).done(&["app", "cancel", "shop"]).unwrap();
    assert!(cancelled.stderr.contains("has the same data and revision as before"), "{cancelled:?}");
    assert_eq!(cluster.versions(), "3 3 3");
}

#[test]
#[ignore = "takes minutes"]
fn a_mirror_and_a_plain_volume_return_to_one_moment() {
    if can_mirror().map_err(rialto_test_support::skip).is_err() {
        return;
    }
    let Some(cluster) = Cluster::start(3) else { return };
    restore_and_undo(&cluster, "copies: 2, size: 256m");
}

#[test]
fn a_password_changes_only_by_a_rotation_which_covers_every_repository() {
    let Some(cluster) = Cluster::start(1) else { return };
    let file = cluster.lab.folder().join("own.env");
    fs::write(&file, format!("RESTIC_PASSWORD={PASSWORD}")).unwrap();
    let app = "services: {db: {image: host, command: [sleep, '999'], stop_grace_period: 0s, volumes: ['data:/data']}}
secrets: {key: {file: own.env}}
volumes: {data: {x-rialto: {BACKUP}}}";
    cluster.deploy(app);
    cluster.rialto("backups create --app shop").ok().unwrap();
    cheapen_keys(&cluster.lab, &cluster.target, PASSWORD);

    fs::write(&file, "RESTIC_PASSWORD=the second").unwrap();
    let place = format!("backup: {{to: '{}', secret: key}}", cluster.target.display());
    let changed = app_file(&cluster.lab, "shop", &app.replace("BACKUP", &place));
    let plan = cluster.rialto(&format!("plan --app shop -f {}", changed.display()));
    assert!(plan.stdout.contains("secret shop/key gets a new value"), "{plan:?}");
    assert_fails(&plan, "wrong password");
    assert_fails(&cluster.rialto(&format!("deploy --app shop -f {}", changed.display())), "wrong password");

    // A repository that is out of reach stops the rotation halfway.
    let rotate = format!("backups rotate-password shop/key {}", file.display());
    let repositories = ["_app", "data"].map(|name| cluster.target.join("default/shop").join(name));
    let away = cluster.target.join("away");
    fs::rename(&repositories[1], &away).unwrap();
    assert_fails(&cluster.rialto(&rotate), "the secret is unchanged");
    fs::rename(&away, &repositories[1]).unwrap();
    cluster.rialto(&rotate).ok().unwrap();

    for repository in &repositories {
        let opens = |password: &str| {
            let mut command = restic(cluster.lab.machine(0), repository.to_str().unwrap());
            command.env("RESTIC_PASSWORD", password).args(["cat", "config", "--no-lock"]);
            run_within(&mut command, PATIENCE).unwrap().code == 0
        };
        assert!(opens("the second") && !opens(PASSWORD), "{}", repository.display());
    }
    assert!(cluster.rialto("rm --volumes --yes shop").ok().unwrap().stderr.contains("so it stays"));
}

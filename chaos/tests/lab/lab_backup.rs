//! Backs up a cluster of real peers, and restores it on other machines.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::{Apps, BACKUP_PASSPHRASE_VARIABLE, History, Locks, VolumeRow};

use crate::{TIMEOUT, app_file, exactly, live, require_lab};

const ETCD: &str = "127.0.0.1:2379";
const PASSPHRASE: (&str, &str) = (BACKUP_PASSPHRASE_VARIABLE, "correct horse");

fn shop(level: u32) -> String {
    format!(
        "services:
  web: {{image: host, command: sleep 3600, stop_grace_period: 1s, secrets: [key], environment: {{LEVEL: '{level}'}}}}
secrets: {{key: {{file: key.txt}}}}
"
    )
}

const STORE: &str = "services:
  db: {image: host, command: sleep 3600, stop_grace_period: 1s, volumes: ['data:/srv']}
volumes: {data: {}}
";

fn backup(machine: &Machine, arguments: &[&str]) -> Output {
    let mut command = machine.cli_command(&[&["backup"], arguments].concat());
    run_within(command.env(PASSPHRASE.0, PASSPHRASE.1), 2 * TIMEOUT).unwrap()
}

fn restore(lab: &mut Lab, at: usize, file: &str) -> Duration {
    lab.machine_mut(at).spawn_with_variables(&["--restore", file], &[PASSPHRASE]).unwrap();
    lab.machine_mut(at).ready().unwrap()
}

fn etcdctl(machine: &Machine, arguments: &[&str]) -> String {
    let run = || {
        let mut command = machine.inside("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", ETCD]).args(arguments);
        run_within(&mut command, TIMEOUT).and_then(Output::ok).map_err(|error| error.to_string())
    };
    until("etcdctl", TIMEOUT, run).unwrap().0.stdout
}

fn token(machine: &Machine) -> u64 {
    machine.done(&["lock", "l", "--", "sh", "-c", "echo $RIALTO_FENCE_TOKEN"]).unwrap().stdout.trim().parse().unwrap()
}

fn exec(machine: &Machine, task: &str, script: &str) -> String {
    machine.done(&["exec", task, "--", "sh", "-c", script]).unwrap().stdout
}

fn history(machine: &Machine) -> History {
    machine.api("/v1/apps/shop/history").unwrap()
}

#[test]
fn a_backup_from_a_non_voter_is_restored_twice() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--etcd", ETCD]);
    lab.found_with(2).unwrap();
    let path = |name: &str| lab.folder().join(name).to_string_lossy().into_owned();
    let (file, stale, volume) = (path("cluster.backup"), path("stale.backup"), path("data.tar"));
    fs::write(path("key.txt"), "hush-hush").unwrap();
    for (app, text) in [("store", STORE.to_string()), ("shop", shop(1)), ("shop", shop(2))] {
        lab.machine(0).set_up(&["deploy", "--app", app, "-f", &app_file(&lab, app, &text).to_string_lossy()]).unwrap();
    }
    exec(lab.machine(0), "store.db.1", "echo rows > /srv/table");
    lab.machine(0).done(&["volume", "backup", "store/data", &volume]).unwrap();
    let lease = etcdctl(lab.machine(0), &["lease", "grant", "600"]).split(' ').nth(1).unwrap().to_string();
    etcdctl(lab.machine(0), &["put", "/leased", "gone", "--lease", &lease]);
    etcdctl(lab.machine(0), &["put", "/setting", "kept"]);

    assert!(!lab.machine(1).json::<Locks>(&["locks", "status"]).unwrap().votes);
    let written = backup(lab.machine(1), &[&file]).ok().unwrap();
    assert!(written.stderr.contains("2 apps, 1 secret") && written.stderr.contains("1 volume"), "{written:?}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let (revisions, mut last_token) = (history(lab.machine(0)), token(lab.machine(0)));

    // Without the only voter, a backup needs --allow-stale, and a failure leaves the earlier file alone.
    lab.die(0).unwrap();
    let before = fs::read(&file).unwrap();
    let (refused, allowed) = std::thread::scope(|scope| {
        let refused = scope.spawn(|| backup(lab.machine(1), &[&file]));
        let allowed = backup(lab.machine(1), &["--allow-stale", &stale]);
        (refused.join().unwrap(), allowed)
    });
    assert!(refused.code == 1 && refused.stderr.contains("--allow-stale"), "{refused:?}");
    assert!(allowed.code == 0 && allowed.stderr.contains("warning"), "{allowed:?}");
    assert_eq!(fs::read(&file).unwrap(), before);
    lab.die(1).unwrap();

    for at in [2, 3] {
        restore(&mut lab, at, &file);
        assert_eq!(history(lab.machine(at)), revisions);
        assert_eq!(etcdctl(lab.machine(at), &["get", "--prefix", "/"]), "/setting\nkept\n");
        let token = token(lab.machine(at));
        assert!(token > std::mem::replace(&mut last_token, token));
    }

    // A restart with the flag needs no passphrase and restores nothing.
    let cluster = lab.machine(3).status().unwrap().cluster_id;
    lab.machine_mut(3).kill_peer();
    lab.machine_mut(3).start(&["--restore", &file]).unwrap();
    let machine = lab.machine(3);
    assert_eq!(machine.status().unwrap().cluster_id, cluster);
    machine.done(&["wait", "shop"]).unwrap();
    assert_eq!(
        exec(machine, "shop.web.1", "echo $LEVEL $RIALTO_BACKUP_PASSPHRASE $(cat /run/secrets/key)"),
        "2 hush-hush\n"
    );
    machine.done(&["rollback", "shop", "--to", &revisions.revisions[0].revision]).unwrap();
    machine.done(&["wait", "shop"]).unwrap();
    assert_eq!(exec(machine, "shop.web.1", "echo $LEVEL"), "1\n");

    let rows = machine.ps().unwrap();
    assert!(live(&rows, "store").iter().all(|row| row.state == "pending"), "{rows:?}");
    assert_eq!(machine.json::<Vec<VolumeRow>>(&["volume", "ls"]).unwrap()[0].state, "awaited");
    machine.done(&["volume", "restore", "store/data", &volume]).unwrap();
    machine.ps_until("the database", TIMEOUT, |rows| exactly(rows, "store", 1)).unwrap();
    assert_eq!(exec(machine, "store.db.1", "cat /srv/table"), "rows\n");

    // A changed secret shows in the plan and rolls out, once.
    let shop = app_file(&lab, "shop", &shop(1)).to_string_lossy().into_owned();
    let plan = || machine.done(&["plan", "--app", "shop", "-f", &shop]).unwrap().stdout;
    assert!(plan().contains("no changes"), "{}", plan());
    fs::write(lab.folder().join("key.txt"), "changed").unwrap();
    assert!(plan().contains("1 task restarts") && plan().contains("secrets.key"), "{}", plan());
    machine.set_up(&["deploy", "--app", "shop", "-f", &shop]).unwrap();
    assert_eq!(exec(machine, "shop.web.1", "cat /run/secrets/key"), "changed");
    assert!(plan().contains("no changes"), "{}", plan());
}

#[test]
#[ignore = "slow"]
fn timed_a_thousand_apps_are_restored_within_thirty_seconds() {
    const APPS: usize = 1_000;
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.set_flags(&["--executor", "null", "--cpus", "1000", "--memory", "1000g"]);
    lab.found_with(1).unwrap();
    fs::write(lab.folder().join("key.txt"), "hush").unwrap();
    let text = app_file(&lab, "shop", &shop(1).replace("sleep 3600", "forever"));
    for app in (0..APPS).map(|number| format!("shop{number}")) {
        lab.machine(0).done(&["deploy", "--detach", "--app", &app, "-f", &text.to_string_lossy()]).unwrap();
    }
    let file = lab.folder().join("cluster.backup").to_string_lossy().into_owned();
    let written = backup(lab.machine(0), &[&file]).ok().unwrap();
    let state = |machine: &Machine| {
        let apps = machine.api::<Apps>("/v1/apps").unwrap().apps.into_iter();
        let history = |app: &str| machine.api::<History>(&format!("/v1/apps/{app}/history")).unwrap();
        let secrets = machine.done(&["secret", "ls", "-o", "json"]).unwrap().stdout;
        (apps.map(|app| (history(&app.app), app.spec)).collect::<Vec<_>>(), secrets)
    };
    let before = state(lab.machine(0));
    lab.die(0).unwrap();

    let serving = restore(&mut lab, 1, &file);
    let all_run = || match lab.machine(1).status().map(|status| status.tasks_running as usize) {
        Ok(APPS) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    let running = serving + until("all tasks", 4 * TIMEOUT, all_run).unwrap().1;
    let bytes = fs::metadata(&file).unwrap().len();
    println!("backup: {bytes} bytes in {:?}; serving after {serving:?}; all tasks run after {running:?}", written.took);
    assert!(before.0.len() == APPS && before == state(lab.machine(1)));
    assert!(running < Duration::from_secs(30));
}

#[test]
fn a_restore_that_would_cut_a_host_off_is_refused_with_a_cure_that_works() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.machine_mut(0).start(&[]).unwrap();
    let file = lab.folder().join("backup").display().to_string();
    backup(lab.machine(0), &[&file]).ok().unwrap();
    lab.die(0).unwrap();

    let machine = lab.machine_mut(1);
    let route = ["route", "add", "10.212.0.0/20", "dev", "eth0"];
    run_within(machine.inside("ip").args(route), TIMEOUT).unwrap().ok().unwrap();
    // The second start finds the directory restored.
    for _ in 0..2 {
        machine.spawn_with_variables(&["--restore", &file], &[PASSPHRASE]).unwrap();
        let refusal = machine.ready().unwrap_err().to_string();
        assert!(refusal.contains("overlaps 10.212.0.0/20") && refusal.contains("10.112.0.0/12"), "{refusal}");
    }
    machine.start(&["--restore", &file, "--task-range", "10.112.0.0/12"]).unwrap();
    machine.done(&["run", "host", "true"]).unwrap();
    assert!(machine.status().unwrap().subnet.unwrap().starts_with("10.1"));
}

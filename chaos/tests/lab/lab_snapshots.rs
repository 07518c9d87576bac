//! A snapshot shows a busy volume at one moment, follows its schedule, and is never lost unnoticed.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::{Envelope, Locks, SnapshotRow, VolumeDetails};

use crate::{app_file, cluster_of, in_namespace, mirroring_cluster_of, wait_for_output};

const PATIENCE: std::time::Duration = std::time::Duration::from_secs(120);

/// With `LOAD`, the task keeps writing. Otherwise it only offers the files.
const FILES: &str = "
  files:
    image: host
    command: [sh, -c, 'test -z \"$$LOAD\" || exec /usr/bin/python3 /busy.py; exec sleep 3600']
    environment: {LOAD: '%LOAD'}
    configs: [{source: busy, target: /busy.py}]
    stop_grace_period: 0s
    volumes: ['data:/data']";

const POSTGRES: &str = "
  postgres:
    image: host
    environment: {LOAD: '%LOAD', PATH: '%PROGRAMS:/usr/bin:/bin', PGDATA: /data/pg, PGHOST: /tmp, PGUSER: postgres}
    command:
      - sh
      - -ec
      - |
        run='setpriv --reuid nobody --regid nogroup --clear-groups'
        [ -e /data/pg ] || { install -d -o nobody /data/pg; $$run initdb -k -N -U postgres -A trust --wal-segsize 1; }
        rm -f /data/pg/postmaster.pid
        $$run pg_ctl start -t 300 -o \"-h '' -k /tmp -c shared_buffers=2MB -c max_wal_size=8MB\"
        [ -z \"$$LOAD\" ] || { pgbench --initialize --quiet; exec pgbench --client 2 --rate 200 --time 3600; }
        exec sleep 3600
    stop_grace_period: 0s
    volumes: ['data:/data']";

/// Deploys the app `bank` through a machine. `options` are those of its volume.
fn deploy(lab: &Lab, at: &Machine, namespace: &str, services: &str, is_busy: bool, options: &str) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/clients/busy_files.py");
    let services = services.replace("%LOAD", if is_busy { "yes" } else { "" });
    let text = format!(
        "services:{services}\nconfigs: {{busy: {{file: {script}}}}}\nvolumes: {{data: {{x-rialto: {{{options}}}}}}}"
    );
    let file = app_file(lab, "bank", &text);
    let arguments = ["deploy", "--detach", "--app", "bank", "-f", file.to_str().unwrap()];
    in_namespace(at, namespace, &arguments).ok().unwrap();
}

fn run(machine: &Machine, arguments: &[&str]) -> Output {
    run_within(&mut machine.cli_command(arguments), PATIENCE).unwrap()
}

/// Repeats a command in a task of `bank` until it prints `expected`.
fn prints(machine: &Machine, namespace: &str, service: &str, command: &[&str], expected: &str) {
    let task = format!("bank.{service}");
    let arguments = [&["--namespace", namespace, "exec", &task, "--"], command].concat();
    let probe = || match run(machine, &arguments) {
        output if output.code == 0 && output.stdout.trim() == expected => Ok(()),
        output => Err(format!("{output:?}")),
    };
    until(expected, PATIENCE, probe).unwrap();
}

fn wait_for_writes(machine: &Machine) {
    prints(machine, "default", "files", &["sh", "-c", "test $(od -An -tu8 /data/z) -gt 100"], "");
}

fn assert_files_agree(machine: &Machine, namespace: &str) {
    prints(machine, namespace, "files", &["/usr/bin/python3", "/busy.py", "check"], "True 0 ok");
}

/// Takes a snapshot of `bank/data`. On a slow host, a pause can be too short.
fn snapshot(machine: &Machine) -> String {
    let take = || run(machine, &["volume", "snapshot", "bank/data"]).ok().map_err(|error| error.to_string());
    until("a snapshot", PATIENCE, take).unwrap().0.stdout.trim().into()
}

fn snapshots(machine: &Machine) -> Vec<SnapshotRow> {
    machine.json(&["volume", "snapshots", "bank/data"]).unwrap()
}

/// Waits until the volume has two scheduled snapshots, both later than `after`. Returns the time of the second.
fn two_scheduled(machine: &Machine, after: &str) -> String {
    let probe = || {
        let rows: Vec<SnapshotRow> = snapshots(machine).into_iter().filter(|row| row.origin == "schedule").collect();
        match &rows[..] {
            [first, second] if *first.taken_at > *after => Ok(second.taken_at.clone()),
            rows => Err(format!("{rows:?}")),
        }
    };
    until("two scheduled snapshots", PATIENCE, probe).unwrap().0
}

fn assert_refused(output: &Output, reason: &str) {
    assert!(output.code != 0 && output.stderr.contains(reason), "{reason}: {output:?}");
}

/// Restores a snapshot of the running app into a new namespace, which takes rights in both.
fn restore_elsewhere(machine: &Machine, id: &str) {
    machine.done(&["namespace", "create", "test", "--allow", "image=host"]).unwrap();
    let restore = ["volume", "restore", "bank/data", "--from", id];
    let across = [&["--namespace", "test"], &restore[..], &["--from-namespace", "default"]].concat();
    let with_rights = |role: &str, namespaces: &[&str]| {
        let namespaces = namespaces.iter().flat_map(|name| ["--namespace", name]);
        let create: Vec<&str> =
            ["token", "create", "--user", "ada", "--role", role].into_iter().chain(namespaces).collect();
        let token = machine.done(&create).unwrap().stdout;
        run_within(machine.cli_command(&across).env("RIALTO_API_TOKEN", token.trim()), PATIENCE).unwrap()
    };
    assert_refused(&with_rights("deployer", &["test"]), "no access to namespace default");
    assert_refused(&with_rights("viewer", &["test", "default"]), "needs the role deployer");
    assert_refused(&in_namespace(machine, "test", &restore), "not found");
    assert_refused(&run(machine, &restore), "scale its service to 0 first");
    with_rights("deployer", &["test", "default"]).ok().unwrap();
}

#[test]
#[ignore = "initialises and recovers PostgreSQL"]
fn the_snapshot_of_a_busy_postgresql_is_consistent() {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let Some(programs) = versions.map(|version| version.path().join("bin")).max() else {
        return rialto_test_support::skip("PostgreSQL is missing; scripts/setup installs it");
    };
    let Some(lab) = cluster_of(2, 2) else { return };
    let (home, other) = (lab.machine(0), lab.machine(1));
    let services = FILES.to_owned() + &POSTGRES.replace("%PROGRAMS", programs.to_str().unwrap());
    home.done(&["volume", "create", "bank/data"]).unwrap();
    deploy(&lab, lab.machine(1), "default", &services, true, "");
    let has_history = ["psql", "-XAtc", "select count(*) > 100 from pgbench_history"];
    prints(other, "default", "postgres", &has_history, "t");
    wait_for_writes(other);
    let id = snapshot(other);

    restore_elsewhere(other, &id);
    other.done(&["stop", "bank"]).unwrap();

    deploy(&lab, lab.machine(1), "test", &services, false, "");
    assert_files_agree(other, "test");
    prints(other, "test", "postgres", &has_history, "t");
    let balance = "select (select sum(abalance) from pgbench_accounts) - sum(delta) from pgbench_history";
    prints(other, "test", "postgres", &["psql", "-XAtc", balance], "0");
    prints(other, "test", "postgres", &["pg_amcheck", "--install-missing", "--heapallindexed"], "");
}

#[test]
fn snapshots_follow_their_schedule_and_are_never_lost_unnoticed() {
    let Some(mut lab) = cluster_of(2, 2) else { return };
    lab.machine(0).done(&["volume", "create", "bank/data"]).unwrap();
    deploy(&lab, lab.machine(1), "default", FILES, true, "");
    wait_for_writes(lab.machine(1));
    assert_shim_thaws(lab.machine(0));
    let id = snapshot(lab.machine(1));
    restore_elsewhere(lab.machine(1), &id);

    // The schedule outlasts a restart of the peer, and its retention spares a requested snapshot.
    deploy(&lab, lab.machine(1), "default", FILES, true, "snapshots: {schedule: '* * * * * *', keep: 2}");
    two_scheduled(lab.machine(1), "");
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();
    let (home, other) = (lab.machine(0), lab.machine(1));
    two_scheduled(other, &two_scheduled(home, ""));
    assert_refused(&run(other, &["volume", "move", "bank/data"]), &format!("snapshot rm bank/data {id}"));

    // A restore in place keeps the snapshots.
    prints(other, "default", "files", &["touch", "/data/later"], "");
    deploy(&lab, lab.machine(1), "default", FILES, false, "");
    other.done(&["stop", "bank"]).unwrap();
    run(other, &["volume", "restore", "bank/data", "--from", &id]).ok().unwrap();
    other.done(&["start", "bank"]).unwrap();
    prints(other, "default", "files", &["test", "!", "-e", "/data/later"], "");
    assert_files_agree(other, "default");
    other.done(&["volume", "snapshot", "bank/data", "--delete", &id]).unwrap();
    let origins = snapshots(other).into_iter().map(|row| row.origin);
    assert_eq!(origins.filter(|origin| origin != "schedule").collect::<Vec<_>>(), ["restore"]);

    let moved = run(other, &["volume", "move", "bank/data"]).ok().unwrap();
    assert!(moved.stderr.contains("warning: the move ends by deleting"), "{moved:?}");
    wait_for_output("the old volume's end", other, &["volume", "snapshots", "bank/data"], |out| out.stdout.is_empty());

    // A disk that is too small fails a request and a schedule, and keeps nothing.
    let volumes: Vec<VolumeDetails> = other.json(&["volume", "ls"]).unwrap();
    let moved = volumes.iter().find(|volume| volume.row.machine == other.name()).unwrap();
    let small = other.data().join("volumes").join(&moved.row.id).join("snapshots");
    fs::create_dir(&small).unwrap();
    assert!(
        other.inside("mount").args(["-t", "tmpfs", "-o", "size=1m", "small"]).arg(&small).status().unwrap().success()
    );
    prints(other, "default", "files", &["sh", "-c", "head -c 2000000 /dev/urandom >/data/large"], "");
    assert_refused(&run(home, &["volume", "snapshot", "bank/data"]), "the machine's disk is full");
    assert_eq!(other.inside("ls").arg("-A").arg(&small).output().unwrap().stdout, b"");
    deploy(&lab, lab.machine(1), "default", FILES, false, "snapshots: {schedule: '* * * * * *', keep: 2}");
    let is_warned = |out: &Output| out.stdout.contains("the scheduled snapshot of volume bank/data failed");
    wait_for_output("a warning", home, &["status"], is_warned);
    prints(other, "default", "files", &["sh", "-c", "rm -f /data/large /data/lite.db*"], "");
    wait_for_output("the warning's end", home, &["status"], |out| !is_warned(out));
}

/// Freezes the machine's only task as a daemon does that then hangs.
fn assert_shim_thaws(machine: &Machine) {
    let mut tasks = fs::read_dir(machine.data().join("executor/tasks")).unwrap().flatten().map(|task| task.path());
    let dir = fs::File::open(tasks.find(|dir| dir.join("control.sock").exists()).unwrap()).unwrap();
    let mut shim =
        BufReader::new(UnixStream::connect(format!("/proc/self/fd/{}/control.sock", dir.as_raw_fd())).unwrap());
    let mut ask = |verb: &str| {
        let mut answer = String::new();
        writeln!(shim.get_mut(), r#"{{"verb":"{verb}"}}"#).unwrap();
        shim.read_line(&mut answer).unwrap();
        answer
    };
    assert!(ask("freeze").contains("done"));
    // A command cannot finish in a frozen task.
    prints(machine, "default", "files", &["sleep", "0.5"], "");
    assert!(ask("thaw").contains("refused"));
}

#[test]
fn the_snapshots_of_a_mirror_survive_its_primary() {
    let Some(mut lab) = mirroring_cluster_of(3, 3) else { return };
    deploy(
        &lab,
        lab.machine(0),
        "default",
        FILES,
        true,
        "copies: 2, size: 128m, snapshots: {schedule: '*/2 * * * * *', keep: 2}",
    );
    let primary = lab.machine(0).healthy_mirror("bank/data", PATIENCE).unwrap().copies.remove(0).machine;
    let victim = lab.index_of(&primary).unwrap();
    let at = (victim + 1) % 3;
    wait_for_writes(lab.machine(at));
    let id = snapshot(lab.machine(at));
    prints(lab.machine(at), "default", "files", &["touch", "/data/later"], "");
    let before = two_scheduled(lab.machine(at), "");
    let votes = || match lab.machine(at).api::<Envelope<Locks>>("/v1/locks") {
        Ok(locks) if locks.data.voters.len() == 3 && locks.data.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", PATIENCE, votes).unwrap();
    lab.machine(at).healthy_mirror("bank/data", PATIENCE).unwrap();
    lab.die(victim).unwrap();

    let machine = lab.machine(at);
    machine.mirror_until("bank/data", PATIENCE, |mirror| mirror.copies[0].machine != primary).unwrap();
    prints(machine, "default", "files", &["true"], "");
    let newest = snapshots(machine).pop().map_or(before, |row| row.taken_at);
    two_scheduled(machine, &newest);
    deploy(&lab, machine, "default", FILES, false, "copies: 2, size: 128m");
    machine.done(&["stop", "bank"]).unwrap();
    run(machine, &["volume", "restore", "bank/data", "--from", &id]).ok().unwrap();
    machine.done(&["start", "bank"]).unwrap();
    prints(machine, "default", "files", &["test", "!", "-e", "/data/later"], "");
    assert_files_agree(machine, "default");
    machine.done(&["volume", "snapshot", "bank/data", "--delete", &id]).unwrap();
    assert!(snapshots(machine).iter().all(|row| row.id != id));
}

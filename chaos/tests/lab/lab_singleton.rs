//! Strict singletons and exactly-once runs while real peers are paused, killed and partitioned.
//!
//! Tasks append their fencing token and the host's uptime to files that all lab machines share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::{LockQueue, Locks};

use crate::{TIMEOUT, app_file, live, require_lab};

/// The time for a lease to expire and for the task to be placed and started again.
const HANDED_OVER: Duration = Duration::from_secs(25);

/// Creates `peers` peers with three voters, and a directory that tasks may write to.
fn voting(peers: usize, flags: &[&str]) -> Option<(Lab, PathBuf)> {
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(peers).unwrap();
    let out = lab.folder().join("out");
    std::fs::create_dir(&out).unwrap();
    lab.set_flags(&["--allow", &format!("bind={}", out.display())]);
    lab.set_flags(flags);
    lab.found_with(peers).unwrap();
    let votes = || match lab.machine(0).json::<Locks>(&["locks", "status"]) {
        Ok(reported) if reported.voters.len() == 3 && reported.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", TIMEOUT, votes).unwrap();
    Some((lab, out))
}

fn signal(lab: &Lab, at: usize, signal: Signal) {
    kill(Pid::from_raw(lab.machine(at).pid().expect("a peer") as i32), signal).unwrap();
}

/// The lines of a file, split into words.
fn lines(file: &Path) -> Vec<Vec<String>> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().map(|line| line.split_whitespace().map(str::to_string).collect()).collect()
}

/// For each token in ascending order: its first and last heartbeat in ms since boot, and its machine.
fn intervals(out: &Path) -> Vec<(u64, u64, u64, String)> {
    let mut intervals: BTreeMap<u64, (u64, u64, String)> = BTreeMap::new();
    for line in lines(&out.join("beats")) {
        let [token, at, machine] = &line[..] else { continue };
        let ms = (at.parse::<f64>().unwrap() * 1000.0) as u64;
        let life = intervals.entry(token.parse().unwrap()).or_insert((ms, ms, machine.clone()));
        (life.0, life.1) = (life.0.min(ms), life.1.max(ms));
    }
    intervals.into_iter().map(|(token, (first, last, machine))| (token, first, last, machine)).collect()
}

/// Asserts that no two runs overlapped and that tokens increased.
fn judge(out: &Path) -> Vec<(u64, u64, u64, String)> {
    let intervals = intervals(out);
    for pair in intervals.windows(2) {
        assert!(pair[0].2 < pair[1].1, "two ran at once: {intervals:?}");
    }
    intervals
}

/// Waits until there have been `count` runs and returns the machine of the last.
fn runs(lab: &Lab, out: &Path, count: usize) -> usize {
    let probe = || {
        let all = intervals(out);
        if all.len() >= count { Ok(all) } else { Err(format!("{all:?}")) }
    };
    let (all, took) = until(&format!("run {count}"), HANDED_OVER, probe).unwrap();
    println!("run {count} after {took:?}: {:?}", all.last());
    assert_eq!(all.len(), count, "{all:?}");
    lab.index_of(&all.last().unwrap().3).unwrap()
}

/// The indexes of the machines that report themselves as voters.
fn voters(lab: &Lab) -> Vec<usize> {
    let votes = |machine: &&Machine| machine.json::<Locks>(&["locks", "status"]).unwrap().votes;
    let voters = lab.machines().iter().filter(votes);
    voters.map(|machine| lab.index_of(machine.name()).unwrap()).collect()
}

fn strict(out: &Path) -> String {
    // The task ignores SIGTERM.
    let beat = "read token < /run/rialto/fence-token; [ $$token = $$RIALTO_FENCE_TOKEN ] || exit 9; \
                read up idle < /proc/uptime; echo $$token $$up $$RIALTO_MACHINE >> /out/beats";
    format!(
        "services:
  db:
    image: host
    command: [sh, -c, 'trap \"\" TERM; while :; do {beat}; sleep 0.03; done']
    stop_grace_period: 1s
    volumes: ['{}:/out']
    x-rialto: {{singleton: strict}}
",
        out.display()
    )
}

#[test]
fn timed_a_strict_singleton_never_runs_twice() {
    let Some((mut lab, out)) = voting(4, &[]) else { return };
    let file = app_file(&lab, "shop", &strict(&out));
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    let first = runs(&lab, &out, 1);

    // The daemon is paused for longer than the lease.
    signal(&lab, first, Signal::SIGSTOP);
    let second = runs(&lab, &out, 2);
    assert_ne!(first, second);
    signal(&lab, first, Signal::SIGCONT);

    // The daemon is killed and returns in time. The task continues under the same lease.
    lab.machine_mut(second).kill_peer();
    lab.machine_mut(second).start(&[]).unwrap();
    std::thread::sleep(Duration::from_secs(11));
    assert_eq!(runs(&lab, &out, 2), second);

    // The machine is partitioned.
    lab.isolate(second).unwrap();
    let third = runs(&lab, &out, 3);
    assert_ne!(second, third);
    lab.heal().unwrap();
    for machine in lab.machines() {
        machine.sees(4, TIMEOUT).unwrap();
    }

    // The daemon is killed and stays down.
    lab.machine_mut(third).kill_peer();
    let fourth = runs(&lab, &out, 4);
    assert_ne!(third, fourth);
    lab.machine_mut(third).start(&[]).unwrap();

    // Draining the machine hands the task over without waiting for the lease to expire.
    let began = Instant::now();
    let name = lab.machine(fourth).name().to_owned();
    lab.machine(fourth).done(&["machine", "drain", &name]).unwrap();
    let fifth = runs(&lab, &out, 5);
    assert!(fifth != fourth && began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    let intervals = judge(&out);
    println!("gaps of {:?} ms", intervals.windows(2).map(|pair| pair[1].1 - pair[0].2).collect::<Vec<_>>());

    let refused = lab.machine(0).cli(&["scale", "shop.db=2"]).unwrap();
    assert!(refused.code != 0 && refused.stderr.contains("strict singleton can have only one replica"), "{refused:?}");

    // Without a quorum the task stops, stays pending, and reports the reason.
    let others: Vec<usize> = voters(&lab).into_iter().filter(|at| *at != fifth).collect();
    others.iter().for_each(|at| lab.machine_mut(*at).kill_peer());
    let waits = |rows: &[rialto_protocol::api::TaskRow]| {
        let of = live(rows, "shop");
        of.iter().any(|row| row.reason.as_ref().is_some_and(|why| why.contains("waiting for the lock group")))
    };
    lab.machine(fifth).ps_until("it to wait", Duration::from_secs(40), waits).unwrap();
    let ended = judge(&out).last().unwrap().2;
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(judge(&out).last().unwrap().2, ended, "it goes on without a lease");
    let reported = lab.machine(fifth).done(&["explain", "shop.db"]).unwrap().stdout;
    assert!(reported.contains("waiting for the lock group"), "{reported}");
    for at in others {
        lab.machine_mut(at).start(&[]).unwrap();
    }
    runs(&lab, &out, 6);
    judge(&out);
}

#[test]
fn only_an_administrator_can_take_the_lock_of_a_singleton() {
    let Some((lab, out)) = voting(4, &["--etcd", "127.0.0.1:2379"]) else { return };
    let file = app_file(&lab, "shop", &strict(&out));
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap();
    runs(&lab, &out, 1);
    let name = "_rialto/singleton/default/shop/db";
    let holder = || lab.machine(0).json::<LockQueue>(&["locks", "show", name]).unwrap().holder.unwrap();
    let (session, token) = (holder().session, holder().token);
    // One of the four peers is no voter and forwards the requests.
    for machine in lab.machines() {
        for command in [&["del", "--prefix", name][..], &["lease", "revoke", &session]] {
            let output = machine.inside("etcdctl").env("ETCDCTL_API", "3").args(command).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stderr).contains("reserved for Rialto"), "{output:?}");
        }
        for command in [&["lock", name, "--", "true"][..], &["elect", name, "--value", "x", "--", "true"]] {
            let output = machine.cli(command).unwrap();
            assert!(output.code != 0 && output.stderr.contains("reserved for Rialto"), "{output:?}");
        }
    }
    assert_eq!(holder().token, token);

    lab.machine(3).done(&["locks", "break", "--yes", name]).unwrap();
    runs(&lab, &out, 2);
    assert!(holder().token > token);
}

/// The runs of a schedule, each with the machines that started it.
fn ran(out: &Path) -> BTreeMap<String, Vec<String>> {
    let mut runs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in lines(&out.join("runs")).into_iter().filter(|line| line.len() == 2) {
        runs.entry(line[0].clone()).or_default().push(line[1].clone());
    }
    runs
}

fn some(lab: &Lab, out: &Path, what: &str, count: usize) {
    let probe = || if ran(out).len() >= count { Ok(()) } else { Err(format!("{:?}", lab.machine(1).ps())) };
    until(what, Duration::from_secs(60), probe).unwrap();
}

#[test]
fn a_scheduled_run_happens_exactly_once_and_tasks_reach_the_lock_group() {
    let Some((mut lab, out)) = voting(3, &["--minority-hold", "2s", "--etcd", "127.0.0.1:2379"]) else {
        return;
    };
    let text = format!(
        "services:
  report:
    image: host
    command: [sh, -c, 'echo $$RIALTO_SCHEDULED_AT $$RIALTO_MACHINE >> /out/runs']
    volumes: ['{0}:/out']
    x-rialto: {{schedule: {{cron: '*/3 * * * * *', catch_up: all, exactly_once: true}}}}
  writes:
    image: host
    command: [sh, -c, 'ETCDCTL_API=3 etcdctl --endpoints $$RIALTO_ETCD put from-a-task $$RIALTO_ETCD && sleep 3600']
",
        out.display()
    );
    let file = app_file(&lab, "nightly", &text);
    lab.machine(1).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "nightly"]).unwrap();
    some(&lab, &out, "runs", 2);
    // A task writes through the endpoint in its environment, and another client reads the value.
    let read = || {
        let mut etcdctl = lab.machine(2).inside("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args([
            "--endpoints",
            "127.0.0.1:2379",
            "get",
            "--print-value-only",
            "from-a-task",
        ]);
        let got = etcdctl.output().expect("etcdctl: scripts/setup installs it");
        let printed = String::from_utf8_lossy(&got.stdout).trim().to_owned();
        if printed.ends_with(":2379") && !printed.starts_with("127.") { Ok(printed) } else { Err(format!("{got:?}")) }
    };
    let (found, _) = until("what a task wrote", TIMEOUT, read).unwrap();
    println!("RIALTO_ETCD={found}");

    // Each side of the partition has a steward, but only one side can start runs.
    let before = ran(&out).len();
    lab.isolate(0).unwrap();
    std::thread::sleep(Duration::from_secs(8));
    some(&lab, &out, "runs while it is split", before + 2);
    lab.heal().unwrap();
    for machine in lab.machines() {
        machine.sees(3, TIMEOUT).unwrap();
    }
    // With one voter left, no run starts.
    for at in [1, 2] {
        lab.machine_mut(at).kill_peer();
    }
    std::thread::sleep(Duration::from_secs(2));
    let before = ran(&out).len();
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(ran(&out).len(), before, "it ran without a quorum");
    for at in [1, 2] {
        lab.machine_mut(at).start(&[]).unwrap();
    }
    some(&lab, &out, "runs after that", before + 3);
    let twice: Vec<_> = ran(&out).into_iter().filter(|(_, machines)| machines.len() != 1).collect();
    assert!(twice.is_empty(), "{twice:?}");
}

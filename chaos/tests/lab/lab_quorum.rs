//! Loss of the lock group's quorum: scheduling continues, and an operator can force a new group.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, REPLICAS, WEB, until};
use rialto_protocol::api::{Envelope, Locks};

use crate::lab_manual::page::Page;
use crate::{TIMEOUT, exactly, require_lab};

const ETCD: &str = "127.0.0.1:2379";
/// Without a quorum, a request fails within this time.
const REFUSED: Duration = Duration::from_secs(6);
/// User keys that sort before and after Rialto's own prefix, `_rialto/`.
const KEYS: [&str; 2] = ["/service/kept", "kept"];

fn etcdctl(lab: &Lab, at: usize, arguments: &[&str]) -> std::process::Output {
    let mut command = lab.machine(at).inside("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", ETCD, "--command-timeout=20s"]).args(arguments);
    command.output().expect("etcdctl: scripts/setup installs it")
}

/// Waits until a machine reports a quorum with at least this many voters, or no quorum for `None`.
fn quorum(lab: &Lab, at: usize, voters: Option<usize>) {
    let is_so = || match lab.machine(at).api::<Envelope<Locks>>("/v1/locks") {
        Ok(reported)
            if reported.data.quorum == voters.is_some() && reported.data.voters.len() >= voters.unwrap_or(0) =>
        {
            Ok(())
        }
        other => Err(format!("{other:?}")),
    };
    until(&format!("voters of the locks: {voters:?}"), TIMEOUT, is_so).unwrap();
}

fn keys_are_kept(lab: &Lab, at: usize) {
    for key in KEYS {
        let served = || match etcdctl(lab, at, &["get", key, "--print-value-only"]) {
            output if output.stdout == b"yes\n" => Ok(()),
            output => Err(format!("{output:?}")),
        };
        until(&format!("the value of {key}"), TIMEOUT, served).unwrap();
    }
}

/// The arguments of the `rialto` command that the manual gives for a lost quorum.
fn documented_recovery() -> Vec<String> {
    const STEP: &str = "2. Force a new group";
    let mut page = Page::open("recovery/lost-quorum.md");
    page.skip_to(STEP);
    let script = page.take(STEP).remove(0).script;
    let arguments = script.strip_prefix("rialto ").filter(|arguments| arguments.lines().count() == 1);
    let arguments = arguments.unwrap_or_else(|| panic!("the block must be one rialto command: {script}"));
    arguments.split_whitespace().map(String::from).collect()
}

#[test]
fn timed_scheduling_continues_without_a_lock_quorum_and_a_new_group_can_be_forced() {
    let recovery = documented_recovery();
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(5).unwrap();
    lab.set_flags(&["--etcd", ETCD]);
    lab.found_with(3).unwrap();
    quorum(&lab, 0, Some(3));
    for key in KEYS {
        assert!(etcdctl(&lab, 0, &["put", key, "yes"]).status.success());
    }
    // Two more peers join. They do not become voters for a while.
    let token = lab.machine(0).invite(&["--uses", "2"]).unwrap();
    for at in 3..5 {
        lab.machine_mut(at).spawn(&["--join", &token]).unwrap();
    }
    for at in 3..5 {
        lab.machine_mut(at).ready().unwrap();
        lab.machine(at).sees(5, TIMEOUT).unwrap();
    }
    lab.import_web(3).unwrap();
    lab.deploy_web(4).unwrap();
    // Two voters fail together. Their tasks are replaced and resolve by name.
    lab.die(1).unwrap();
    let death = lab.die_and_watch(2, WEB, REPLICAS, &[0, 3, 4], Duration::from_secs(40)).unwrap();
    println!("without a quorum: {death:?}");
    lab.machine(0).ps_until("exactly three", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
    // Writes to the lock store fail.
    quorum(&lab, 0, None);
    let asked = Instant::now();
    let refused = etcdctl(&lab, 4, &["put", "kept", "no"]);
    assert!(!refused.status.success() && asked.elapsed() < REFUSED, "{:?}: {refused:?}", asked.elapsed());
    // New tasks are still placed, and their output can be read.
    let output = lab.machine(3).done(&["run", "host", "--", "echo", "no lock"]).unwrap();
    assert_eq!(output.stdout, "no lock\n");
    let rows: Vec<rialto_protocol::api::TaskRow> = lab.machine(0).json(&["ps", "-a"]).unwrap();
    let run = rows.iter().find(|row| row.app != "shop").expect("it is listed");
    assert_eq!(lab.machine(0).done(&["logs", &run.task]).unwrap().stdout, "no lock\n");
    quorum(&lab, 0, None);

    // Only an operator can know that the voters are lost for good, and must confirm the loss of leases.
    let warned = lab.machine(0).cli(&["locks", "force-new-group"]).unwrap();
    assert!(warned.code == 4 && warned.stderr.contains("--yes-i-lose-leases"), "{warned:?}");
    lab.machine(0).done(&recovery.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
    quorum(&lab, 0, Some(1));
    keys_are_kept(&lab, 0);
    // The new group adds new voters and tolerates a failure again.
    quorum(&lab, 0, Some(3));
    keys_are_kept(&lab, 4);
    lab.die(3).unwrap();
    let put = || match etcdctl(&lab, 4, &["put", "kept", "again"]) {
        output if output.status.success() => Ok(()),
        output => Err(format!("{output:?}")),
    };
    until("the new group serving", TIMEOUT, put).unwrap();
}

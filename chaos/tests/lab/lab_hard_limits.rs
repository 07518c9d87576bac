//! A hard limit on real peers: through a loss of quorum, a partition and the death of a machine.

use std::path::{Path, PathBuf};

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::{Locks, NamespaceRights};

use crate::{TIMEOUT, app_file, three, wait_for_output};

/// The hard limit, in tasks. A chunk is a sixth of it.
const LIMIT: usize = 12;
const APP: &str = "services:
  main:
    image: host
    command: [sleep, 'SECONDS']
    stop_grace_period: 100ms
    deploy: {replicas: 1, resources: {reservations: {cpus: '0.05', memory: 8M}}}
";

/// The argument of `sleep` that marks this test's tasks.
fn seconds() -> String {
    format!("3600.{}", std::process::id())
}

/// Counts the task processes of each machine.
fn processes(lab: &Lab) -> Vec<usize> {
    let read = |process: &Path, file| std::fs::read_to_string(process.join(file)).unwrap_or_default();
    let is_task = |process: &PathBuf| read(process, "cmdline") == format!("sleep\0{}\0", seconds());
    let found: Vec<PathBuf> =
        std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).filter(is_task).collect();
    // The second read drops a task that ended during the scan, whose successor may have been found too.
    let environments: Vec<String> = found.iter().map(|process| read(process, "environ")).collect();
    let count = |name| environments.iter().filter(|all| all.contains(&format!("RIALTO_MACHINE={name}\0"))).count();
    lab.machines().iter().map(|machine| count(machine.name())).collect()
}

/// Waits until the machines run these numbers of tasks. It checks the limit against their processes meanwhile.
fn wait_for_tasks(lab: &Lab, what: &str, is_expected: impl Fn(&[usize]) -> bool) {
    let probe = || {
        let tasks = processes(lab);
        assert!(tasks.iter().sum::<usize>() <= LIMIT, "{what}: {tasks:?}");
        if is_expected(&tasks) { Ok(()) } else { Err(format!("{tasks:?}")) }
    };
    until(what, 2 * TIMEOUT, probe).unwrap();
}

/// Waits until a command's output on the first machine contains `expected`.
fn wait_for_text(lab: &Lab, arguments: &[&str], expected: &str) {
    wait_for_output(expected, lab.machine(0), arguments, |output| {
        output.stdout.contains(expected) || output.stderr.contains(expected)
    });
}

#[test]
fn a_hard_limit_holds_without_a_quorum_and_after_a_death() {
    let Some(mut lab) = three() else { return };
    let votes = || match lab.machine(0).json::<Locks>(&["locks", "status"]) {
        Ok(status) if status.voters.len() == 3 && status.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", TIMEOUT, votes).unwrap();
    let create = ["namespace", "create", "team", "--limit", "cpus=0.6", "--hard", "--allow", "image=host"];
    lab.machine(0).done(&create).unwrap();
    for machine in lab.machines() {
        let inspect = || machine.done(&["namespace", "inspect", "team"]).map_err(|error| error.to_string());
        until("the namespace", TIMEOUT, inspect).unwrap();
    }
    let file = app_file(&lab, "web", &APP.replace("SECONDS", &seconds()));
    lab.machine(0).done(&["--namespace", "team", "deploy", "-f", file.to_str().unwrap(), "--app", "web"]).unwrap();
    let chunk = || {
        let rights: NamespaceRights =
            lab.machine(0).json(&["namespace", "rights", "team"]).map_err(|error| error.to_string())?;
        let with_chunk = rights.machines.iter().filter(|row| row.held.get("cpu_millis") >= 100);
        if with_chunk.count() == 3 { Ok(()) } else { Err(format!("{rights:?}")) }
    };
    until("every bidder has rights to two tasks", TIMEOUT, chunk).unwrap();
    let refused = lab.machine(0).cli(&["machine", "declare-off", "m3"]).unwrap();
    assert!(refused.stderr.contains("m3 is not down"), "{refused:?}");

    // Alone, the first machine spends its rights and no more.
    lab.isolate(0).unwrap();
    lab.die(2).unwrap();
    lab.machine(0).sees(1, TIMEOUT).unwrap();
    lab.machine(0).done(&["--namespace", "team", "scale", "web=20"]).unwrap();
    wait_for_tasks(&lab, "the spare rights are spent", |tasks| tasks[0] >= 2);
    wait_for_text(&lab, &["--namespace", "team", "explain", "web"], "more rights need a quorum of the lock group");
    let refused = lab.machine(0).cli(&["namespace", "set", "team", "--limit", "cpus=0.3"]).unwrap();
    assert!(refused.code != 0 && refused.stderr.contains("setting a hard limit needs a quorum"), "{refused:?}");

    // The dead machine keeps its rights until an operator frees them.
    lab.heal().unwrap();
    wait_for_text(&lab, &["--namespace", "team", "explain", "web"], "machines hold rights to 0.6 cores");
    assert!(processes(&lab).iter().sum::<usize>() <= LIMIT - 2);
    wait_for_text(&lab, &["machine", "declare-off", "m3"], "freed the rights of m3 in team");
    wait_for_tasks(&lab, "the whole limit is used", |tasks| tasks[0] + tasks[1] == LIMIT);
}

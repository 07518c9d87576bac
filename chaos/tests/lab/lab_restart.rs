//! Peers are killed and restarted without disturbing their tasks.

use std::time::Duration;

use rialto_chaos::netns::{Lab, REPLICAS, WEB, until};
use rialto_protocol::api::TaskRow;

use crate::{TIMEOUT, app_file, exactly, live, three, three_with_web};

/// The running claims and their start times, which a peer restart must not change.
fn running(lab: &Lab, at: usize) -> Vec<(String, Option<String>, u32, Option<String>)> {
    let (rows, _) = lab.machine(at).ps_until("three replicas", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
    let facts = |row: &&TaskRow| (row.task.clone(), row.claim.clone(), row.attempt, row.started_at.clone());
    let mut facts: Vec<_> = live(&rows, "shop").iter().map(facts).collect();
    facts.sort();
    facts
}

/// Waits until exactly three server processes run. It polls, because the task's script forks before it starts the
/// server.
fn three_servers(lab: &Lab) {
    let count = || match lab.machines().iter().map(|machine| machine.processes_named("httpd").len()).sum() {
        3_usize => Ok(()),
        other => Err(format!("{other} run")),
    };
    until("three servers", TIMEOUT, count).unwrap();
}

#[test]
fn a_killed_peer_adopts_its_tasks_on_restart() {
    let Some(mut lab) = three_with_web() else { return };
    let before = running(&lab, 0);
    three_servers(&lab);
    lab.machine_mut(1).kill_peer();
    three_servers(&lab);
    lab.machine_mut(1).start(&[]).unwrap();
    for (at, machine) in lab.machines().iter().enumerate() {
        machine.sees(3, TIMEOUT).unwrap();
        assert_eq!(running(&lab, at), before);
    }
    three_servers(&lab);

    // The peer supervises the adopted task: it detects the exit and restarts the task.
    let server = lab.machine(1).processes_named("httpd")[0];
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(server), nix::sys::signal::Signal::SIGKILL).unwrap();
    let again = |rows: &[TaskRow]| exactly(rows, "shop", 3) && live(rows, "shop").iter().any(|row| row.attempt > 1);
    lab.machine(2).ps_until("another attempt", TIMEOUT, again).unwrap();
    three_servers(&lab);
}

#[test]
fn killing_all_peers_at_once_loses_and_duplicates_no_task() {
    let Some(mut lab) = three_with_web() else { return };
    let before = running(&lab, 0);
    for index in 0..3 {
        lab.machine_mut(index).kill_peer();
    }
    for index in 0..3 {
        lab.machine_mut(index).spawn(&[]).unwrap();
    }
    for index in 0..3 {
        lab.machine_mut(index).ready().unwrap();
    }
    for (at, machine) in lab.machines().iter().enumerate() {
        machine.sees(3, TIMEOUT).unwrap();
        assert_eq!(running(&lab, at), before);
        machine.serves(WEB, REPLICAS, TIMEOUT).unwrap();
    }
    three_servers(&lab);
}

#[test]
fn a_peer_stopped_with_sigterm_leaves_its_tasks_running() {
    let Some(mut lab) = three_with_web() else { return };
    let before = running(&lab, 0);
    assert_eq!(lab.machine_mut(2).stop(Duration::from_secs(10)).unwrap(), 0);
    three_servers(&lab);
    lab.machine_mut(2).start(&[]).unwrap();
    lab.machine(0).sees(3, TIMEOUT).unwrap();
    assert_eq!(running(&lab, 0), before, "an announced restart loses nothing");
}

#[test]
fn a_paused_machine_resumes() {
    let Some(lab) = three_with_web() else { return };
    lab.machine(2).pause();
    lab.machine(0).sees(2, TIMEOUT).unwrap();
    lab.machine(2).resume();
    for machine in lab.machines() {
        machine.sees(3, TIMEOUT).unwrap();
        machine.ps_until("exactly three", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
    }
    three_servers(&lab);
}

#[test]
fn tasks_wait_for_machines_that_were_shut_down() {
    let Some(mut lab) = three() else { return };
    // One task per machine, so that no task moves while the machines shut down in sequence.
    let deploy = "{replicas: 3, placement: {max_replicas_per_node: 1}}";
    let text =
        format!("services:\n  nap: {{image: host, command: sleep 3600, stop_grace_period: 1s, deploy: {deploy}}}\n");
    let file = app_file(&lab, "shop", &text);
    lab.machine(0).set_up(&["deploy", "--app", "shop", "-f", &file.to_string_lossy()]).unwrap();
    running(&lab, 2);
    for at in 0..3 {
        lab.machine(at).start_in_vain(&["--stop-tasks"], TIMEOUT).unwrap();
        assert_eq!(lab.machine_mut(at).stop(TIMEOUT).unwrap(), 0);
    }
    lab.machine_mut(2).start(&[]).unwrap();
    let one_runs = |rows: &[TaskRow]| rows.iter().any(|row| row.state == "running" && row.attempt > 1);
    lab.machine(2).ps_until("its own task", TIMEOUT, one_runs).unwrap();
    let status = lab.machine(2).status().unwrap();
    assert_eq!(status.holding_back, 2);
    assert!(status.warnings.iter().any(|printed| printed.contains("shut down with this one")), "{:?}", status.warnings);
    for at in 0..2 {
        lab.machine_mut(at).start(&[]).unwrap();
    }
    assert!(running(&lab, 2).iter().all(|(_, _, attempt, _)| *attempt > 1));
}

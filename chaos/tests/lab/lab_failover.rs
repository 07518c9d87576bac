//! Machine failures: tasks are replaced on other machines within the target times.

use std::time::Duration;

use rialto_chaos::netns::{REPLICAS, WEB};

use crate::{TIMEOUT, exactly, live, steward, three_with_web};

/// The target time from a machine failure until the replacement responds. A steward's failure adds a takeover.
const REPLACED: Duration = Duration::from_secs(10);
const REPLACED_STEWARD: Duration = Duration::from_secs(14);
/// The target time from a machine failure until DNS drops its tasks.
const GONE_FROM_DNS: Duration = Duration::from_secs(5);
/// The time for which a minority of the cluster holds replacements.
const HOLD: Duration = Duration::from_secs(60);

fn dies_and_is_replaced(of_steward: bool) {
    let Some(mut lab) = three_with_web() else { return };
    let steward = lab.index_of(&steward(&lab, 0, "shop")).unwrap();
    let victim = if of_steward { steward } else { (0..3).find(|machine| *machine != steward).unwrap() };
    let survivors: Vec<usize> = (0..3).filter(|machine| *machine != victim).collect();
    let death = lab.die_and_watch(victim, WEB, REPLICAS, &survivors, Duration::from_secs(40)).unwrap();
    println!("steward: {of_steward}; {death:?}");
    let limit = if of_steward { REPLACED_STEWARD } else { REPLACED };
    assert!(death.answering <= limit, "{death:?}");
    assert!(death.gone_from_dns <= GONE_FROM_DNS, "{death:?}");

    // The failed machine's log is unavailable, and `logs` reports that instead of printing nothing.
    let name = lab.machine(victim).name().to_owned();
    let rows: Vec<rialto_protocol::api::TaskRow> = lab.machine(survivors[0]).json(&["ps", "-a"]).unwrap();
    if let Some(claim) = rows.iter().find(|row| row.machine.as_ref() == Some(&name)).and_then(|row| row.claim.clone()) {
        let output = lab.machine(survivors[0]).cli(&["logs", &claim]).unwrap();
        assert_ne!(output.code, 0, "{output:?}");
        assert!(output.stderr.contains(&name), "{output:?}");
    }

    // The machine returns with a new boot id. Its old tasks are gone, and no task runs twice.
    lab.revive(victim).unwrap();
    for machine in lab.machines() {
        machine.sees(3, TIMEOUT).unwrap();
        machine.ps_until("exactly three", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
        machine.serves(WEB, REPLICAS, TIMEOUT).unwrap();
    }
}

#[test]
fn timed_a_failed_machines_task_is_replaced() {
    dies_and_is_replaced(false);
}

#[test]
fn timed_a_failed_stewards_task_is_replaced() {
    dies_and_is_replaced(true);
}

#[test]
#[ignore = "waits for the default hold of a minute"]
fn the_last_of_three_machines_keeps_working() {
    let Some(mut lab) = three_with_web() else { return };
    lab.die(1).unwrap();
    lab.die(2).unwrap();
    let last = lab.machine(0);
    last.sees(1, TIMEOUT).unwrap();
    // New tasks start at once. Replacements wait until the hold ends.
    let output = last.done(&["run", "host", "--", "echo", "alone"]).unwrap();
    assert_eq!(output.stdout, "alone\n");
    let rows = last.tasks().unwrap();
    assert_eq!(live(&rows, "shop").iter().filter(|row| row.state == "running").count(), 1, "{rows:?}");
    assert!(last.status().unwrap().holding_back > 0);
    last.ps_until("the lost tasks after the hold", HOLD + TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
    last.serves(WEB, REPLICAS, TIMEOUT).unwrap();
}

#[test]
fn an_operator_ends_the_hold_and_removes_failed_machines() {
    let Some(mut lab) = three_with_web() else { return };
    lab.die(1).unwrap();
    lab.die(2).unwrap();
    let last = lab.machine(0);
    last.sees(1, TIMEOUT).unwrap();
    let remarks = last.done(&["ps"]).unwrap().stderr;
    assert!(
        remarks.contains("holding back 2 replacements") && remarks.contains("rialto machine unfreeze"),
        "{remarks}"
    );
    last.done(&["machine", "unfreeze"]).unwrap();
    last.ps_until("the lost tasks without the hold", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();

    // A removed machine no longer counts as a member.
    let myself = last.cli(&["machine", "rm", last.name()]).unwrap();
    assert_eq!(myself.code, 4, "{myself:?}");
    for gone in [1, 2] {
        last.done(&["machine", "rm", lab.machine(gone).name()]).unwrap();
    }
    assert_eq!(last.status().unwrap().machines_known, 1);
    // A removed machine that boots again is not admitted.
    lab.revive(1).unwrap();
    let last = lab.machine(0);
    last.done(&["run", "host", "--", "true"]).unwrap();
    let status = last.status().unwrap();
    assert_eq!((status.machines_alive, status.machines_known), (1, 1), "{status:?}");
}

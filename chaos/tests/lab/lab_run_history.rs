//! The history of runs and hours on real peers: removed runs, tenants, restarts, and a lost machine.

use rialto_chaos::netns::{Lab, Machine};
use rialto_operations::history::{HoursReport, RunHistoryRow};

use crate::{TIMEOUT, require_lab, wait_for_output};

fn cpu_hours(machine: &Machine) -> f64 {
    let report: HoursReport = machine.json(&["usage", "--since", "1h"]).unwrap();
    report.rows.iter().map(|row| row.hours.cpu_hours).sum()
}

#[test]
fn runs_and_hours_outlast_their_app_and_their_daemons() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.found().unwrap();
    let first = lab.machine(0);
    first.done(&["run", "--rm", "--name", "good", "--cpus", "0.5", "host", "sleep", "1"]).unwrap();
    assert_eq!(first.cli(&["run", "--name", "bad", "host", "false"]).unwrap().code, 1);

    let list = ["job", "ls", "--since", "1h"];
    wait_for_output("both runs", first, &list, |shown| {
        shown.stdout.contains("succeeded") && shown.stdout.contains("failed")
    });
    let runs: Vec<RunHistoryRow> = first.json(&list).unwrap();
    assert_eq!(runs.iter().map(|row| row.run.as_str()).collect::<Vec<_>>(), ["good", "bad"]);
    assert!(runs.iter().all(|row| row.user.is_some() && row.waited_ms.is_some()), "{runs:?}");
    assert!(first.done(&["job", "ls"]).unwrap().stderr.contains("--since"));
    let hours = cpu_hours(first);
    assert!(hours > 0.0);

    first.done(&["namespace", "create", "team"]).unwrap();
    assert_eq!(first.done(&["--namespace", "team", "job", "ls", "--since", "1h"]).unwrap().stdout, "");
    assert_eq!(first.done(&["--namespace", "team", "usage", "--since", "1h"]).unwrap().stdout, "");

    // After a restart, nothing is missing and nothing counts twice.
    for at in 0..2 {
        lab.machine_mut(at).stop(TIMEOUT).unwrap();
        lab.machine_mut(at).start(&[]).unwrap();
    }
    let is_whole = |stdout: &str| stdout.lines().count() == 3;
    wait_for_output("all machines", lab.machine(0), &list, |shown| is_whole(&shown.stdout) && shown.stderr.is_empty());
    assert!((cpu_hours(lab.machine(0)) - hours).abs() < hours / 100.0);

    lab.machine_mut(1).kill_peer();
    let without_second = lab.machine(0).cli(&["usage", "--since", "1h", "--by", "user"]).unwrap();
    assert_eq!(without_second.code, 1, "{without_second:?}");
    assert!(without_second.stderr.contains("m2 may be missing"), "{without_second:?}");
}

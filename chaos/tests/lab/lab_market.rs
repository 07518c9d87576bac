//! Priorities, gangs and preemption on real peers whose machines each fit one task.

use std::time::Duration;

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::{AppEvent, TaskRow};

use crate::{TIMEOUT, app_file, exactly, live, require_lab};

/// Deploys tasks that each fill a machine. The last argument is the content of `x-rialto`.
fn deploy(lab: &Lab, app: &str, replicas: usize, options: &str) {
    let text = format!(
        "services:
  work:
    image: host
    command: [sleep, '1000']
    stop_grace_period: 1s
    deploy: {{replicas: {replicas}, resources: {{reservations: {{cpus: '0.6'}}}}}}
    x-rialto: {{{options}}}
"
    );
    let file = app_file(lab, app, &text);
    lab.machine(0).done(&["deploy", "--detach", "--app", app, "-f", &file.to_string_lossy()]).unwrap();
}

fn scale(lab: &Lab, service: &str, replicas: usize) {
    lab.machine(1).done(&["scale", &format!("{service}={replicas}")]).unwrap();
}

/// Waits for an event of this kind and returns the time of the latest one.
fn when(lab: &Lab, app: &str, what: &str) -> String {
    let mut at = String::new();
    let probe = || {
        let events: Vec<AppEvent> = lab.machine(2).json(&["events", app]).map_err(|error| error.to_string())?;
        match events.iter().rfind(|event| event.what == what) {
            Some(event) => {
                at = event.at.clone();
                Ok(())
            }
            None => Err(format!("{events:?}")),
        }
    };
    until(&format!("an event: {what}"), TIMEOUT, probe).unwrap();
    at
}

/// The number of an app's tasks that are pending with a reason.
fn waiting(rows: &[TaskRow], app: &str) -> usize {
    live(rows, app).iter().filter(|row| row.state == "pending" && row.reason.is_some()).count()
}

#[test]
fn a_gang_starts_together_and_a_preempted_task_returns() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--cpus", "1"]);
    lab.found_with(3).unwrap();
    deploy(&lab, "usual", 2, "priority: 0");
    lab.machine(0).ps_until("two", TIMEOUT, |rows| exactly(rows, "usual", 2)).unwrap();

    // Only one of the two tasks fits, so neither starts.
    deploy(&lab, "crew", 2, "gang: true");
    lab.machine(1).ps_until("a gang that waits", TIMEOUT, |rows| waiting(rows, "crew") == 2).unwrap();
    // A smaller app uses the free capacity meanwhile.
    deploy(&lab, "small", 1, "priority: 0");
    lab.machine(1).ps_until("one", TIMEOUT, |rows| exactly(rows, "small", 1)).unwrap();
    lab.machine(0).done(&["rm", "--yes", "small"]).unwrap();
    scale(&lab, "usual.work", 1);
    let (rows, _) = lab.machine(2).ps_until("the gang", TIMEOUT, |rows| exactly(rows, "crew", 2)).unwrap();
    let freed = when(&lab, "usual", "scaled");
    for row in live(&rows, "crew") {
        assert!(row.accepted_at.as_ref().unwrap() > &freed, "{row:?} was accepted before {freed}");
    }

    // The cluster is full. A task with a much higher priority preempts a task with a lower one.
    lab.machine(0).done(&["rm", "--yes", "crew"]).unwrap();
    scale(&lab, "usual.work", 3);
    lab.machine(0).ps_until("three", TIMEOUT, |rows| exactly(rows, "usual", 3)).unwrap();
    deploy(&lab, "nearly", 1, "priority: 9");
    lab.machine(1).ps_until("one that waits", TIMEOUT, |rows| waiting(rows, "nearly") == 1).unwrap();
    deploy(&lab, "urgent", 1, "priority: 50");
    let preempted = |rows: &[TaskRow]| exactly(rows, "urgent", 1) && waiting(rows, "usual") == 1;
    let (rows, _) = lab.machine(1).ps_until("one that had to leave", TIMEOUT, preempted).unwrap();
    assert_eq!(live(&rows, "usual").iter().filter(|row| row.state == "running").count(), 2, "{rows:?}");
    assert_eq!(waiting(&rows, "nearly"), 1, "nine more are not enough to end what runs: {rows:?}");

    // The commands tell a spare task from the others.
    let spare = "run -d --name idle --tier spare --retries 1 --cpus 0.2 host sleep 1000";
    lab.machine(0).done(&spare.split(' ').collect::<Vec<_>>()).unwrap();
    let is_placed = |rows: &[TaskRow]| live(rows, "idle").iter().any(|row| row.machine.is_some());
    lab.machine(0).ps_until("a spare task", TIMEOUT, is_placed).unwrap();
    for (command, text) in [("ps", " spare "), ("top", " spare "), ("usage", " SPARE ")] {
        let printed = lab.machine(0).done(&[command]).unwrap().stdout;
        assert!(printed.contains(text), "{printed}");
    }
    when(&lab, "usual", "preempted");

    // Freed capacity goes to the higher priority first, and then to the preempted task.
    lab.machine(2).done(&["rm", "--yes", "urgent"]).unwrap();
    let next = |rows: &[TaskRow]| exactly(rows, "nearly", 1) && waiting(rows, "usual") == 1;
    lab.machine(0).ps_until("the next in order", Duration::from_secs(60), next).unwrap();
    lab.machine(2).done(&["rm", "--yes", "nearly"]).unwrap();
    lab.machine(0).ps_until("all three again", Duration::from_secs(60), |rows| exactly(rows, "usual", 3)).unwrap();
}

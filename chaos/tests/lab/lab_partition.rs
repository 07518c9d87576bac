//! Network partitions and packet loss between running machines.

use std::time::Duration;

use rialto_chaos::netns::{Lab, REPLICAS, WEB, example, until};
use rialto_protocol::api::{AppEvent, History, TaskRow};

use crate::{TIMEOUT, app_file, exactly, live, three, three_with_web};

/// Waits until every peer sees three machines and three tasks, and exactly three server processes run.
fn settles(lab: &Lab) {
    for machine in lab.machines() {
        machine.sees(3, TIMEOUT).unwrap();
        machine.ps_until("exactly three", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
        machine.serves(WEB, REPLICAS, TIMEOUT).unwrap();
    }
    let servers = || match lab.machines().iter().map(|machine| machine.processes_named("httpd").len()).sum() {
        3_usize => Ok(()),
        other => Err(format!("{other} servers run")),
    };
    until("three servers", TIMEOUT, servers).unwrap();
}

#[test]
fn both_sides_of_a_partition_work_and_converge_afterwards() {
    let Some(mut lab) = three_with_web() else { return };
    lab.isolate(2).unwrap();
    lab.machine(0).sees(2, TIMEOUT).unwrap();
    lab.machine(2).sees(1, TIMEOUT).unwrap();
    // The majority replaces the task that it cannot see. The minority keeps its task.
    lab.machine(1).ps_until("a replacement", TIMEOUT, |rows| exactly(rows, "shop", 3)).unwrap();
    assert_eq!(lab.machine(2).processes_named("httpd").len(), 1);
    // Both sides accept new work.
    for at in [0, 2] {
        let output = lab.machine(at).done(&["run", "host", "--", "echo", "here"]).unwrap();
        assert_eq!(output.stdout, "here\n");
    }
    lab.machine(2).done(&["deploy", "--detach", "-f", &hello(&lab)]).unwrap();
    // Both sides edit the same field. Commands report the conflict until the next deploy.
    lab.machine(0).done(&["scale", "shop.web=4"]).unwrap();
    lab.machine(2).done(&["scale", "shop.web=5"]).unwrap();
    lab.heal().unwrap();
    let remark = "shop: 1 field was changed concurrently";
    let reported = |at: usize| lab.machine(at).done(&["ps", "shop"]).unwrap().stderr.contains(remark);
    until("the conflict", TIMEOUT, || reported(1).then_some(()).ok_or_else(|| "not told".into())).unwrap();
    let web = example("web/compose.yaml").to_string_lossy().into_owned();
    assert!(lab.machine(1).done(&["plan", "-f", &web]).unwrap().stdout.contains(remark));
    assert!(lab.machine(1).done(&["deploy", "-f", &web]).unwrap().stderr.contains(remark));
    assert!(!reported(1));
    settles(&lab);
    let hello_ran = |rows: &[rialto_protocol::api::TaskRow]| {
        rows.iter().filter(|row| row.app == "hello" && row.exit_code == Some(0)).count() >= 3
    };
    lab.machine(0).ps_until("what the small side wanted", TIMEOUT, hello_ran).unwrap();
}

#[test]
fn a_one_way_cut_leaves_no_duplicate_task() {
    let Some(mut lab) = three_with_web() else { return };
    lab.cut_one_way(1, 2).unwrap();
    // Both machines still reach the third, so neither stays marked down.
    let output = lab.machine(1).cli(&["run", "host", "--", "echo", "one way"]).unwrap();
    // The task may run on a machine whose output is unreachable. The CLI must then report an error.
    let unread = output.code == 125 && output.stderr.contains("its output cannot be read");
    assert!(output.code == 0 && output.stdout == "one way\n" || unread, "{output:?}");
    lab.heal().unwrap();
    settles(&lab);
}

#[test]
fn twenty_percent_packet_loss_loses_no_work() {
    let Some(mut lab) = three_with_web() else { return };
    lab.lose_everywhere(20).unwrap();
    for (at, machine) in lab.machines().iter().enumerate() {
        let word = format!("word {at}");
        let output = machine.done(&["run", "host", "--", "echo", &word]).unwrap();
        assert_eq!(output.stdout, format!("{word}\n"));
    }
    lab.heal().unwrap();
    settles(&lab);
}

#[test]
fn an_app_deployed_in_a_partition_spreads_after_healing() {
    let Some(mut lab) = three() else { return };
    lab.isolate(0).unwrap();
    lab.machine(0).sees(1, TIMEOUT).unwrap();
    lab.machine(0).done(&["deploy", "--detach", "-f", &hello(&lab)]).unwrap();
    let rows = lab.machine(1).ps().unwrap();
    assert!(live(&rows, "hello").is_empty(), "{rows:?}");
    lab.heal().unwrap();
    let ran = |rows: &[rialto_protocol::api::TaskRow]| rows.iter().any(|row| row.app == "hello");
    lab.machine(1).ps_until("the app", TIMEOUT, ran).unwrap();
}

/// Deploys two tasks that print a colour, a shape and a size.
fn paint(lab: &Lab, at: usize, [colour, shape, size]: [&str; 3]) {
    let text = format!(
        "services:
  sign:
    image: host
    command: [sh, -c, 'echo $$COLOUR $$SHAPE $$SIZE; exec sleep 1000']
    environment: {{COLOUR: {colour}, SHAPE: {shape}, SIZE: {size}}}
    stop_grace_period: 1s
    deploy: {{replicas: 2}}
"
    );
    let file = app_file(lab, &format!("sign{at}"), &text);
    lab.machine(at).done(&["deploy", "--detach", "--app", "sign", "-f", &file.to_string_lossy()]).unwrap();
}

#[test]
fn concurrent_changes_merge_and_the_conflict_is_shown() {
    let Some(mut lab) = three() else { return };
    let runs = |rows: &[TaskRow]| exactly(rows, "sign", 2) && live(rows, "sign").iter().all(|row| !row.outdated);
    paint(&lab, 0, ["red", "round", "small"]);
    lab.machine(2).ps_until("two", TIMEOUT, runs).unwrap();
    lab.isolate(2).unwrap();
    lab.machine(0).sees(2, TIMEOUT).unwrap();
    lab.machine(2).sees(1, TIMEOUT).unwrap();
    paint(&lab, 2, ["red", "square", "huge"]);
    paint(&lab, 0, ["blue", "round", "large"]);
    let events: Vec<AppEvent> = lab.machine(0).json(&["events", "sign"]).unwrap();
    let next = events.last().and_then(|event| event.next.clone()).unwrap();
    lab.heal().unwrap();

    // Every peer knows both changes and the field that both sides set.
    let history = |at: usize| -> History { lab.machine(at).json(&["history", "sign"]).unwrap() };
    for at in 0..3 {
        let knows_both = || {
            let history = history(at);
            let by = |machine: &str| history.revisions.iter().filter(|row| row.machine == machine).count();
            if (by("m1"), by("m3"), history.conflicts.len()) == (2, 1, 1) {
                Ok(())
            } else {
                Err(format!("{history:?}"))
            }
        };
        until("both changes", TIMEOUT, knows_both).unwrap();
    }
    let printed = lab.machine(1).done(&["history", "sign"]).unwrap().stderr;
    let size = if printed.contains("SIZE is \"huge\"") { "huge" } else { "large" };
    let other = if size == "huge" { "large" } else { "huge" };
    let conflict = format!("services.sign.environment.SIZE is \"{size}\", and a concurrent change set \"{other}\"");
    assert!(printed.contains(&conflict), "{printed}");
    // The running tasks reflect the merged document.
    let wears = |wanted: &str| {
        let (rows, _) = lab.machine(1).ps_until("the merged app", Duration::from_secs(90), runs).unwrap();
        for row in live(&rows, "sign") {
            let says = || {
                let logs = lab.machine(1).done(&["logs", row.claim.as_ref().unwrap()]);
                let printed = logs.map_err(|error| error.to_string())?.stdout;
                if printed.trim() == wanted { Ok(()) } else { Err(format!("{row:?} says {printed}")) }
            };
            until(wanted, TIMEOUT, says).unwrap();
        }
    };
    wears(&format!("blue square {size}"));
    // A client that resumes from its cursor also gets the other side's earlier events.
    let later: Vec<AppEvent> = lab.machine(0).json(&["events", "sign", "--after", &next]).unwrap();
    assert!(later.iter().any(|event| event.machine == "m3" && event.what == "deployed"), "{later:#?}");
    assert!(!later.iter().any(|event| events.iter().any(|before| before.id == event.id)), "{later:#?}");
    // A new deploy resolves the conflict.
    paint(&lab, 1, ["blue", "square", "tiny"]);
    wears("blue square tiny");
    assert_eq!(history(2).conflicts, [""; 0]);
}

fn hello(lab: &Lab) -> String {
    let text = "name: hello\nservices:\n  greet:\n    image: host\n    command: [\"true\"]\n    restart: \"no\"\n    deploy:\n      replicas: 3\n";
    crate::app_file(lab, "hello", text).to_string_lossy().into_owned()
}

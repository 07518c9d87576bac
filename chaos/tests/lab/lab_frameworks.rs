//! Frameworks on three real peers: groups, named tasks, networks, takeover, and the loss of peers and machines.

use std::collections::BTreeSet;

use rialto_chaos::netns::{Lab, Machine, Output, until};
use rialto_protocol::api::{Cause, ErrorCode, FrameworkEvent, TaskRow};
use serde_json::{Value, json};

use crate::framework_driver::Driver;
use crate::{TIMEOUT, app_file, live, require_lab, three, wait_for_output};

/// Responds to HTTP on port 8000.
const SERVE: &str = "cd /usr; exec python3 -m http.server 8000";

fn template(script: &str) -> Value {
    json!({ "image": "host", "command": ["sh", "-c", script], "stop_grace_ms": 0 })
}

/// A template for one machine. `prefer` would not do, because an auction does not wait for a slow machine.
fn template_on(machine: &str, script: &str) -> Value {
    let mut template = template(script);
    template["constraints"] = json!([{ "equal": true, "values": [machine] }]);
    template
}

fn inside(machine: &Machine, task: &str, script: &str) -> Output {
    machine.cli(&["exec", task, "--", "sh", "-c", script]).unwrap()
}

fn fetch(address: &str) -> String {
    format!("curl -sf --noproxy '*' -m 2 -o /dev/null http://{address}:8000/")
}

fn assert_reaches(machine: &Machine, task: &str, address: &str) {
    let arguments = ["exec", task, "--", "sh", "-c", &fetch(address)];
    wait_for_output(&format!("{task} to reach {address}"), machine, &arguments, |output| output.code == 0);
}

/// Waits until no task sleeps. Each machine has one such process of the lab itself.
fn assert_nothing_runs(lab: &Lab) {
    let probe = || match lab.machines().iter().find(|machine| machine.processes_named("sleep").len() > 1) {
        Some(machine) => Err(format!("{} still runs a task", machine.name())),
        None => Ok(()),
    };
    until("the end of all tasks", 2 * TIMEOUT, probe).unwrap();
}

#[test]
fn a_framework_runs_tasks_and_a_successor_adopts_them() {
    let Some(lab) = three() else { return };
    let (first, second, third) = (lab.machine(0), lab.machine(1), lab.machine(2));
    let mut driver = Driver::open("calc", 600, &[first]);
    let script = "echo $RIALTO_FRAMEWORK $RIALTO_TASK_ID $RIALTO_GANG_RANK/$RIALTO_GANG_SIZE $RIALTO_GANG_ADDRESSES
        exec sleep 600";
    let workers = driver.set_group("ring", json!({ "template": template(script), "want": 3, "gang": true }));
    driver.set_group("plain", json!({ "template": template_on("m3", "exit 1"), "want": 0 }));
    let mut glutton = template("exec tail /dev/zero");
    glutton["limits"] = json!({ "memory_bytes": 16 << 20 });
    driver.submit(json!([
        { "id": "Seven", "group": "plain", "command": ["sh", "-c", "echo $WORD; exit 7"], "environment": { "WORD": "hi" },
          "labels": { "stage": "1" } },
        { "id": "absent", "template": { "image": "host", "command": ["true"], "container": { "user": "absent" } } },
        { "id": "glutton", "template": glutton },
        { "id": "victim", "template": template("exec sleep 600") },
    ]));

    let ring: Vec<FrameworkEvent> = workers.iter().map(|id| driver.running(id)).collect();
    let addresses: Vec<String> = ring.iter().map(|worker| worker.address.clone().unwrap()).collect();
    for (rank, worker) in ring.iter().enumerate() {
        let expected = format!("calc {} {rank}/3 {}\n", worker.id, addresses.join(","));
        wait_for_output("a worker's log", second, &["logs", &worker.task], |output| output.stdout == expected);
    }
    let seven = driver.end("Seven");
    assert_eq!((seven.exit_code, seven.cause, seven.machine.as_deref()), (Some(7), Some(Cause::Exited), Some("m3")));
    assert_eq!(seven.labels["stage"], "1");
    wait_for_output("a finished task's log", second, &["logs", "calc.Seven"], |output| output.stdout == "hi\n");
    assert_eq!(driver.end("absent").cause, Some(Cause::Failed));
    assert_eq!(driver.end("glutton").cause, Some(Cause::OutOfMemory));

    driver.running("victim");
    assert_eq!(inside(first, "calc.victim", "echo $RIALTO_TASK_ID | tee /tmp/id").stdout, "victim\n");
    let copy = lab.folder().join("id");
    first.done(&["cp", "calc.victim:/tmp/id", copy.to_str().unwrap()]).unwrap();
    assert_eq!(std::fs::read_to_string(copy).unwrap(), "victim\n");
    let stats: Vec<Value> = first.json(&["stats", "--no-stream", "calc.victim"]).unwrap();
    assert_eq!(stats.iter().map(|row| &row["slot"]).collect::<Vec<_>>(), ["victim"]);
    driver.call(async |client| client.kill_task("calc", "victim", None, None).await).unwrap();
    assert_eq!(driver.end("victim").cause, Some(Cause::Killed));

    // A lower `want` ends no running worker, and `remove` does.
    assert_eq!(driver.set_group("ring", json!({ "want": 1 })), workers);
    assert_eq!(driver.set_group("ring", json!({ "want": 1, "remove": [workers[0]] })), workers[1..]);
    assert_eq!(driver.end(&workers[0]).cause, Some(Cause::Killed));
    let inspected = third.done(&["framework", "inspect", "calc"]).unwrap().stdout;
    assert!(inspected.contains("out of memory") && inspected.contains("ring"), "{inspected}");
    assert!(first.done(&["framework", "ls"]).unwrap().stdout.contains("2 running"));
    assert_eq!(third.cli(&["ps", "calc.nothing"]).unwrap().code, third.cli(&["ps", "nothing"]).unwrap().code);
    assert_eq!(third.json::<Value>(&["rebalance"]).unwrap()["moves"], json!([]));
    let busy = ring[1].machine.as_deref().unwrap();
    let forecast: Value = first.json(&["foresee", "--lose", busy]).unwrap();
    let moves = forecast["moves"].as_array().unwrap();
    assert!(moves.iter().any(|one| one["task"] == ring[1].task && one["to"].is_null()), "{forecast:#}");

    let successor = Driver::open("calc", 2, &[third]);
    let adopted = successor.list().tasks.into_iter().filter(|task| !task.finished).map(|task| task.id);
    assert_eq!(adopted.collect::<Vec<_>>(), workers[1..]);
    let late = driver.call(async |client| client.close_framework("calc", Some(driver.epoch)).await);
    assert_eq!(late.unwrap_err().code(), Some(ErrorCode::Conflict));

    // The successor makes no further call.
    assert_nothing_runs(&lab);
    wait_for_output("the expiry", second, &["framework", "ls"], |output| output.code == 0 && output.stdout.is_empty());
}

#[test]
fn tasks_share_a_network_with_each_other_and_with_their_driver() {
    let Some(lab) = three() else { return };
    let machine = lab.machine(0);
    for (app, name) in [("ops", "driver"), ("shop", "other")] {
        let service = format!("image: host, command: [sh, -c, '{SERVE}'], stop_grace_period: 0s");
        let file = app_file(&lab, app, &format!("services:\n  {name}: {{{service}, x-rialto: {{api: deployer}}}}\n"));
        machine.set_up(&["deploy", "--yes", "--app", app, "-f", file.to_str().unwrap()]).unwrap();
    }
    let runs = |rows: &[TaskRow]| rows.iter().filter(|row| row.state == "running").count() == 2;
    let (rows, _) = machine.ps_until("the driver", TIMEOUT, runs).unwrap();
    let address_of = |service: &str| rows.iter().find(|row| row.service == service).unwrap().address.clone().unwrap();

    let open =
        r#"curl -s --unix-socket "$RIALTO_SOCKET" -X PUT -d '{"failover_seconds": 600}' localhost/v1/frameworks/net"#;
    let opened: Value = inside(machine, "ops.driver.1", open).json().unwrap();
    let mut driver = Driver::with_epoch("net", opened["epoch"].as_u64().unwrap(), &[machine]);
    driver.submit(json!([
        { "id": "a", "template": template_on("m2", SERVE) },
        { "id": "b", "template": template_on("m3", "exec sleep 600") },
    ]));
    let server = driver.running("a").address.unwrap();
    driver.running("b");
    assert_reaches(machine, "net.b", &server);
    assert_reaches(machine, "ops.driver.1", &server);
    assert_reaches(machine, "net.b", &address_of("driver"));
    assert_reaches(machine, "net.b", "driver.ops");
    assert_reaches(machine, "net.b", "driver-1");
    let host_name = inside(machine, "net.a", "hostname").stdout;
    for task in ["net.b", "ops.driver.1"] {
        assert_reaches(machine, task, host_name.trim());
    }
    assert_reaches(machine, "shop.other.1", &address_of("other"));
    assert_ne!(inside(machine, "net.b", &fetch(&address_of("other"))).code, 0);

    // A driver may also be a process on a machine.
    assert!(machine.inside("sh").args(["-c", &fetch(&server)]).status().unwrap().success());
    let mut listener = machine.inside("sh").args(["-c", &format!("{SERVE} 2>/dev/null >&2")]).spawn().unwrap();
    assert_reaches(machine, "net.b", &machine.address().to_string());
    listener.kill().unwrap();
    listener.wait().unwrap();

    // A drain is announced before the task ends.
    machine.done(&["machine", "drain", "m3"]).unwrap();
    assert!(!driver.event("b", |event| event.cause == Some(Cause::Preempted)).finished);
    assert_eq!(driver.end("b").state.name(), "preempted");

    machine.done(&["framework", "rm", "net"]).unwrap();
    assert_eq!(driver.end("a").cause, Some(Cause::Killed));
    assert_nothing_runs(&lab);
}

#[test]
fn each_task_starts_once_although_peers_are_killed() {
    const BATCH: usize = 8;
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    let starts = lab.folder().join("starts");
    std::fs::create_dir(&starts).unwrap();
    lab.set_flags(&["--allow", &format!("bind={}", starts.display())]);
    lab.found().unwrap();
    let mut driver = Driver::open("steady", 600, &[lab.machine(0)]);
    let mut counted = template("echo started >> /starts/$RIALTO_TASK_ID; sleep 0.3");
    counted["container"] = json!({ "mounts": { "binds": [{ "host": starts, "path": "/starts" }] } });
    counted["lost_after_ms"] = json!(600_000);
    driver.set_group("work", json!({ "template": counted, "want": 0 }));
    let batch = |number: usize| -> Value {
        (number * BATCH..(number + 1) * BATCH).map(|id| json!({ "id": id.to_string(), "group": "work" })).collect()
    };

    // The driver talks to the peer that is killed: first a follower, then the leader.
    for (round, is_leader) in [false, true].into_iter().enumerate() {
        let leader = lab.index_of(&driver.list().summary.leader).unwrap();
        let victim = if is_leader { leader } else { (leader + 1) % 3 };
        driver.talk_to(&[0, 1, 2].map(|offset| lab.machine((victim + offset) % 3)));
        driver.submit(batch(2 * round));
        driver.event(&(2 * round * BATCH).to_string(), |event| event.machine.is_some());
        lab.machine_mut(victim).kill_peer();
        driver.submit(batch(2 * round));
        driver.submit(batch(2 * round + 1));
        driver.event(&((2 * round + 1) * BATCH).to_string(), |event| event.machine.is_some());
        lab.machine_mut(victim).start(&[]).unwrap();
    }
    for id in (0..4 * BATCH).map(|id| id.to_string()) {
        let end = driver.end(&id);
        assert_eq!((end.exit_code, end.cause), (Some(0), Some(Cause::Exited)), "{end:?}");
        assert_eq!(std::fs::read_to_string(starts.join(&id)).unwrap(), "started\n", "task {id}");
    }
    assert_nothing_runs(&lab);

    // A task on a lost machine is reported and not replaced. It is stopped when the machine returns.
    driver.talk_to(&[lab.machine(0)]);
    let mut exposed = template_on("m3", "exec sleep 600");
    exposed["lost_after_ms"] = json!(0);
    driver.submit(json!([{ "id": "exposed", "template": exposed }]));
    assert_eq!(driver.running("exposed").machine.as_deref(), Some("m3"));
    lab.isolate(2).unwrap();
    assert_eq!(driver.end("exposed").cause, Some(Cause::MachineLost));
    let rows: Vec<TaskRow> = lab.machine(0).json(&["ps", "steady.exposed"]).unwrap();
    assert!(matches!(&rows[..], [row] if row.lost), "{rows:?}");
    lab.heal().unwrap();
    assert_nothing_runs(&lab);
    lab.machine(2).ps_until("no live task", TIMEOUT, |rows| live(rows, "steady").is_empty()).unwrap();

    let cursor = driver.list().summary.cursor;
    driver.call(async |client| client.ack_events("steady", driver.epoch, &cursor).await).unwrap();
    assert!(driver.list().tasks.is_empty());
    let machines: BTreeSet<_> = driver.events.iter().filter_map(|event| event.machine.as_ref()).collect();
    assert!(machines.len() > 1 && driver.events.iter().all(|event| !event.duplicate), "{:#?}", driver.events);
}

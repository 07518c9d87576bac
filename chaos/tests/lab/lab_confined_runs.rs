//! Confined runs and claims in a large, busy cluster, as a user sees them at the peers that do not hold them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_client::{Client, Endpoint, RunBody, Wait, new_change};
use rialto_protocol::api::{TaskRow, Tasks};
use rialto_protocol::model::{AppSpec, OnLost, Resources, Restart, ServiceSpec};
use tokio::runtime::Runtime;

use crate::{TIMEOUT, in_namespace, require_lab};

/// The cluster still confines runs after the loss of one machine.
const MACHINES: usize = 17;
const VICTIM: usize = MACHINES - 1;
const RUNS: usize = 60;
/// After this many replicated runs without a task, a peer confines all runs that it accepts for eight minutes.
const BURST: usize = 2_400;

fn client(machine: &Machine) -> Client {
    Client::new(vec![Endpoint::Socket(machine.socket())], None)
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// A single run whose task prints `text`.
fn spec(replicas: u32, text: &str) -> AppSpec {
    let service = ServiceSpec {
        image: "host".into(),
        command: vec!["echo".into(), text.into()],
        replicas,
        restart: Restart::No,
        on_lost: OnLost::Retry(0),
        reservations: Resources::of(10, 1 << 20),
        ..Default::default()
    };
    AppSpec { services: [("run".to_owned(), service)].into(), single_run: true }
}

/// Submits runs without a task. Each counts against the rate of the ledger at the peers that are members.
fn make_busy(machine: &Machine, namespace: &str, runs: usize) {
    machine.done(&["namespace", "create", namespace, "--allow", "image=host"]).unwrap();
    let submit = |first: usize| {
        let (client, runtime) = (client(machine).with_namespace(namespace), runtime());
        for number in (first..runs).step_by(8) {
            runtime.block_on(client.deploy(&format!("load-{number}"), spec(0, ""), false, new_change())).unwrap();
        }
    };
    std::thread::scope(|scope| (0..8).for_each(|first| _ = scope.spawn(move || submit(first))));
}

/// Makes the first peer busy, and then lets the others join. They fetch its runs in batches, which costs far less.
fn found_busy_cluster(lab: &mut Lab, runs: usize) {
    lab.found_with(1).unwrap();
    make_busy(lab.machine(0), "load", runs);
    let token = lab.machine(0).invite(&["--uses", &MACHINES.to_string()]).unwrap();
    for index in 1..MACHINES {
        lab.machine_mut(index).start(&["--join", &token]).unwrap();
    }
    for machine in lab.machines() {
        machine.sees(MACHINES as u32, 2 * TIMEOUT).unwrap();
    }
}

/// The tasks that a peer knows without asking another.
fn cached(machine: &Machine, query: &str) -> Vec<TaskRow> {
    machine.api::<Tasks>(&format!("/v1/tasks?cached=true&all=true{query}")).unwrap().tasks
}

/// A machine whose peer does not know a run.
fn stranger<'a>(lab: &'a Lab, query: &str) -> &'a Machine {
    let found = lab.machines()[..VICTIM].iter().find(|machine| cached(machine, query).is_empty());
    found.unwrap_or_else(|| panic!("every peer knows the run of {query}"))
}

/// Finishes a run that prints its name, and returns a machine whose peer does not know it.
fn stranger_to_new_run<'a>(lab: &'a Lab, name: &str) -> &'a Machine {
    let output = lab.machine(0).done(&["run", "--name", name, "host", "--", "echo", name]).unwrap();
    assert_eq!(output.stdout.trim(), name);
    stranger(lab, &format!("&app={name}"))
}

fn lookups_sent(machine: &Machine) -> f64 {
    let metrics = machine.metrics().unwrap();
    let of_lookups =
        |name: &str| name.starts_with("rialto_link_messages") && name.contains("sent") && name.contains("find_runs");
    metrics.iter().filter(|(name, _)| of_lookups(name)).map(|(_, count)| count).sum()
}

/// The lines of all logs that report rejected input. Peers that join at once reject each other's first messages.
fn rejections(lab: &Lab) -> Vec<String> {
    let logs: String = lab.machines().iter().map(Machine::log).collect();
    logs.lines().filter(|line| line.contains("rejected input")).map(String::from).collect()
}

/// A peer confines runs only above a rate, which the lab does not reach while other tests share its cores.
#[test]
fn timed_a_confined_run_is_found_by_peers_that_do_not_hold_it() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(MACHINES).unwrap();
    found_busy_cluster(&mut lab, BURST / 3);
    let rejected_while_joining = rejections(&lab);
    // After slow joins, the first peer needs more load.
    let confine = |round: usize| {
        if round > 0 {
            make_busy(lab.machine(0), &format!("load-{round}"), 100);
        }
        let name = format!("probe-{round}");
        let output = lab.machine(0).done(&["run", "--name", &name, "host", "--", "echo", &name]).unwrap();
        assert_eq!(output.stdout.trim(), name);
        let query = format!("&app={name}");
        let strangers: Vec<&Machine> = lab.machines().iter().filter(|one| cached(one, &query).is_empty()).collect();
        (strangers.len() > MACHINES / 2).then_some((name, strangers))
    };
    let (name, strangers) = (0..BURST / 100).find_map(confine).expect("no run was confined");
    println!("{} peers do not hold {name}", strangers.len());
    for (machine, command) in strangers.iter().zip(["ps", "logs", "inspect", "events"]) {
        let before = lookups_sent(machine);
        let output = machine.done(&[command, &name]).unwrap();
        assert!(output.stdout.contains(&name), "{output:?}");
        assert!(lookups_sent(machine) > before, "{command} needed no lookup");
    }
    strangers.last().unwrap().done(&["rm", &name]).unwrap();
    crate::wait_for_output("the removal", lab.machine(0), &["inspect", &name], |output| output.code != 0);
    assert_eq!(rejections(&lab), rejected_while_joining);
}

#[test]
#[ignore = "runs 17 peers and 300 containers"]
fn timed_every_peer_accepts_confined_runs_while_a_machine_dies() {
    let Some(mut lab) = crate::cluster_of(MACHINES, MACHINES) else { return };
    let rejected_while_joining = rejections(&lab);
    make_busy(lab.machine(0), "load", BURST / 2);
    many_runs_end_although_a_machine_dies(&mut lab, 300, VICTIM);
    only_a_listing_asks_all_machines(&lab, 300);
    assert_eq!(rejections(&lab), rejected_while_joining);
}

#[test]
#[ignore = "runs 17 peers"]
fn confined_runs_work_at_every_peer_and_survive_a_machine() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(MACHINES).unwrap();
    found_busy_cluster(&mut lab, BURST);
    many_runs_end_although_a_machine_dies(&mut lab, RUNS, 1);
    only_a_listing_asks_all_machines(&lab, RUNS);
    commands_find_a_finished_run(&lab);
    commands_find_a_running_task(&lab);
    a_namespace_with_a_run_is_not_empty(&lab);
    a_restarted_peer_keeps_its_runs(&mut lab);
    for machine in lab.machines() {
        let log = machine.log();
        assert!(!log.contains("panicked") && !log.contains("malformed"), "{}: {log}", machine.name());
    }
}

/// The first `accepting` peers take turns to accept the runs.
fn many_runs_end_although_a_machine_dies(lab: &mut Lab, runs: usize, accepting: usize) {
    let (clients, runtime): (Vec<Client>, _) = (lab.machines()[..VICTIM].iter().map(client).collect(), runtime());
    let name = |number: usize| format!("many-{number}");
    for number in 0..runs {
        if number == runs * 2 / 3 {
            lab.die(VICTIM).unwrap();
        }
        let body = RunBody { change: new_change().hex(), app: name(number), spec: spec(1, &name(number)) };
        runtime.block_on(clients[number % accepting].start(&body)).unwrap();
    }
    let mut knowers: BTreeMap<String, usize> = BTreeMap::new();
    for row in lab.machines()[..VICTIM].iter().flat_map(|machine| cached(machine, "")) {
        *knowers.entry(row.app).or_default() += 1;
    }
    let confined = knowers.values().filter(|count| **count <= MACHINES / 2).count();
    assert!(confined > runs / 2, "{knowers:?}");

    let (victim, mut lost) = (lab.machine(VICTIM).name(), 0);
    for number in 0..runs {
        let (name, client) = (name(number), &clients[(number + 7) % VICTIM]);
        let rows = runtime.block_on(client.wait(&name, Wait::Finished, 2 * TIMEOUT));
        let rows = rows.unwrap_or_else(|error| panic!("{name}: {error}")).data.tasks;
        let is_lost = |row: &TaskRow| row.lost && row.machine.as_deref() == Some(victim);
        assert!(matches!(&rows[..], [row] if row.exit_code == Some(0) || is_lost(row)), "{name}: {rows:?}");
        lost += usize::from(rows[0].exit_code.is_none());
    }
    println!("{confined} of {runs} runs were confined, and {lost} were lost with {victim}");
}

fn only_a_listing_asks_all_machines(lab: &Lab, runs: usize) {
    let machine = lab.machine(2);
    let before = lookups_sent(machine);
    machine.status().unwrap();
    for path in ["/v1/overview", "/v1/apps?cached=true", "/v1/tasks?cached=true", "/v1/usage"] {
        machine.api::<serde_json::Value>(path).unwrap();
    }
    assert_eq!(lookups_sent(machine), before);
    until("a complete listing", TIMEOUT, || {
        let rows: Vec<TaskRow> = machine.json(&["ps", "--all"]).unwrap();
        if rows.len() == runs { Ok(()) } else { Err(format!("{} tasks", rows.len())) }
    })
    .unwrap();
    assert!(lookups_sent(machine) > before);
}

fn commands_find_a_finished_run(lab: &Lab) {
    for command in ["ps", "logs", "explain", "history", "events", "inspect"] {
        let name = format!("for-{command}");
        let output = stranger_to_new_run(lab, &name).done(&[command, &name]).unwrap();
        let expected = if command == "history" { "deploy" } else { &name };
        assert!(output.stdout.contains(expected), "{output:?}");
    }
    stranger_to_new_run(lab, "awaited").done(&["wait", "awaited"]).unwrap();
    let output = stranger_to_new_run(lab, "listed").done(&["app", "ls", "--all"]).unwrap();
    assert!(output.stdout.contains("many-0"), "{output:?}");

    let machine = stranger_to_new_run(lab, "by-claim");
    let claim = cached(lab.machine(0), "&app=by-claim").remove(0).claim.unwrap();
    crate::wait_for_output("the claim's log", machine, &["logs", &claim[..12]], |output| output.stdout == "by-claim\n");

    let output = stranger_to_new_run(lab, "taken").cli(&["run", "--name", "taken", "host", "true"]).unwrap();
    assert!(output.code != 0 && output.stderr.contains("already exists"), "{output:?}");

    let (machine, runtime) = (stranger_to_new_run(lab, "changed"), runtime());
    let first = runtime.block_on(client(lab.machine(0)).app("changed")).unwrap().data;
    let second = runtime.block_on(client(machine).deploy("changed", spec(1, "again"), false, new_change()));
    assert_eq!(second.unwrap().data.generation, first.generation);

    stranger_to_new_run(lab, "removed").done(&["rm", "removed"]).unwrap();
    for machine in &lab.machines()[..VICTIM] {
        crate::wait_for_output("the removal", machine, &["inspect", "removed"], |output| output.code != 0);
    }
}

fn commands_find_a_running_task(lab: &Lab) {
    let start = |name: &str| {
        lab.machine(0)
            .done(&["run", "-d", "--name", name, "host", "--", "sh", "-c", "echo up; exec sleep 600"])
            .unwrap();
        lab.machine(0).done(&["wait", "--until", "running", name]).unwrap();
        stranger(lab, &format!("&app={name}"))
    };
    assert_eq!(start("entered").done(&["exec", "entered", "--", "echo", "in"]).unwrap().stdout, "in\n");
    let output = start("measured").done(&["stats", "--no-stream", "measured"]).unwrap();
    assert!(output.stdout.contains("measured.run.1"), "{output:?}");

    start("stopped").done(&["rm", "stopped"]).unwrap();
    let has_ended = |rows: &[TaskRow]| crate::live(rows, "stopped").is_empty();
    lab.machine(0).ps_until("the task's end", TIMEOUT, has_ended).unwrap();

    // A task that lasts moves to the ledger.
    start("lasting");
    for machine in &lab.machines()[..VICTIM] {
        let is_known = || crate::exactly(&cached(machine, "&app=lasting"), "lasting", 1);
        until("the publication", TIMEOUT, || is_known().then_some(()).ok_or(machine.name().into())).unwrap();
    }
}

fn a_namespace_with_a_run_is_not_empty(lab: &Lab) {
    lab.machine(0).done(&["namespace", "create", "team", "--allow", "image=host"]).unwrap();
    for machine in &lab.machines()[..VICTIM] {
        crate::wait_for_output("the namespace", machine, &["--namespace", "team", "ps"], |output| output.code == 0);
    }
    in_namespace(lab.machine(0), "team", &["run", "--name", "theirs", "host", "true"]).ok().unwrap();
    let machine = stranger(lab, "&namespace=team");
    assert_ne!(machine.cli(&["logs", "theirs"]).unwrap().code, 0, "the run belongs to another namespace");
    let output = machine.cli(&["namespace", "rm", "team"]).unwrap();
    assert!(output.code != 0 && output.stderr.contains("app theirs"), "{output:?}");
}

fn a_restarted_peer_keeps_its_runs(lab: &mut Lab) {
    let own = |machine: &Machine| {
        let rows = cached(machine, "").into_iter();
        let rows = rows.filter(|row| row.app.starts_with("many-") && row.machine.as_deref() == Some(machine.name()));
        rows.map(|row| (row.task, row.claim, row.exit_code)).collect::<BTreeSet<_>>()
    };
    let index = (1..VICTIM).max_by_key(|index| own(lab.machine(*index)).len()).unwrap();
    let before = own(lab.machine(index));
    lab.machine_mut(index).kill_peer();
    lab.machine_mut(index).start(&[]).unwrap();
    assert!(!before.is_empty());
    assert_eq!(own(lab.machine(index)), before);
}

const TASKS: usize = 200;

#[test]
#[ignore = "runs 17 peers"]
fn a_job_with_confined_claims_works_at_every_peer_and_survives_a_machine() {
    let Some(mut lab) = crate::cluster_of(MACHINES, MACHINES) else { return };
    make_busy(lab.machine(0), "load", BURST / 2);
    let text = format!(
        "name: sweep\nservices:\n  work:\n    image: host\n    command: [sh, -c, 'echo piece-$$RIALTO_TASK_INDEX']\n    \
         deploy: {{resources: {{reservations: {{cpus: '0.01', memory: 8m}}}}}}\n    x-rialto: {{count: {TASKS}, parallelism: 10}}\n"
    );
    let file = crate::app_file(&lab, "sweep", &text);
    lab.machine(0).done(&["deploy", "--detach", "-f", file.to_str().unwrap()]).unwrap();
    let mut follow = crate::at_most(10 * TIMEOUT, &lab.machine(0).cli_command(&["logs", "--follow", "sweep"]));
    let follower = std::thread::spawn(move || follow.output().unwrap());
    let finished = |machine: &Machine| cached(machine, "&app=sweep").into_iter().filter(|row| row.done).count();
    let has_finished = |lab: &Lab, count: usize| {
        until("the outcomes", 10 * TIMEOUT, || {
            std::thread::sleep(Duration::from_secs(2));
            Some(finished(lab.machine(0))).filter(|done| *done >= count).ok_or("too few".into())
        })
        .unwrap()
    };
    has_finished(&lab, TASKS / 2);
    let steward = crate::steward(&lab, 0, "sweep");
    let victim = (1..MACHINES).find(|index| lab.machine(*index).name() == steward).unwrap_or(VICTIM);
    lab.die(victim).unwrap();
    has_finished(&lab, TASKS);

    let survivors = || (0..MACHINES).filter(|index| *index != victim).map(|index| lab.machine(index));
    let unclaimed = |machine: &Machine| -> Vec<TaskRow> {
        let is_elsewhere = |row: &TaskRow| row.machine.as_deref() != Some(lab.machine(victim).name());
        cached(machine, "&app=sweep").into_iter().filter(|row| row.claim.is_none() && is_elsewhere(row)).collect()
    };
    let machine = survivors().max_by_key(|machine| unclaimed(machine).len()).unwrap();
    let confined = unclaimed(machine);
    println!("{} of {TASKS} claims never reached {}", confined.len(), machine.name());
    assert!(confined.len() > TASKS / 3);
    let TaskRow { task, slot, .. } = &confined[0];
    assert_eq!(machine.done(&["logs", task]).unwrap().stdout, format!("piece-{slot}\n"));
    let rows: Vec<TaskRow> = machine.json(&["ps", "--all", "sweep"]).unwrap();
    assert_eq!(rows.iter().filter(|row| row.done && row.exit_code == Some(0)).count(), TASKS);
    assert_eq!(unclaimed(machine), []);

    let followed = String::from_utf8(follower.join().unwrap().stdout).unwrap();
    for row in &confined {
        assert!(followed.lines().any(|line| line.ends_with(&format!("piece-{}", row.slot))), "{row:?}");
    }

    // No task that had finished on a surviving machine has run again.
    let mut ran = BTreeSet::new();
    for machine in survivors() {
        let is_own = |row: &TaskRow| row.machine.as_deref() == Some(machine.name()) && row.claim.is_some();
        for row in cached(machine, "&app=sweep").into_iter().filter(is_own) {
            assert!(ran.insert(row.slot.clone()), "{row:?}");
        }
        assert!(!machine.log().contains("panicked") && !machine.log().contains("malformed"), "{}", machine.log());
    }
}

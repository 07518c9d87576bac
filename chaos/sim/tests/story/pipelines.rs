//! Tests scheduled pipelines under faults. Each time has one result, and no step starts before the previous one has
//! succeeded in the same run. The invariant `graph-order` checks the latter at each start of a container.

use std::collections::BTreeSet;

use rialto_protocol::api::JobState;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::event::Request;
use rialto_protocol::model::schedule::{ParsedSchedule, slot_of};
use rialto_protocol::model::{AppSpec, Condition, Overlap, Restart, Schedule, ServiceSpec};
use rialto_sim::invariants::GRAPH;
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::{InjectedBug, SimRng, World};

const APP: &str = "etl";
const MACHINES: usize = 3;
const MINUTE_MS: u64 = 60_000;
/// A run has ended this long after its time, despite a fault, in ms.
const ENDED_MS: u64 = 7 * MINUTE_MS;
/// The command of a step that works. It takes 8 s.
const WORKS: [&str; 2] = ["sleep", "8000"];
const FAILS: [&str; 2] = ["fail", "3"];

fn schedule(cron: &str) -> Schedule {
    Schedule { cron: cron.into(), overlap: Overlap::Forbid, ..Schedule::default() }
}

/// Three steps. The second is an array with the command `transform`.
fn steps(cron: &str, transform: [&str; 2]) -> Vec<(&'static str, ServiceSpec)> {
    let step = |tasks: u32, command: [&str; 2], before: Option<&str>| {
        let mut job = service(tasks, 100);
        job.command = command.map(String::from).into();
        job.restart = Restart::No;
        job.batch.retries = Some(2);
        job.depends_on.extend(before.map(|name| (name.to_string(), Condition::ServiceCompletedSuccessfully)));
        job.schedule = before.is_none().then(|| schedule(cron));
        job
    };
    vec![
        ("extract", step(1, WORKS, None)),
        ("transform", step(2, transform, Some("extract"))),
        ("load", step(1, WORKS, Some("transform"))),
    ]
}

fn deployed(seed: u64, cron: &str, bug: Option<BrainBug>) -> TestCluster {
    let mut world = World::new(seed, MACHINES);
    world.plant = bug.map(InjectedBug::Brain);
    world.gather();

    let services = steps(cron, WORKS).into_iter().map(|(name, step)| (name.to_string(), step)).collect();
    world.promises.graph.expect(APP, &AppSpec { services, single_run: false }.with_pipelines());

    let mut cluster = TestCluster::of(world);
    cluster.deploy(APP, steps(cron, WORKS));
    cluster.run(1_000);
    cluster
}

fn run_until_wall(cluster: &mut TestCluster, wall_ms: u64) {
    let wait_ms = wall_ms.saturating_sub(cluster.world.wall_ms());
    cluster.run(wait_ms);
}

/// Injects one fault and repairs it: the steward or another machine loses power, its daemon or its network.
fn inject_fault(cluster: &mut TestCluster, rng: &mut SimRng, kind: u64) {
    let machine = if rng.chance(0.5) { cluster.steward(APP) } else { rng.below(MACHINES as u64) as usize };
    let lasts_ms = rng.between(5_000, 2 * MINUTE_MS);

    if kind == 0 {
        cluster.cut_off(machine);
        cluster.run(lasts_ms);
        cluster.world.network.mend_all();
    } else {
        cluster.world.crash(machine, kind == 1);
        cluster.run(lasts_ms);
        cluster.world.start(machine);
    }
}

/// Asserts that every machine lists a run once, with this result.
fn assert_result(cluster: &TestCluster, run: &str, state: JobState) {
    for machine in 0..MACHINES {
        let view = cluster.view(machine);
        let listed = view.runs(Some(APP)).into_iter().filter(|found| found.run.as_deref() == Some(run));
        let results: Vec<(String, JobState)> = listed.map(|found| (found.name, found.state)).collect();
        assert_eq!(results, [(format!("{APP}.extract.{run}"), state)], "on m{machine}");

        let has_succeeded = state == JobState::Succeeded;
        let rows = view.schedules().schedules;
        let shown: Vec<Option<bool>> = rows.iter().map(|row| Some(row.last_run.as_ref()?.succeeded)).collect();
        assert_eq!(shown, [Some(has_succeeded)], "{run} on m{machine}");
        assert_eq!(view.failed_runs(Some(APP)).len(), usize::from(!has_succeeded), "{run} on m{machine}");
    }
}

/// The exit codes of the containers that the last step has had in a run.
fn loads(cluster: &TestCluster, run: &str) -> Vec<Option<i32>> {
    let tasks = cluster.world.promises.history.all().filter(|(task, _)| task.service == "load" && task.slot == run);
    tasks.flat_map(|(_, containers)| containers).map(|container| container.ended?.1).collect()
}

/// Follows a number of scheduled times. A fault hits each run, and the second step of every fourth one fails.
fn live(seed: u64, cron: &str, times: u64) {
    let mut cluster = deployed(seed, cron, None);
    let mut rng = SimRng::new(seed, "pipeline");
    let instants = ParsedSchedule::of(&schedule(cron)).expect("the schedule is valid");

    let mut previous: Option<(String, JobState)> = None;
    for number in 0..times {
        let instant = instants.after(cluster.world.wall_ms()).expect("the schedule goes on");
        let run = slot_of(instant);
        let fails = number % 4 == 1;

        // A result outlasts a deploy, the cursor and the collection of claims.
        cluster.deploy(APP, steps(cron, if fails { FAILS } else { WORKS }));
        run_until_wall(&mut cluster, instant - 15_000);
        if let Some((run, state)) = &previous {
            assert_result(&cluster, run, *state);
        }

        run_until_wall(&mut cluster, instant - 3_000 + rng.below(25_000));
        inject_fault(&mut cluster, &mut rng, number % 3);
        run_until_wall(&mut cluster, instant + ENDED_MS);

        let state = if fails { JobState::Failed } else { JobState::Succeeded };
        assert_result(&cluster, &run, state);
        let loads = loads(&cluster, &run);
        assert!(if fails { loads.is_empty() } else { loads.contains(&Some(0)) }, "{run}: {loads:?}");
        previous = Some((run, state));
    }
}

#[test]
fn each_time_of_a_pipeline_has_one_result() {
    live(1, "5,15,25,35,45,55 * * * *", 4);
}

#[test]
#[ignore = "a month takes long"]
fn each_night_of_a_month_has_one_result() {
    live(2, "0 3 * * *", 31);
}

#[test]
fn a_step_that_starts_early_is_detected() {
    let mut world = deployed(3, "@yearly", Some(BrainBug::JumpGates)).world;
    world.ask(0, 99, request_run());
    world.run_until(world.now_ms() + MINUTE_MS);
    assert!(world.promises.violations().iter().any(|violation| violation.promise == GRAPH));
}

fn request_run() -> Request {
    Request::Run { change: ChangeId([99; 16]), author: "test".into(), app: APP.into(), service: "extract".into() }
}

/// Waits until a step runs, and returns the name and the ID of its run.
fn await_step(cluster: &mut TestCluster, step: &str) -> (String, String) {
    let find = |cluster: &TestCluster| {
        let mut containers = (0..MACHINES).flat_map(|machine| cluster.containers(machine, APP));
        let spec = &containers.find(|container| container.spec.task.service == step)?.spec;
        Some((spec.task.slot.split('-').next()?.to_string(), spec.environment["RIALTO_RUN_ID"].clone()))
    };
    cluster.wait(step, MINUTE_MS, |cluster| find(cluster).is_some());
    find(cluster).expect("the step runs")
}

#[test]
fn a_step_that_waits_for_its_turn_can_be_cancelled() {
    let mut cluster = deployed(5, "@yearly", None);
    cluster.ask(request_run());
    let (run, _) = await_step(&mut cluster, "extract");

    let tasks = cluster.view(0).tasks_to_cancel(&format!("{APP}.load.{run}"));
    assert_eq!(tasks, Some([("load".to_string(), vec![run])].into()));
}

#[test]
fn a_stopped_step_is_retried_only_when_it_has_its_size_again() {
    let mut cluster = deployed(5, "@yearly", None);
    cluster.ask(request_run());
    await_step(&mut cluster, "extract");
    cluster.scale(APP, 0);
    cluster.run(MINUTE_MS);
    assert!(cluster.view(0).tasks_to_retry(APP, false).is_err());

    cluster.deploy(APP, steps("@yearly", WORKS));
    cluster.run(5_000);
    assert_eq!(cluster.view(0).tasks_to_retry(APP, false).unwrap().tasks["transform"].len(), 2);
}

#[test]
fn a_request_runs_all_tasks_of_a_stopped_first_step() {
    let mut cluster = TestCluster::new(7, 1);
    let mut services = steps("@yearly", WORKS);
    services[0].1.replicas = 3;
    cluster.deploy(APP, services);
    cluster.run(1_000);
    cluster.scale(APP, 0);
    cluster.run(1_000);

    cluster.ask(request_run());
    cluster.run(MINUTE_MS);
    assert_eq!(cluster.starts(APP), 3);
}

#[test]
fn an_earlier_success_does_not_stand_in_for_a_step_that_was_not_reached() {
    let mut cluster = deployed(6, "@yearly", None);
    cluster.ask(request_run());
    cluster.run(MINUTE_MS);
    let latest = |cluster: &TestCluster| -> Vec<(JobState, bool)> {
        cluster.view(0).runs_named(&format!("{APP}.load")).iter().map(|run| (run.state, run.blocked)).collect()
    };
    assert_eq!(latest(&cluster), [(JobState::Succeeded, false)]);

    cluster.deploy(APP, steps("@yearly", FAILS));
    let change = ChangeId([98; 16]);
    cluster.ask(Request::Run { change, author: "test".into(), app: APP.into(), service: "extract".into() });
    cluster.run(ENDED_MS);
    assert_eq!(latest(&cluster), [(JobState::Queued, true)]);
}

#[test]
fn a_requested_run_goes_through_all_steps_despite_a_deploy() {
    let mut cluster = deployed(4, "@yearly", None);
    cluster.ask(request_run());

    let mut seen = BTreeSet::from([await_step(&mut cluster, "extract")]);
    cluster.deploy(APP, steps("@yearly", ["sleep", "5000"]));
    seen.extend(["transform", "load"].map(|step| await_step(&mut cluster, step)));
    assert_eq!(seen.len(), 1, "the steps share the name and the ID of their run: {seen:?}");

    cluster.run(20_000);
    let (run, _) = seen.first().expect("there is one");
    assert_result(&cluster, run, JobState::Succeeded);
    assert_eq!(cluster.starts(APP), 4);
}

//! Tests `rialto simulate` by comparing a forecast with the real outcome in the same simulated cluster.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, Overlap, Resources, Restart, Schedule, ServiceSpec, Singleton};
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::snapshot::Snapshot;
use rialto_protocol::view::{TaskFilter, View};
use rialto_sim::World;
use rialto_sim::foresee::{Forecast, ForeseeError, NewMachines, WhatIf, foresee};
use rialto_sim::size::large_cluster::WALL_MS;
use rialto_sim::size::{InitialState, LargeCluster};

const GIB: u64 = 1 << 30;

/// Forms a cluster of machines with these amounts of memory, in GiB.
fn cluster(seed: u64, gib: &[u64]) -> World {
    let mut world = World::new(seed, gib.len());
    for (machine, gib) in world.machines.iter_mut().zip(gib) {
        machine.capacity = Resources::of(16_000, gib * GIB);
    }
    world.start(0);
    (1..gib.len()).for_each(|newcomer| world.join(newcomer, 1_000));
    until(&mut world, |world| {
        let all = world.machines.len();
        (0..all).all(|at| world.machines[at].is_up() && view(world, at, |view| view.members_seen() as usize) == all)
    });
    world
}

fn view<T>(world: &World, at: usize, look: impl FnOnce(View<'_>) -> T) -> T {
    let machine = &world.machines[at];
    look(machine.brain.as_ref().unwrap().view(machine.now(world.now_us)))
}

fn until(world: &mut World, is_so: impl Fn(&World) -> bool) {
    let end = world.now_ms() + 200_000;
    while !is_so(world) {
        assert!(world.now_ms() < end, "the condition was not reached in time");
        world.run_until(world.now_ms() + 250);
        assert_eq!(world.promises.violations(), []);
    }
}

fn service(replicas: u32, gib: u64) -> ServiceSpec {
    ServiceSpec { image: "host".into(), replicas, reservations: Resources::of(100, gib * GIB), ..Default::default() }
}

fn app(services: &[(&str, ServiceSpec)]) -> AppSpec {
    let services = services.iter().map(|(name, service)| (name.to_string(), service.clone())).collect();
    AppSpec { services, single_run: false }
}

fn deploy(world: &mut World, name: &str, spec: &AppSpec) {
    let mut change = [0; 16];
    change[..name.len()].copy_from_slice(name.as_bytes());
    let request =
        Request::Deploy { change: ChangeId(change), author: "test".into(), app: name.into(), spec: spec.clone() };
    world.ask(0, 0, request);
    let end = world.now_ms() + 30_000;
    world.run_until(end);
}

/// Returns the machine of each running task and the pending tasks, in one peer's view.
fn placed(world: &World, at: usize) -> (BTreeMap<String, String>, BTreeSet<String>) {
    let rows = view(world, at, |view| view.tasks(&TaskFilter::default()));
    let (running, waiting): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.state == "running");
    let waiting = waiting.into_iter().filter(|row| row.state == "pending").map(|row| row.task);
    (running.into_iter().map(|row| (row.task, row.machine.unwrap())).collect(), waiting.collect())
}

fn snapshot(world: &World, at: usize) -> Snapshot {
    let taken = view(world, at, |view| view.snapshot());
    // Round-trip the snapshot, as the client does.
    Snapshot::from_bytes(&taken.to_bytes()).unwrap()
}

fn moved(forecast: &Forecast) -> BTreeSet<String> {
    forecast.moves.iter().map(|one| one.task.clone()).collect()
}

fn lose(machine: &str) -> WhatIf {
    WhatIf { lose: vec![machine.into()], seed: 1, ..Default::default() }
}

#[test]
fn the_forecast_of_a_loss_matches_the_outcome() {
    for seed in 1..=4 {
        // Not all lost tasks fit elsewhere: each takes 1 or 2 GiB of the total of 20.
        let mut world = cluster(seed, &[4, 4, 4, 4, 4]);
        deploy(&mut world, "shop", &app(&[("web", service(10, 1)), ("db", service(3, 2))]));
        let (before, none) = placed(&world, 0);
        assert_eq!((before.len(), none.len()), (13, 0), "SEED={seed}");
        let forecast = foresee(&snapshot(&world, 1), &lose("m3")).unwrap();
        assert_eq!(forecast.under_way, [], "SEED={seed}");
        assert_eq!((forecast.machines, &forecast.lost[..]), (5, &["m3".to_string()][..]));
        assert!(forecast.moves.iter().all(|one| one.from.as_deref() == Some("m3")), "{:?}", forecast.moves);

        world.crash(3, true);
        world.machines[3].dead = true;
        let end = world.now_ms() + 90_000;
        world.run_until(end);
        let (after, waiting) = placed(&world, 0);
        let lost: BTreeSet<String> =
            before.iter().filter(|(_, at)| *at == "m3").map(|(task, _)| task.clone()).collect();
        assert!(!lost.is_empty());
        assert_eq!(moved(&forecast), lost, "SEED={seed}");
        let waits: BTreeSet<String> = forecast.waiting.iter().cloned().collect();
        // Which of two competing tasks is placed first is random, but the number of pending tasks is not.
        assert_eq!(waits.len(), waiting.len(), "SEED={seed}: {waits:?} {waiting:?}");
        assert_eq!(forecast.unmoved, after.iter().filter(|(task, at)| before.get(*task) == Some(at)).count());
        let settled = forecast.settled_ms.unwrap();
        assert!((1_500..20_000).contains(&settled), "SEED={seed}: {settled} ms");
    }
}

#[test]
fn a_forecast_is_deterministic() {
    let mut world = cluster(7, &[4, 4, 4]);
    deploy(&mut world, "shop", &app(&[("web", service(6, 1))]));
    let taken = snapshot(&world, 0);
    let what_if = WhatIf {
        add: vec![NewMachines { count: 2, like: "m1".into() }],
        deploy: vec![("blog".into(), app(&[("page", service(4, 2))]))],
        ..lose("m2")
    };
    let once = foresee(&taken, &what_if).unwrap();
    assert_eq!(once, foresee(&taken, &what_if).unwrap());
    assert_eq!(once.added, ["m1-like-1", "m1-like-2"]);
    assert_eq!(once.waiting, Vec::<String>::new(), "{once:#?}");
    let pages = once.moves.iter().filter(|one| one.task.starts_with("blog.page.") && one.from.is_none());
    assert_eq!(pages.count(), 4);
    // The forecast does not change the live cluster.
    assert_eq!(taken, snapshot(&world, 0));
}

#[test]
fn pending_tasks_are_reported_with_the_reasons_of_explain() {
    let mut world = cluster(3, &[4, 4, 8]);
    deploy(&mut world, "shop", &app(&[("web", service(3, 1))]));
    let big = app(&[("big", service(2, 6))]);
    let forecast = foresee(&snapshot(&world, 2), &WhatIf { deploy: vec![("job".into(), big)], ..Default::default() });
    let forecast = forecast.unwrap();
    assert_eq!(forecast.waiting, ["job.big.2"]);
    let reported = &forecast.why[0].services[0];
    let rows: Vec<(&str, &str, Vec<&str>)> = reported
        .machines
        .iter()
        .map(|row| (row.code.as_str(), row.text.as_str(), row.machines.iter().map(String::as_str).collect()))
        .collect();
    let small = "too small: needs 6 GiB of memory, has at most 4 GiB";
    let full = "not enough memory: needs 6 GiB, at most 1 GiB free";
    assert_eq!(rows, [("too-small", small, vec!["m0", "m1"]), ("full", full, vec!["m2"])]);
    assert!(forecast.why[0].by_steward);

    // With another large machine, no task is pending.
    let what_if = WhatIf {
        deploy: vec![("job".into(), app(&[("big", service(2, 6))]))],
        add: vec![NewMachines { count: 1, like: "m2".into() }],
        ..Default::default()
    };
    assert_eq!(foresee(&snapshot(&world, 2), &what_if).unwrap().waiting, Vec::<String>::new());
}

#[test]
fn a_pending_gang_reports_how_many_tasks_fit_on_each_machine() {
    // The counts do not depend on where the single task runs.
    let mut world = cluster(3, &[5, 5, 9]);
    deploy(&mut world, "shop", &app(&[("web", service(1, 1))]));
    let gang = app(&[("work", ServiceSpec { gang: true, ..service(10, 2) })]);
    let what_if = WhatIf { deploy: vec![("job".into(), gang)], ..Default::default() };
    let forecast = foresee(&snapshot(&world, 0), &what_if).unwrap();
    let reported = &forecast.why[0].services[0];
    let why: Vec<_> = reported.machines.iter().map(|row| (row.text.as_str(), row.count)).collect();
    let room = ["fits 2 of 10 tasks, which must start together", "fits 4 of 10 tasks, which must start together"];
    assert_eq!(why, [(room[0], 2), (room[1], 1)]);
    let waits = "its gang must start together, and not all of its tasks fit";
    assert!(reported.waiting == 10 && reported.tasks.iter().all(|task| task.why == waits), "{reported:#?}");
}

#[test]
fn the_forecast_includes_the_hold_of_a_minority() {
    let mut world = cluster(5, &[8, 8, 8]);
    deploy(&mut world, "shop", &app(&[("web", service(3, 1))]));
    let what_if = WhatIf { lose: vec!["m1".into(), "m2".into()], seed: 1, ..Default::default() };
    let forecast = foresee(&snapshot(&world, 0), &what_if).unwrap();
    assert_eq!(forecast.waiting, Vec::<String>::new());
    assert!(forecast.settled_ms.unwrap() > 60_000, "the mass-failure guard holds replacements first: {forecast:?}");
}

#[test]
fn a_strict_singleton_is_foreseen_to_wait_where_too_few_voters_are_left() {
    let mut world = cluster(29, &[8, 8, 8]);
    deploy(&mut world, "shop", &app(&[("db", ServiceSpec { singleton: Singleton::Strict, ..service(1, 1) })]));
    let taken = snapshot(&world, 0);
    let at = placed(&world, 0).0["shop.db.1"].clone();
    let forecast = foresee(&taken, &lose(&at)).unwrap();
    assert!(forecast.waiting.is_empty() && moved(&forecast).contains("shop.db.1"), "two of three vote: {forecast:?}");
    // The result is the same wherever the singleton ran.
    for left in ["m0", "m1", "m2"] {
        let lose = ["m0", "m1", "m2"].into_iter().filter(|machine| *machine != left).map(String::from).collect();
        let forecast = foresee(&taken, &WhatIf { lose, seed: 1, ..Default::default() }).unwrap();
        assert_eq!(forecast.waiting, ["shop.db.1"], "{left} is left: {forecast:?}");
    }
}

#[test]
fn a_strict_singleton_is_foreseen_to_wait_where_voters_are_down_already() {
    let mut world = cluster(37, &[8; 5]);
    deploy(&mut world, "shop", &app(&[("db", ServiceSpec { singleton: Singleton::Strict, ..service(1, 1) })]));
    let name = placed(&world, 0).0["shop.db.1"].clone();
    let holder = world.machines.iter().position(|machine| machine.name == name).unwrap();
    (0..5).filter(|at| *at != holder).take(2).for_each(|at| world.crash(at, true));
    let end = world.now_ms() + 80_000;
    world.run_until(end);
    let forecast = foresee(&snapshot(&world, holder), &lose(&name)).unwrap();
    assert_eq!(forecast.waiting, ["shop.db.1"], "two of five would be left: {forecast:?}");

    // The forecast comes true, and nothing moves afterwards.
    world.crash(holder, true);
    let end = world.now_ms() + 60_000;
    world.run_until(end);
    let left = world.machines.iter().position(|machine| machine.is_up()).unwrap();
    let forecast = foresee(&snapshot(&world, left), &WhatIf { seed: 1, ..Default::default() }).unwrap();
    assert_eq!(forecast.under_way, []);
    assert_eq!(forecast.moves, []);
    assert_eq!(forecast.waiting, ["shop.db.1"], "{forecast:?}");
}

#[test]
fn tasks_with_an_isolation_timeout_are_foreseen_to_stop_on_the_last_machine() {
    let mut world = cluster(41, &[8, 8, 8]);
    let wary = ServiceSpec { stop_when_isolated_ms: Some(120_000), ..service(3, 1) };
    deploy(&mut world, "shop", &app(&[("wary", wary), ("web", service(3, 1))]));
    let taken = snapshot(&world, 0);
    for left in ["m0", "m1", "m2"] {
        let lose = ["m0", "m1", "m2"].into_iter().filter(|machine| *machine != left).map(String::from).collect();
        let forecast = foresee(&taken, &WhatIf { lose, seed: 1, ..Default::default() }).unwrap();
        assert_eq!(forecast.waiting, ["shop.wary.1", "shop.wary.2", "shop.wary.3"], "{left} is left: {forecast:?}");
        assert!(forecast.settled_ms.unwrap() > 120_000, "{left} is left: {forecast:?}");
    }
}

#[test]
fn tasks_with_a_replacement_delay_are_foreseen_to_be_replaced() {
    let mut world = cluster(23, &[8, 8, 8]);
    let patient = ServiceSpec { lost_after_ms: Some(90_000), ..service(6, 1) };
    deploy(&mut world, "shop", &app(&[("web", patient)]));
    let forecast = foresee(&snapshot(&world, 0), &lose("m1")).unwrap();
    assert_eq!(forecast.waiting, Vec::<String>::new());
    assert!(forecast.settled_ms.unwrap() > 90_000, "{forecast:?}");
}

#[test]
fn later_scheduled_runs_are_left_out() {
    for overlap in [Overlap::Allow, Overlap::Replace] {
        let mut world = cluster(31, &[8, 8, 8]);
        let report = ServiceSpec {
            command: vec!["sleep".into(), "25000".into()],
            restart: Restart::No,
            schedule: Some(Schedule { cron: "*/30 * * * * *".into(), overlap, ..Default::default() }),
            ..service(1, 5)
        };
        deploy(&mut world, "shop", &app(&[("report", report.clone()), ("web", service(3, 1))]));
        // The next run is due before any simulated change applies.
        until(&mut world, |world| (22_000..24_000).contains(&(world.wall_ms() % 30_000)));
        let taken = snapshot(&world, 0);
        let forecast = foresee(&taken, &WhatIf { seed: 1, ..Default::default() }).unwrap();
        assert_eq!((forecast.under_way, forecast.moves, forecast.settled_ms), (vec![], vec![], None), "{overlap:?}");

        // Scheduled runs use no capacity, including those of a newly deployed app.
        let big = app(&[("big", service(2, 6))]);
        let deploy = vec![("late".into(), app(&[("report", report)])), ("job".into(), big)];
        let forecast = foresee(&taken, &WhatIf { deploy, seed: 1, ..Default::default() }).unwrap();
        assert_eq!(forecast.waiting, Vec::<String>::new(), "{overlap:?}");
        assert_eq!(moved(&forecast), BTreeSet::from(["job.big.1", "job.big.2"].map(String::from)), "{overlap:?}");

        // The run that was active is lost like any other task.
        let (before, _) = placed(&world, 0);
        let (_, machine) = before.iter().find(|(task, _)| task.starts_with("shop.report.")).unwrap();
        let lost: BTreeSet<String> =
            before.iter().filter(|(_, at)| *at == machine).map(|(task, _)| task.clone()).collect();
        let forecast = foresee(&taken, &lose(machine)).unwrap();
        assert_eq!(moved(&forecast), lost, "{overlap:?}");
        assert!(forecast.moves.iter().all(|one| one.to.is_some()) && forecast.settled_ms.is_some(), "{forecast:?}");
    }
}

#[test]
fn a_machine_that_is_down_already_is_left_alone() {
    let mut world = cluster(11, &[8, 8, 8, 8]);
    deploy(&mut world, "shop", &app(&[("web", service(4, 1))]));
    world.crash(3, true);
    world.machines[3].dead = true;
    let end = world.now_ms() + 40_000;
    world.run_until(end);
    let taken = snapshot(&world, 0);
    let forecast = foresee(&taken, &lose("m2")).unwrap();
    assert_eq!(forecast.under_way, []);
    assert!(forecast.moves.iter().all(|one| one.from.as_deref() == Some("m2")), "{:?}", forecast.moves);
    assert_eq!(foresee(&taken, &lose("m3")), Err(ForeseeError::Down("m3".into())));
}

#[test]
fn invalid_changes_are_rejected() {
    let world = cluster(13, &[4, 4, 4]);
    let taken = snapshot(&world, 0);
    let add = |count, like: &str| WhatIf { add: vec![NewMachines { count, like: like.into() }], ..Default::default() };
    let all = WhatIf { lose: ["m0", "m1", "m2"].map(String::from).into(), ..Default::default() };
    let many = app(&[("web", ServiceSpec { replicas: 50_000, ..service(1, 1) })]);
    for (what_if, error) in [
        (lose("m9"), ForeseeError::NoMachine("m9".into(), "m0, m1, m2".into())),
        (add(1, ""), ForeseeError::NoMachine("".into(), "m0, m1, m2".into())),
        (add(9_000, "m1"), ForeseeError::TooManyMachines(9_003)),
        (all, ForeseeError::NobodyLeft("m0, m1, m2".into())),
        (WhatIf { deploy: vec![("a".into(), many)], ..Default::default() }, ForeseeError::TooManyTasks(50_000)),
    ] {
        match (foresee(&taken, &what_if).unwrap_err(), error) {
            // The names are ordered by peer ID.
            (ForeseeError::NoMachine(name, _), ForeseeError::NoMachine(wanted, _)) => assert_eq!(name, wanted),
            (found, wanted) => assert_eq!(found, wanted),
        }
    }
    let empty = Snapshot { records: Vec::new(), ..taken };
    assert_eq!(foresee(&empty, &lose("m1")), Err(ForeseeError::Nobody));
}

#[test]
fn fifty_machines_are_foreseen() {
    let mut world = cluster(17, &[8; 50]);
    deploy(&mut world, "shop", &app(&[("web", service(200, 1))]));
    let began = std::time::Instant::now();
    let forecast = foresee(&snapshot(&world, 9), &lose("m7")).unwrap();
    println!("50 machines: {:?} for {} ms of simulated time", began.elapsed(), forecast.simulated_ms);
    assert_eq!(forecast.waiting, Vec::<String>::new());
    let there = placed(&world, 0).0.into_values().filter(|machine| machine == "m7").count();
    assert_eq!(forecast.moves.len(), there, "{:?}", forecast.moves);
}

/// Times the forecast for the loss of three machines in a large cluster.
fn many(machines: usize, tasks: usize) {
    let mut cluster = LargeCluster::new(1, &InitialState::new(1, machines, tasks, WALL_MS), |_| {});
    cluster.run_for(3_000);
    let view = cluster.brain(5).view(cluster.now());
    let lose: Vec<String> = view.machines().into_iter().take(3).map(|machine| machine.name).collect();
    let rows = view.tasks(&TaskFilter::default());
    let lost = rows.iter().filter(|row| row.machine.as_ref().is_some_and(|machine| lose.contains(machine))).count();
    let taken = view.snapshot();
    drop(cluster);
    let began = std::time::Instant::now();
    let forecast = foresee(&taken, &WhatIf { lose, seed: 1, ..Default::default() }).unwrap();
    println!(
        "{machines} machines, {tasks} tasks: {:.1} s for {:.1} s of simulated time",
        began.elapsed().as_secs_f64(),
        forecast.simulated_ms as f64 / 1000.0
    );
    assert_eq!((forecast.machines, forecast.waiting.len()), (machines, 0));
    assert!(lost > 0);
    assert_eq!(forecast.moves.len(), lost, "{:?}", forecast.moves);
}

#[test]
#[ignore = "slow"]
fn hundreds_of_machines_are_foreseen() {
    many(200, 1_000);
}

#[test]
#[ignore = "a minute or two"]
fn a_thousand_machines_are_foreseen() {
    many(1_000, 10_000);
}

#[test]
fn every_peer_can_explain_a_pending_task() {
    let mut world = cluster(19, &[4, 4, 4]);
    deploy(&mut world, "job", &app(&[("big", service(1, 9))]));
    for at in 0..3 {
        let reported = view(&world, at, |view| view.explain(&Subject::of("job"))).unwrap();
        assert_eq!(reported.services[0].waiting, 1);
        let row = &reported.services[0].machines[0];
        assert_eq!((row.code.as_str(), row.count), ("too-small", 3), "at m{at}: {reported:#?}");
        assert_eq!(reported.by_steward, reported.steward.as_deref() == Some(&*format!("m{at}")));
    }
}

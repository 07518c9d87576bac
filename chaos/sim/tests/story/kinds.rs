//! Tests the kinds of service and their updates: arrays, dependency graphs, schedules, global services and rollouts,
//! including the death of their stewards.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::{
    AppSpec, Batch, CatchUp, Condition, Dependencies, FailureAction, Mode, Overlap, Pace, Resources, Restart,
    RolloutCommand, RolloutPolicy, Schedule, Sequence, ServiceSpec,
};
use rialto_protocol::view::cursor::Cursor;
use rialto_protocol::view::{TaskFilter, View};
use rialto_sim::executor::{PULLED, Phase};
use rialto_sim::invariants::{cron, rollout};
use rialto_sim::network::NetworkConditions;
use rialto_sim::{InjectedBug, World};

/// A formed cluster with a client on its first running machine.
struct TestCluster {
    world: World,
    asked: u64,
}

impl TestCluster {
    fn new(seed: u64, machines: usize) -> Self {
        Self::with_bug(seed, machines, None)
    }

    fn with_bug(seed: u64, machines: usize, plant: Option<BrainBug>) -> Self {
        let mut world = World::new(seed, machines);
        world.plant = plant.map(InjectedBug::Brain);
        world.network.weather = NetworkConditions::FAIR;
        world.gather();
        let mut cluster = Self { world, asked: 0 };
        cluster.run(5_000);
        cluster
    }

    fn view(&self, at: usize) -> Option<View<'_>> {
        let machine = &self.world.machines[at];
        machine.brain.as_ref().map(|brain| brain.view(machine.now(self.world.now_us)))
    }

    /// Returns the view of a running machine.
    fn reader(&self) -> View<'_> {
        (0..self.world.machines.len()).find_map(|at| self.view(at)).expect("some machine runs")
    }

    fn wall(&self) -> u64 {
        self.world.machines[0].now(self.world.now_us).wall
    }

    fn ask(&mut self, make: impl FnOnce(ChangeId, String) -> Request) {
        self.asked += 1;
        let mut id = [7; 16];
        id[..8].copy_from_slice(&self.asked.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        let at = (0..self.world.machines.len()).find(|at| self.world.machines[*at].serves()).expect("one runs");
        let request = make(ChangeId(id), "test".into());
        self.world.ask(at, self.asked, request);
    }

    fn deploy(&mut self, app: &str, services: Vec<(&str, ServiceSpec)>) {
        let services = services.into_iter().map(|(name, service)| (name.to_string(), service)).collect();
        let spec = AppSpec { services, single_run: false };
        self.world.promises.graph.expect(app, &spec);
        let app = app.to_string();
        self.ask(|change, author| Request::Deploy { change, author, app, spec });
    }

    fn order(&mut self, word: RolloutCommand) {
        self.ask(|change, author| Request::Rollout { change, author, app: "shop".into(), service: None, word });
    }

    fn run(&mut self, ms: u64) {
        self.world.run_until(self.world.now_ms() + ms);
        assert_eq!(self.world.promises.violations(), [], "at {} ms", self.world.now_ms());
    }

    fn wait(&mut self, what: &str, within_ms: u64, is_so: impl Fn(&TestCluster) -> bool) -> u64 {
        let began = self.world.now_ms();
        while !is_so(self) {
            assert!(self.world.now_ms() < began + within_ms, "{what}: not within {within_ms} ms: {:?}", self.all());
            self.run(20);
        }
        self.world.now_ms() - began
    }

    fn all(&self) -> Vec<String> {
        let rows = self.reader().tasks(&TaskFilter { all: true, ..TaskFilter::default() });
        let reported =
            rows.iter().map(|row| format!("{} {} {:?} {:?}", row.task, row.state, row.exit_code, row.reason));
        reported.take(40).collect()
    }

    fn running(&self, app: &str, service: &str) -> usize {
        rollout::running(&self.world, app, service)
    }

    /// Counts the containers that each task of a service has had.
    fn runs(&self, app: &str, service: &str) -> BTreeMap<String, usize> {
        let all = self.world.promises.history.all();
        let of = all.filter(|(task, _)| task.app.name == app && task.service == service);
        of.map(|(task, runs)| (task.slot.clone(), runs.len())).collect()
    }

    fn ended(&self, app: &str, service: &str) -> usize {
        let all = self.world.promises.history.all();
        let of = all.filter(|(task, _)| task.app.name == app && task.service == service);
        of.filter(|(_, runs)| runs.iter().any(|run| matches!(run.ended, Some((_, Some(0)))))).count()
    }

    fn steward(&self, app: &str) -> usize {
        let name = self.reader().app(app).and_then(|app| app.steward).expect("it has one");
        self.world.machines.iter().position(|machine| machine.name == name).expect("it is one of them")
    }

    /// Counts the containers that run a version.
    fn of_version(&self, version: &str) -> usize {
        let live = self.world.machines.iter().flat_map(|machine| machine.executor.live.values());
        let of = |one: &&rialto_sim::executor::Container| {
            one.phase == Phase::Running && one.spec.environment.get("VERSION").is_some_and(|held| held == version)
        };
        live.filter(of).count()
    }

    fn phase(&self) -> String {
        let rows = self.reader().rollouts("shop").unwrap_or_default();
        rows.first().map(|row| row.phase.clone()).unwrap_or_default()
    }
}

fn service(replicas: u32, command: &[&str]) -> ServiceSpec {
    ServiceSpec {
        image: "host".into(),
        command: command.iter().map(ToString::to_string).collect(),
        replicas,
        reservations: Resources::of(10, 1 << 20),
        stop_grace_ms: Some(500),
        drain_ms: Some(0),
        ..ServiceSpec::default()
    }
}

fn batch(replicas: u32, command: &[&str]) -> ServiceSpec {
    ServiceSpec { restart: Restart::No, ..service(replicas, command) }
}

fn after(names: &[&str]) -> Dependencies {
    names.iter().map(|name| (name.to_string(), Condition::ServiceCompletedSuccessfully)).collect()
}

#[test]
fn an_array_respects_its_parallelism_and_runs_each_task_once() {
    let mut cluster = TestCluster::new(1, 3);
    let array = ServiceSpec { batch: Batch { parallelism: 4, ..Batch::default() }, ..batch(30, &["sleep", "400"]) };
    cluster.deploy("load", vec![("work", array)]);
    let mut most = 0;
    while cluster.ended("load", "work") < 30 {
        assert!(cluster.world.now_ms() < 120_000, "{:?}", cluster.all());
        cluster.run(20);
        most = most.max(cluster.running("load", "work"));
    }
    assert_eq!(most, 4);
    assert!(cluster.runs("load", "work").values().all(|count| *count == 1));
    let spec = cluster.world.promises.history.all().next().map(|(task, _)| task.slot.clone());
    assert!(spec.is_some());
}

#[test]
fn a_batch_that_is_deployed_again_runs_again() {
    let mut cluster = TestCluster::new(16, 3);
    // The third version equals the first, whose run and outcome are still recorded.
    for (before, version) in ["1", "2", "1"].into_iter().enumerate() {
        let environment = [("VERSION".to_string(), version.to_string())].into();
        let work = ServiceSpec { environment, ..batch(1, &["sleep", "200"]) };
        cluster.deploy("load", vec![("work", work)]);
        let ran = |cluster: &TestCluster| cluster.runs("load", "work").get("1").copied().unwrap_or(0);
        cluster.wait("another run", 20_000, |cluster| ran(cluster) == before + 1);
        cluster.run(10_000);
        assert_eq!((ran(&cluster), cluster.of_version(version)), (before + 1, 0));
    }
}

#[test]
fn retries_are_limited_and_a_missed_deadline_is_a_failure() {
    let mut cluster = TestCluster::new(2, 3);
    let retried = ServiceSpec { batch: Batch { retries: Some(2), ..Batch::default() }, ..batch(1, &["fail", "3"]) };
    let late = Batch { retries: Some(1), deadline_ms: Some(700), ..Batch::default() };
    let overdue = ServiceSpec { batch: late, ..batch(1, &["forever"]) };
    cluster.deploy("load", vec![("fails", retried), ("hangs", overdue)]);
    cluster.run(20_000);
    assert_eq!(cluster.runs("load", "fails")["1"], 3);
    assert_eq!(cluster.runs("load", "hangs")["1"], 2);
    let codes: BTreeSet<Option<i32>> =
        cluster.reader().tasks(&TaskFilter::default()).iter().map(|row| row.exit_code).collect();
    assert_eq!(codes, BTreeSet::from([Some(3), Some(124)]));
    // The failure is final, even under a new steward.
    let steward = cluster.steward("load");
    cluster.world.crash(steward, true);
    cluster.run(40_000);
    assert_eq!((cluster.runs("load", "fails")["1"], cluster.runs("load", "hangs")["1"]), (3, 2));
}

#[test]
fn a_graph_goes_on_under_the_next_steward() {
    let mut cluster = TestCluster::new(3, 5);
    let services = vec![
        ("extract", batch(1, &["sleep", "1000"])),
        ("transform", ServiceSpec { depends_on: after(&["extract"]), ..batch(8, &["sleep", "6000"]) }),
        ("load", ServiceSpec { depends_on: after(&["transform"]), ..batch(1, &["sleep", "500"]) }),
    ];
    cluster.deploy("pipeline", services);
    cluster.wait("the transforms", 20_000, |cluster| cluster.running("pipeline", "transform") == 8);
    let steward = cluster.steward("pipeline");
    cluster.world.crash(steward, true);
    cluster.wait("the load", 120_000, |cluster| cluster.ended("pipeline", "load") == 1);
    cluster.run(2_000);
}

#[test]
fn a_graph_waits_for_a_failed_dependency_and_explains_it() {
    let mut cluster = TestCluster::new(4, 3);
    let load = ServiceSpec { depends_on: after(&["extract"]), ..batch(1, &["true"]) };
    cluster.deploy("pipeline", vec![("extract", batch(1, &["fail", "3"])), ("load", load)]);
    cluster.run(8_000);
    assert!(cluster.runs("pipeline", "load").is_empty());
    let reported = (0..3).filter_map(|at| {
        let view = cluster.view(at)?;
        let explained = view.explain(&rialto_protocol::view::explain::Subject::of("pipeline.load")).ok()?;
        explained.services[0].tasks.first().map(|task| task.why.clone())
    });
    let reported: Vec<String> = reported.collect();
    assert!(reported.iter().any(|why| why.contains("extract.1 exited with code 3")), "{reported:?}");
}

/// Ten layers of ten services with ten tasks each. Each service depends on two of the previous layer.
#[test]
fn a_graph_of_a_thousand_tasks_costs_little() {
    let mut cluster = TestCluster::new(5, 3);
    let name = |layer: u32, at: u32| format!("s{layer}-{at}");
    let mut services = BTreeMap::new();
    for layer in 0..10 {
        for at in 0..10 {
            let before = [name(layer.max(1) - 1, at), name(layer.max(1) - 1, (at + 1) % 10)];
            let depends_on = if layer == 0 { Dependencies::new() } else { after(&[&before[0], &before[1]]) };
            services.insert(name(layer, at), ServiceSpec { depends_on, ..batch(10, &["true"]) });
        }
    }
    let spec = AppSpec { services, single_run: false };
    cluster.world.promises.graph.expect("dag", &spec);
    let began = cpu_ms();
    cluster.ask(|change, author| Request::Deploy { change, author, app: "dag".into(), spec });
    let done = |cluster: &TestCluster| {
        cluster.world.promises.history.all().filter(|(task, _)| task.app.name == "dag").count() == 1_000
    };
    let took = cluster.wait("the last layer", 120_000, done);
    cluster.run(3_000);
    let spent = cpu_ms() - began;
    println!("1000 tasks in ten layers: {took} ms of simulated time, {spent} ms of CPU time for three peers");
    assert!(cluster.world.promises.history.all().all(|(_, runs)| runs.len() == 1));
    // The limit is generous, because shared machines are slower. The printed value is the measurement.
    assert!(spent < 3_000, "{spent} ms for 1000 tasks");
}

/// Returns this thread's CPU time in ms (see proc(5)), which excludes concurrent tests.
fn cpu_ms() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    stat.split_whitespace().next().and_then(|ns| ns.parse::<u64>().ok()).unwrap_or(0) / 1_000_000
}

#[test]
fn a_global_service_runs_on_each_machine_including_new_ones() {
    let mut cluster = TestCluster::new(6, 4);
    // The last machine leaves, and joins again later with an empty disk.
    let agent = ServiceSpec { mode: Mode::Global, ..service(1, &["forever"]) };
    cluster.deploy("agent", vec![("a", agent.clone())]);
    let each = |cluster: &TestCluster, wanted: usize| {
        let on = |machine: &rialto_sim::machine::Machine| machine.executor.of_app("agent");
        let counts: Vec<usize> = cluster.world.machines.iter().map(on).collect();
        counts.iter().all(|count| *count <= 1) && counts.iter().sum::<usize>() == wanted
    };
    cluster.wait("one on each", 10_000, |cluster| each(cluster, 4));
    cluster.world.crash(3, true);
    cluster.run(20_000);
    assert!(each(&cluster, 3), "{:?}", cluster.all());
    cluster.world.start(3);
    cluster.wait("one on the machine that came back", 30_000, |cluster| each(cluster, 4));
    let scale = |cluster: &mut TestCluster, replicas| {
        cluster.ask(|change, author| Request::Scale { change, author, app: "agent".into(), service: None, replicas });
    };
    scale(&mut cluster, 0);
    cluster.wait("it is stopped everywhere", 10_000, |cluster| each(cluster, 0));
    scale(&mut cluster, 1);
    cluster.wait("it is back", 10_000, |cluster| each(cluster, 4));
    let changed = ServiceSpec { environment: BTreeMap::from([("VERSION".into(), "2".into())]), ..agent };
    cluster.deploy("agent", vec![("a", changed)]);
    cluster.wait("all changed", 60_000, |cluster| cluster.of_version("2") == 4 && each(cluster, 4));
}

#[test]
fn machines_of_one_name_have_a_task_each_and_keep_it() {
    let mut cluster = TestCluster::new(6, 3);
    cluster.deploy("agent", vec![("a", ServiceSpec { mode: Mode::Global, ..service(1, &["forever"]) })]);
    let on = |cluster: &TestCluster| -> Vec<Vec<String>> {
        let of = |machine: &rialto_sim::machine::Machine| {
            let live = machine.executor.live.values().filter(|one| one.phase == Phase::Running);
            live.map(|one| one.spec.task.slot.clone()).collect()
        };
        cluster.world.machines.iter().map(of).collect()
    };
    cluster.wait("one on each", 10_000, |cluster| on(cluster).iter().all(|slots| slots.len() == 1));
    // Each machine in turn restarts with another's name, regardless of which has the lower peer ID.
    for (renamed, to) in [(0, 1), (2, 1)] {
        let name = format!("m{to}");
        let description = Description { name: name.clone(), ..cluster.world.machines[renamed].description() };
        cluster.world.machines[renamed].own = Some(description);
        cluster.world.crash(renamed, false);
        cluster.world.start(renamed);
        let apart = format!("{name}-{}", &cluster.world.machines[renamed].id.hex()[..6]);
        cluster.wait("the namesake has its own", 60_000, |cluster| on(cluster)[renamed] == [apart.as_str()]);
        cluster.run(20_000);
        assert_eq!(on(&cluster)[to], [name]);
        assert!(on(&cluster).iter().all(|slots| slots.len() == 1), "{:?}", on(&cluster));
    }
    let runs = cluster.world.promises.history.all().filter(|(task, _)| task.slot == "m1");
    assert_eq!(runs.map(|(_, runs)| runs.len()).sum::<usize>(), 1, "its task was not disturbed");
}

fn every_5_s(catch_up: CatchUp, overlap: Overlap) -> Schedule {
    Schedule { cron: "*/5 * * * * *".into(), catch_up, overlap, ..Schedule::default() }
}

#[test]
fn a_schedule_runs_once_at_each_scheduled_time() {
    let mut cluster = TestCluster::new(7, 3);
    let schedule = every_5_s(CatchUp::All, Overlap::Allow);
    let from = cluster.wall() + 100;
    cluster.deploy(
        "nightly",
        vec![("job", ServiceSpec { schedule: Some(schedule.clone()), ..batch(1, &["sleep", "200"]) })],
    );
    cluster.run(300_000);
    let until = cluster.wall() - 2_000;
    let found = cron::faults(&cluster.world, cluster.reader(), ("nightly", "job"), &schedule, (from, until), &[]);
    assert_eq!(found, [""; 0]);
}

fn survives(plant: Option<BrainBug>) -> Vec<String> {
    let mut cluster = TestCluster::with_bug(8, 5, plant);
    let schedule = every_5_s(CatchUp::All, Overlap::Allow);
    let from = cluster.wall() + 100;
    cluster.deploy(
        "nightly",
        vec![("job", ServiceSpec { schedule: Some(schedule.clone()), ..batch(1, &["sleep", "200"]) })],
    );
    let mut broken = Vec::new();
    for _ in 0..3 {
        cluster.run(40_000);
        let steward = cluster.steward("nightly");
        let began = cluster.wall();
        cluster.world.crash(steward, true);
        cluster.run(45_000);
        cluster.world.start(steward);
        cluster.run(15_000);
        broken.push((began - 1_000, cluster.wall()));
    }
    cluster.run(60_000);
    let until = cluster.wall() - 2_000;
    cron::faults(&cluster.world, cluster.reader(), ("nightly", "job"), &schedule, (from, until), &broken)
}

#[test]
fn no_scheduled_time_is_skipped_when_stewards_die_and_the_injected_bug_is_detected() {
    assert_eq!(survives(None), [""; 0]);
    assert!(survives(Some(BrainBug::ForgetInstants)).iter().any(|fault| fault.contains("was never run")));
}

#[test]
fn both_sides_of_a_partition_run_a_schedule_and_duplicates_are_logged() {
    let mut cluster = TestCluster::new(9, 4);
    let schedule = every_5_s(CatchUp::All, Overlap::Allow);
    let from = cluster.wall() + 100;
    cluster.deploy(
        "nightly",
        vec![("job", ServiceSpec { schedule: Some(schedule.clone()), ..batch(1, &["sleep", "200"]) })],
    );
    cluster.run(30_000);
    let began = cluster.wall();
    for (one, other) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        cluster.world.network.cut(one, other);
        cluster.world.network.cut(other, one);
    }
    cluster.world.notice_cuts();
    cluster.run(90_000);
    cluster.world.network.mend_all();
    cluster.run(60_000);
    let broken = [(began - 6_000, cluster.wall())];
    cluster.run(30_000);
    let until = cluster.wall() - 2_000;
    let found = cron::faults(&cluster.world, cluster.reader(), ("nightly", "job"), &schedule, (from, until), &broken);
    assert_eq!(found, [""; 0]);
}

#[test]
fn overlapping_runs_are_allowed_skipped_or_replaced() {
    for (overlap, most, least, live) in
        [(Overlap::Allow, 12, 10, 3), (Overlap::Forbid, 5, 3, 1), (Overlap::Replace, 12, 9, 1)]
    {
        let mut cluster = TestCluster::new(10, 3);
        let schedule = every_5_s(CatchUp::Last, overlap);
        cluster.deploy(
            "nightly",
            vec![("job", ServiceSpec { schedule: Some(schedule), ..batch(1, &["sleep", "12000"]) })],
        );
        let mut seen = 0;
        for _ in 0..600 {
            cluster.run(100);
            seen = seen.max(cluster.running("nightly", "job"));
        }
        let runs = cluster.runs("nightly", "job");
        assert!((least..=most).contains(&runs.len()), "{overlap:?}: {runs:?}");
        assert_eq!(seen, live, "{overlap:?}");
        if overlap == Overlap::Forbid {
            let reported = cluster.reader().events("nightly");
            assert!(
                reported.iter().any(|event| event.what == "missed" && event.text.contains("was still active")),
                "{reported:?}"
            );
        }
    }
}

#[test]
fn a_schedule_goes_on_without_the_machine_of_its_last_run() {
    let mut cluster = TestCluster::new(17, 4);
    let job = ServiceSpec { schedule: Some(every_5_s(CatchUp::Last, Overlap::Replace)), ..batch(1, &["forever"]) };
    cluster.deploy("nightly", vec![("job", job)]);
    let holder =
        |cluster: &TestCluster| cluster.world.machines.iter().position(|machine| !machine.executor.live.is_empty());
    cluster.wait("a run", 30_000, |cluster| holder(cluster).is_some());
    let machine = holder(&cluster).expect("one runs it");
    cluster.world.crash(machine, false);
    let before = cluster.runs("nightly", "job").len();
    cluster.run(120_000);
    assert!(cluster.runs("nightly", "job").len() > before + 5, "{:?}", cluster.all());
}

#[test]
fn a_revision_with_unmet_dependencies_replaces_no_task() {
    let mut cluster = TestCluster::new(18, 3);
    let web = |version: &str| ServiceSpec {
        depends_on: after(&["migrate"]),
        environment: [("VERSION".to_string(), version.to_string())].into(),
        ..service(3, &["forever"])
    };
    cluster.deploy("shop", vec![("migrate", batch(1, &["true"])), ("web", web("1"))]);
    cluster.wait("the first", 30_000, |cluster| cluster.of_version("1") == 3);
    cluster.deploy("shop", vec![("migrate", batch(1, &["fail", "3"])), ("web", web("2"))]);
    cluster.run(60_000);
    assert_eq!((cluster.of_version("1"), cluster.of_version("2")), (3, 0), "{:?}", cluster.all());
    cluster.deploy("shop", vec![("migrate", batch(1, &["sleep", "300"])), ("web", web("3"))]);
    cluster.wait("the third", 60_000, |cluster| cluster.of_version("3") == 3);
}

#[test]
fn old_tasks_are_restored_while_a_new_revision_waits_for_its_dependency() {
    let mut cluster = TestCluster::new(22, 4);
    let web = |version: &str| ServiceSpec {
        depends_on: after(&["migrate"]),
        environment: [("VERSION".to_string(), version.to_string())].into(),
        ..service(4, &["forever"])
    };
    cluster.deploy("shop", vec![("migrate", batch(1, &["true"])), ("web", web("1"))]);
    cluster.wait("the first", 30_000, |cluster| cluster.of_version("1") == 4);
    cluster.deploy("shop", vec![("migrate", batch(1, &["fail", "3"])), ("web", web("2"))]);
    cluster.run(10_000);
    cluster.world.crash(3, true);
    cluster.run(1_000);
    assert!(cluster.of_version("1") < 4, "some were there");
    cluster.wait("the first again", 60_000, |cluster| cluster.of_version("1") == 4);
    // A drain also moves the old tasks elsewhere.
    cluster.world.ask(2, 9_999, Request::Drain { on: true });
    let stays =
        |cluster: &TestCluster| cluster.world.machines[2].executor.live.is_empty() && cluster.of_version("1") == 4;
    cluster.wait("the first elsewhere", 120_000, stays);
    assert_eq!(cluster.of_version("2"), 0);
}

#[test]
fn a_manual_run_runs_once() {
    let mut cluster = TestCluster::new(11, 3);
    let nightly = Schedule { cron: "@yearly".into(), ..Schedule::default() };
    let report = ServiceSpec { schedule: Some(nightly), ..batch(2, &["sleep", "100"]) };
    cluster.deploy("shop", vec![("report", report), ("web", service(1, &["forever"]))]);
    cluster.run(3_000);
    assert!(cluster.runs("shop", "report").is_empty());
    cluster.ask(|change, author| Request::Run { change, author, app: "shop".into(), service: "report".into() });
    cluster.ask(|change, author| Request::Run { change, author, app: "shop".into(), service: "web".into() });
    cluster.wait("the run", 10_000, |cluster| cluster.ended("shop", "report") == 2);
    let steward = cluster.steward("shop");
    cluster.world.crash(steward, false);
    cluster.run(20_000);
    let runs = cluster.runs("shop", "report");
    assert!(runs.len() == 2 && runs.keys().all(|slot| slot.starts_with('r')) && runs.values().all(|count| *count == 1));
    assert!(cluster.runs("shop", "web").len() == 1, "a long-running service is not run again");
}

#[test]
fn a_run_keeps_its_initial_size() {
    let mut cluster = TestCluster::new(19, 3);
    let nightly = Schedule { since: cluster.wall(), ..every_5_s(CatchUp::All, Overlap::Allow) };
    let report = |replicas: u32| batch(replicas, &["sleep", "200"]);
    let job = |replicas: u32| ServiceSpec { schedule: Some(nightly.clone()), ..report(replicas) };
    cluster.deploy("shop", vec![("report", report(1)), ("job", job(1))]);
    cluster.ask(|change, author| Request::Run { change, author, app: "shop".into(), service: "report".into() });
    cluster
        .wait("the runs", 30_000, |cluster| cluster.ended("shop", "report") == 2 && cluster.ended("shop", "job") >= 2);
    let before = cluster.runs("shop", "job");
    cluster.deploy("shop", vec![("report", report(3)), ("job", job(2))]);
    cluster.wait("larger runs", 30_000, |cluster| {
        let jobs = cluster.runs("shop", "job");
        cluster.ended("shop", "report") == 4 && jobs.keys().filter(|slot| slot.ends_with("-2")).count() >= 2
    });
    let (reports, jobs) = (cluster.runs("shop", "report"), cluster.runs("shop", "job"));
    assert_eq!(reports.keys().filter(|slot| slot.starts_with('r')).count(), 1, "{reports:?}");
    assert!(reports.values().chain(jobs.values()).all(|count| *count == 1), "{reports:?} {jobs:?}");
    assert!(before.keys().all(|slot| !jobs.contains_key(&format!("{slot}-1"))), "{jobs:?}");
}

fn web(version: &str, policy: RolloutPolicy) -> ServiceSpec {
    let environment = BTreeMap::from([("VERSION".to_string(), version.to_string())]);
    ServiceSpec { environment, rollout: policy, ..service(6, &["forever"]) }
}

fn pace(pace: Pace) -> RolloutPolicy {
    RolloutPolicy { update: Some(Pace { monitor_ms: 1_000, ..pace }), ..RolloutPolicy::default() }
}

/// Updates six tasks, two at a time, and fails if too few ever run. With `dies`, the steward dies during the rollout.
fn changed(plant: Option<BrainBug>, order: Sequence, dies: bool) -> Result<(), String> {
    let mut cluster = TestCluster::with_bug(12, 5, plant);
    let policy = pace(Pace { parallelism: 2, order, ..Pace::default() });
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    let at_once = if order == Sequence::StartFirst { 0 } else { 2 };
    cluster.deploy("shop", vec![("web", web("2", policy))]);
    let mut died = false;
    let until = cluster.world.now_ms() + 120_000;
    while cluster.of_version("2") < 6 && cluster.world.now_ms() < until {
        cluster.run(10);
        if !died {
            rollout::too_few(&cluster.world, "shop", "web", 6, at_once)?;
        }
        if dies && !died && cluster.of_version("2") >= 2 {
            died = true;
            let steward = cluster.steward("shop");
            cluster.world.crash(steward, false);
        }
    }
    cluster.wait("it to be done", 60_000, |cluster| cluster.phase() == "done");
    match cluster.of_version("2") {
        6 => Ok(()),
        other => Err(format!("{other} are changed")),
    }
}

#[test]
fn a_rollout_keeps_enough_tasks_and_the_injected_bug_is_detected() {
    assert_eq!(changed(None, Sequence::StopFirst, false), Ok(()));
    assert_eq!(changed(None, Sequence::StartFirst, false), Ok(()));
    assert_eq!(changed(None, Sequence::StopFirst, true), Ok(()));
    assert!(changed(Some(BrainBug::RollAllAtOnce), Sequence::StopFirst, false).is_err());
}

#[test]
fn unhealthy_new_tasks_are_limited_by_the_parallelism() {
    for order in [Sequence::StartFirst, Sequence::StopFirst] {
        let mut cluster = TestCluster::new(15, 5);
        let policy = pace(Pace { parallelism: 2, order, ..Pace::default() });
        cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
        cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
        let ailing = ServiceSpec { command: vec!["ails".into()], ..web("2", policy) };
        cluster.deploy("shop", vec![("web", ailing)]);
        cluster.wait("two are new", 20_000, |cluster| cluster.of_version("2") == 2);
        cluster.run(30_000);
        let old = if order == Sequence::StartFirst { 6 } else { 4 };
        assert_eq!((cluster.of_version("2"), cluster.of_version("1")), (2, old), "{order:?}");
    }
}

#[test]
fn canaries_wait_for_promotion_and_a_pause_holds() {
    let mut cluster = TestCluster::new(13, 3);
    let policy = RolloutPolicy { canary: 2, ..pace(Pace { parallelism: 3, ..Pace::default() }) };
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    cluster.deploy("shop", vec![("web", web("2", policy))]);
    cluster.wait("canaries", 20_000, |cluster| cluster.phase() == "canary");
    // This exceeds the progress deadline, which does not apply while a rollout waits for an operator.
    cluster.run(700_000);
    assert_eq!((cluster.of_version("2"), cluster.of_version("1")), (2, 4));
    cluster.order(RolloutCommand::Pause);
    cluster.wait("a pause", 10_000, |cluster| cluster.phase() == "paused");
    cluster.order(RolloutCommand::Resume);
    cluster.wait("its canaries again", 10_000, |cluster| cluster.phase() == "canary");
    cluster.order(RolloutCommand::Promote);
    cluster.wait("all", 40_000, |cluster| cluster.of_version("2") == 6 && cluster.phase() == "done");
    cluster.order(RolloutCommand::Back);
    cluster.wait("the previous version", 60_000, |cluster| cluster.of_version("1") == 6 && cluster.phase() == "done");
}

#[test]
fn a_rollout_can_be_rolled_back_before_its_steward_has_recorded_it() {
    let mut cluster = TestCluster::new(24, 3);
    let policy = pace(Pace::default());
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    cluster.run(5_000);
    // The first rollback has only the document to go by. The second also has the previous rollout's record.
    for _ in 0..2 {
        cluster.deploy("shop", vec![("web", web("2", policy.clone()))]);
        let (app, service) = ("shop".to_string(), Some("web".to_string()));
        cluster.ask(|change, author| Request::Rollout { change, author, app, service, word: RolloutCommand::Back });
        let reads = |cluster: &TestCluster| {
            cluster.reader().app("shop").unwrap().spec.services["web"].environment["VERSION"].clone()
        };
        cluster.wait("the previous version", 1_000, |cluster| reads(cluster) == "1");
        cluster.wait("all as before", 60_000, |cluster| cluster.of_version("1") == 6 && cluster.of_version("2") == 0);
        cluster.run(10_000);
        assert_eq!((cluster.of_version("1"), reads(&cluster)), (6, "1".to_string()));
    }
}

#[test]
fn tasks_lost_during_a_waiting_rollout_return_with_their_old_version() {
    let mut cluster = TestCluster::new(20, 4);
    let policy = RolloutPolicy { canary: 1, ..pace(Pace::default()) };
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    cluster.deploy("shop", vec![("web", web("2", policy))]);
    cluster.wait("a canary", 20_000, |cluster| cluster.phase() == "canary");
    let has_old = |cluster: &TestCluster, at: usize| {
        let live = cluster.world.machines[at].executor.live.values();
        live.filter(|one| one.spec.environment.get("VERSION").is_some_and(|held| held == "1")).count()
    };
    let steward = cluster.steward("shop");
    let dies = (0..4).find(|at| *at != steward && has_old(&cluster, *at) > 0).expect("old ones are on several");
    let left = 5 - has_old(&cluster, dies);
    cluster.world.crash(dies, true);
    cluster.wait("them to be gone", 1_000, |cluster| cluster.of_version("1") <= left);
    cluster.wait("them to be back", 120_000, |cluster| cluster.of_version("1") + cluster.of_version("2") == 6);
    cluster.run(5_000);
    let (old, new) = (cluster.of_version("1"), cluster.of_version("2"));
    assert!(new <= 1 && old >= 5, "{old} old and {new} new");
    // A drain does not wait for promotion either.
    let full = (0..4).find(|at| *at != steward && *at != dies && has_old(&cluster, *at) > 0).expect("some are there");
    cluster.world.ask(full, 1_000, Request::Drain { on: true });
    cluster.wait("an empty machine", 60_000, |cluster| has_old(cluster, full) == 0);
    cluster.wait("all to be elsewhere", 60_000, |cluster| cluster.of_version("1") + cluster.of_version("2") == 6);
    assert!(cluster.of_version("1") >= 5);
}

#[test]
fn a_drain_finishes_although_a_task_elsewhere_keeps_failing() {
    let mut cluster = TestCluster::new(22, 4);
    let policy = pace(Pace { failure_action: FailureAction::Pause, ..Pace::default() });
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    let command = ["fail", "3"].map(String::from).to_vec();
    cluster.deploy("shop", vec![("web", ServiceSpec { command, ..web("2", policy) })]);
    cluster.wait("a failure", 40_000, |cluster| cluster.phase() == "failed");
    cluster.run(20_000);
    let steward = cluster.steward("shop");
    let full = (0..4).find(|at| *at != steward && cluster.world.machines[*at].executor.of_app("shop") > 0);
    let full = full.expect("some are there");
    cluster.world.ask(full, 1_000, Request::Drain { on: true });
    cluster.wait("an empty machine", 120_000, |cluster| cluster.world.machines[full].executor.live.is_empty());
    cluster.wait("all but one elsewhere", 60_000, |cluster| cluster.of_version("1") == 5);
}

#[test]
fn the_remaining_steward_decides_the_rollout_state_after_a_partition() {
    let mut cluster = TestCluster::new(23, 4);
    let policy = pace(Pace { delay_ms: 4_000, ..Pace::default() });
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    cluster.deploy("shop", vec![("web", web("2", policy))]);
    cluster.wait("one", 20_000, |cluster| cluster.of_version("2") >= 1);
    // Each side continues the rollout with its own steward and records its state.
    for (one, other) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        cluster.world.network.cut(one, other);
        cluster.world.network.cut(other, one);
    }
    cluster.world.notice_cuts();
    for cycle in 0..4 {
        cluster.run(20_000);
        let at = if cycle % 2 == 0 { 0 } else { 2 };
        cluster.world.ask(
            at,
            2_000 + cycle,
            Request::Scale {
                change: ChangeId([cycle as u8 + 100; 16]),
                author: "test".into(),
                app: "shop".into(),
                service: None,
                replicas: 6 + cycle as u32 % 2,
            },
        );
    }
    cluster.world.network.mend_all();
    cluster.wait("all peers agree on the phase", 120_000, |cluster| {
        (0..4).all(|at| {
            let rows = cluster.view(at).and_then(|view| view.rollouts("shop")).unwrap_or_default();
            rows.first().is_some_and(|row| row.phase == "done")
        })
    });
}

#[test]
fn a_schedule_starts_at_the_deploy_time_of_the_majority_of_clocks() {
    let mut cluster = TestCluster::new(24, 5);
    // The peer that receives the deploy has a clock that is an hour behind.
    let at = 0;
    cluster.world.machines[at].wall_offset_ms = -3_600_000;
    cluster.run(20_000);
    let job = ServiceSpec { schedule: Some(every_5_s(CatchUp::All, Overlap::Allow)), ..batch(1, &["true"]) };
    cluster.deploy("nightly", vec![("job", job)]);
    cluster.run(30_000);
    let runs = cluster.runs("nightly", "job").len();
    assert!((4..=8).contains(&runs), "{runs} runs in half a minute");
}

#[test]
fn a_redeployed_revision_gets_a_fresh_rollout() {
    let mut cluster = TestCluster::new(21, 3);
    let policy = pace(Pace { failure_action: FailureAction::Pause, ..Pace::default() });
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    // The revision fails for a while, like a service whose dependency is missing.
    let broken = |cluster: &mut TestCluster, command: &[&str]| {
        let command = command.iter().map(ToString::to_string).collect();
        let broken = ServiceSpec { command, ..web("2", policy.clone()) };
        cluster.deploy("shop", vec![("web", broken)]);
    };
    broken(&mut cluster, &["fail", "3"]);
    cluster.wait("a failure", 40_000, |cluster| cluster.phase() == "failed");
    cluster.order(RolloutCommand::Pause);
    cluster.wait("a pause", 10_000, |cluster| cluster.phase() == "paused");
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the previous version", 60_000, |cluster| cluster.of_version("1") == 6 && cluster.phase() == "done");
    broken(&mut cluster, &["fail", "3"]);
    // The first rollout's pause and failures do not carry over.
    cluster.wait("a failure of its own", 40_000, |cluster| cluster.of_version("1") == 5 && cluster.phase() == "failed");
    cluster.run(5_000);
    assert_eq!((cluster.of_version("1"), cluster.phase().as_str()), (5, "failed"));
}

#[test]
fn a_failed_rollout_is_rolled_back_or_paused() {
    for (failure_action, phase, back) in [(FailureAction::Rollback, "done", 6), (FailureAction::Pause, "failed", 5)] {
        let mut cluster = TestCluster::new(14, 3);
        let policy = pace(Pace { failure_action, ..Pace::default() });
        cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
        cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
        let broken = ServiceSpec { command: vec!["fail".into(), "3".into()], ..web("2", policy) };
        cluster.deploy("shop", vec![("web", broken)]);
        let mut least = 6;
        let until = cluster.world.now_ms() + 40_000;
        while cluster.world.now_ms() < until {
            cluster.run(20);
            least = least.min(cluster.of_version("1"));
        }
        assert_eq!((cluster.phase().as_str(), cluster.of_version("1")), (phase, back), "{:?}", cluster.all());
        assert!(least >= 5, "only {least} ran");
        let reported = cluster.reader().events("shop");
        assert!(
            reported.iter().any(|event| event.what == "rollout" && event.text.contains("1 of 6 tasks failed")),
            "{reported:?}"
        );
    }
}

#[test]
fn a_stalled_rollout_fails_without_an_update_policy() {
    let mut cluster = TestCluster::new(25, 4);
    let policy = RolloutPolicy { progress_deadline_ms: Some(30_000), ..RolloutPolicy::default() };
    cluster.deploy("shop", vec![("web", web("1", policy.clone()))]);
    cluster.wait("the first", 20_000, |cluster| cluster.of_version("1") == 6);
    let command = ["fail", "3"].map(String::from).to_vec();
    cluster.deploy("shop", vec![("web", ServiceSpec { command, ..web("2", policy) })]);
    cluster.run(25_000);
    assert_eq!(cluster.phase(), "going");
    cluster.wait("its deadline", 15_000, |cluster| cluster.phase() == "failed");
    // The other peers must receive the failure before the steward dies.
    cluster.run(1_000);
    // The next steward does not restart the rollout, and lost tasks return with their old version.
    let left = cluster.of_version("1");
    let steward = cluster.steward("shop");
    cluster.world.crash(steward, true);
    cluster.run(60_000);
    assert_eq!((cluster.phase().as_str(), cluster.of_version("1")), ("failed", left), "{:?}", cluster.all());
    assert!(left >= 4, "{left}");
}

#[test]
fn all_peers_have_the_same_event_log_and_it_outlives_its_writer() {
    let mut cluster = TestCluster::new(15, 3);
    cluster.deploy("shop", vec![("web", web("1", RolloutPolicy::default()))]);
    cluster.run(10_000);
    let logs: Vec<_> = (0..3).map(|at| cluster.view(at).unwrap().events("shop")).collect();
    assert!(logs[0].iter().any(|event| event.what == "deployed" && event.text.contains("test")));
    assert_eq!((&logs[0], &logs[0]), (&logs[1], &logs[2]));
    cluster.world.crash(0, true);
    cluster.run(15_000);
    let later = cluster.reader().events("shop");
    assert!(logs[0].iter().all(|event| later.contains(event)));
    let last = &logs[0].last().unwrap().id;
    assert_eq!(Cursor::of(last).read(later.clone()).len(), later.len() - logs[0].len());
}

#[test]
fn resolving_an_image_digest_late_restarts_nothing() {
    const NAME: &str = "r.example/web:1";
    let mut cluster = TestCluster::new(25, 3);
    let web = |replicas| ServiceSpec { image: NAME.into(), ..service(replicas, &["forever"]) };
    let app = |replicas| AppSpec { services: [("web".to_string(), web(replicas))].into(), single_run: false };
    let asked = |cluster: &TestCluster, fresh| cluster.reader().names_to_ask("shop", &app(3), fresh).len();
    assert_eq!(asked(&cluster, false), 1, "a registry may know a digest that no peer knows");
    // The registry did not respond.
    cluster.deploy("shop", vec![("web", web(3))]);
    cluster.wait("three tasks", 20_000, |cluster| cluster.running("shop", "web") == 3);
    cluster.run(2_000);
    let image = |digest: &str, brought| Request::Image {
        name: NAME.into(),
        digest: digest.into(),
        bytes: 1,
        layers: Vec::new(),
        present: true,
        brought,
    };
    cluster.ask(|_, _| image(PULLED, false));
    cluster.run(2_000);
    assert_eq!((asked(&cluster, false), asked(&cluster, true)), (0, 1));
    cluster.deploy("shop", vec![("web", web(3))]);
    cluster.run(10_000);
    assert!(cluster.runs("shop", "web").values().all(|runs| *runs == 1), "{:?}", cluster.all());
    // Another image with this name is imported. New replicas still use the digest of the existing ones.
    cluster.ask(|_, _| image("sha256:02", true));
    cluster.run(2_000);
    cluster.deploy("shop", vec![("web", web(5))]);
    cluster.wait("five tasks", 20_000, |cluster| cluster.running("shop", "web") == 5);
    let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
    let others = live.filter(|one| one.spec.image_digest.as_deref().is_some_and(|digest| digest != PULLED)).count();
    assert_eq!((others, cluster.runs("shop", "web").len()), (0, 5));
    // Resolving the name again changes the app only if the digest differs from the running one.
    let reported = |digest: &str| {
        let reported = [(NAME.to_string(), digest.to_string())].into();
        cluster.reader().with_told("shop", app(5), true, &reported).services["web"].image_digest.clone()
    };
    assert_eq!((reported(PULLED), reported("sha256:02")), (None, Some("sha256:02".into())));
}

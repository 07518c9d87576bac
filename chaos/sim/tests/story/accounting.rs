//! Tests the history of runs and hours. Each machine has the daemon's recorder, and a list stands for its files.

use std::collections::{BTreeMap, BTreeSet};

use rialto_operations::history::{Batch, RUNS_MAX, Recorder, RunHistoryQuery, RunHistoryRow, RunSelection, Totals};
use rialto_protocol::Input;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::facts::News;
use rialto_protocol::model::{AppSpec, Resources, ServiceSpec};
use rialto_sim::duties::runs::{Run, task};
use rialto_sim::executor::Phase;
use rialto_sim::holds::job;
use rialto_sim::test_cluster::{TestCluster, service};

/// The daemon reviews its news this often, in ms.
const STEP_MS: u64 = 1_000;
const STEPS_PER_HOUR: f64 = 3_600.0;

/// CPU, GiB and GPU hours by user.
type HoursByUser = BTreeMap<String, [f64; 3]>;

/// A cluster whose machines keep a history.
struct Recorded {
    cluster: TestCluster,
    /// The recorders of the daemons that run.
    recorders: BTreeMap<usize, Recorder>,
    /// What the machines have written.
    files: Vec<(usize, Batch)>,
}

impl Recorded {
    fn new(cluster: TestCluster) -> Self {
        let machines = cluster.world.machines.len();
        let mut recorded = Self { cluster, recorders: BTreeMap::new(), files: Vec::new() };
        (0..machines).for_each(|at| recorded.start(at, false));
        recorded
    }

    /// Starts a daemon. With the injected bug `ignores_files`, it does not look where its charges have ended.
    fn start(&mut self, at: usize, ignores_files: bool) {
        let mut stored_until = BTreeMap::new();
        for (_, batch) in self.files.iter().filter(|(writer, _)| *writer == at && !ignores_files) {
            for ((namespace, _), lines) in &batch.charges {
                stored_until.extend(lines.last().map(|line| (namespace.clone(), line.entry.to)));
            }
        }
        self.cluster.world.start(at);
        self.cluster.world.news.insert(at, News::default());
        self.recorders.insert(at, Recorder::resume(stored_until));
    }

    fn crash(&mut self, at: usize, loses_power: bool) {
        self.cluster.world.crash(at, loses_power);
        self.recorders.remove(&at);
    }

    fn step(&mut self) {
        self.cluster.run(STEP_MS);
        for (&at, recorder) in &mut self.recorders {
            let news = self.cluster.world.news.insert(at, News::default()).unwrap();
            let now = self.cluster.world.machines[at].now(self.cluster.world.now_us);
            recorder.review(&self.cluster.view(at), news, now);
            if recorder.is_batch_due(now) {
                self.files.push((at, recorder.take(now, false)));
            }
        }
    }

    fn run(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
    }

    /// What a query finds on all machines.
    fn batches(&self) -> Vec<Batch> {
        let world = &self.cluster.world;
        let unwritten =
            self.recorders.iter().map(|(at, recorder)| recorder.unwritten(world.machines[*at].now(world.now_us)));
        self.files.iter().map(|(_, batch)| batch.clone()).chain(unwritten).collect()
    }

    fn hours(&self) -> HoursByUser {
        let mut totals = Totals::default();
        for ((namespace, _), lines) in self.batches().into_iter().flat_map(|batch| batch.charges) {
            lines.into_iter().for_each(|line| totals.add_charge(&namespace, line.entry, 0));
        }
        let mut hours = HoursByUser::new();
        for row in totals.into_rows() {
            let amounts = [row.hours.cpu_hours, row.hours.memory_gib_hours, row.hours.gpu_hours];
            hours.insert(row.user.unwrap_or_default(), amounts);
        }
        hours
    }

    fn ended_runs(&self) -> Vec<RunHistoryRow> {
        let mut query = RunHistoryQuery::default();
        query.limit = Some(RUNS_MAX);
        let mut selection = RunSelection::new(query, 0);
        let lines = self.batches().into_iter().flat_map(|batch| batch.runs.into_values().flatten());
        lines.for_each(|line| selection.offer(line.entry));
        selection.into_history(self.cluster.world.wall_ms()).runs
    }
}

/// Runs a service with a share of a GPU, and a single run each minute. One daemon is away for ten minutes, and later a
/// machine. Returns the hours for which the containers have really run, too.
fn work_under_faults(minutes: u64, ignores_files: bool) -> (Recorded, HoursByUser) {
    let mut capacity = Resources::of(4_000, 1 << 30);
    capacity.set("gpu_milli:0", 1_000);
    let mut recorded = Recorded::new(TestCluster::with_capacity(1, 4, &capacity));

    let mut web = service(4, 500);
    web.reservations.set("gpu_milli", 750);
    recorded.cluster.deploy("shop", vec![("web", web)]);

    let mut truth = HoursByUser::new();
    for minute in 0..minutes + 5 {
        if minute < minutes {
            let run = Run::new(&format!("run-{minute}"), task(100_000));
            recorded.cluster.world.submit(0, minute + 1_000, run.deploy());
        }
        for (at, down_at, loses_power) in [(1, minutes / 4, false), (2, minutes / 2, true)] {
            if minute == down_at {
                recorded.crash(at, loses_power);
            } else if minute == down_at + 10 {
                recorded.start(at, ignores_files);
            }
        }

        for _ in 0..60_000 / STEP_MS {
            recorded.step();
            let containers = recorded.cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
            for container in containers.filter(|container| container.phase == Phase::Running) {
                let is_service = container.spec.task.app.name == "shop";
                let (user, cpus, gpus) = if is_service { ("test", 0.5, 0.75) } else { ("ada", 0.01, 0.0) };
                let sums = truth.entry(user.into()).or_default();
                for (sum, size) in sums.iter_mut().zip([cpus, 1.0 / 1_024.0, gpus]) {
                    *sum += size / STEPS_PER_HOUR;
                }
            }
        }
    }
    (recorded, truth)
}

#[test]
fn the_hours_are_within_one_percent_and_each_run_is_listed_once() {
    let (recorded, truth) = work_under_faults(240, false);
    let hours = recorded.hours();
    assert_eq!(hours.keys().collect::<Vec<_>>(), ["ada", "test"]);
    for (user, amounts) in &hours {
        let is_close = amounts.iter().zip(truth[user]).all(|(found, real)| (found - real).abs() <= real / 100.0);
        assert!(is_close, "{hours:?} instead of {truth:?}");
    }

    // The ledger has dropped most of these runs by now.
    let runs = recorded.ended_runs();
    let names: BTreeSet<&str> = runs.iter().map(|row| row.run.as_str()).collect();
    assert_eq!((runs.len(), names.len()), (240, 240));

    // Only the runs near a fault may have failed or waited.
    let is_plain = |row: &&RunHistoryRow| {
        let took_its_time = row.duration_ms.is_some_and(|ms| ms.abs_diff(100_000) < 2_000);
        row.state == "succeeded" && row.user.as_deref() == Some("ada") && took_its_time
    };
    assert!(runs.iter().filter(is_plain).count() >= 232, "{runs:#?}");
}

#[test]
fn a_daemon_that_ignores_its_files_charges_too_much() {
    let (recorded, truth) = work_under_faults(60, true);
    assert!(recorded.hours()["test"][0] > truth["test"][0] * 1.01);
}

#[test]
fn confined_runs_are_recorded_even_if_they_are_removed_at_once() {
    let mut recorded = Recorded::new(TestCluster::new(2, 8));
    for at in 0..8 {
        recorded.cluster.world.tell(at, Input::ConfineRuns(None));
    }

    // No recorder looks until the removal.
    let kept = Run::new("kept", task(500));
    let removed = Run::new("removed", task(500));
    recorded.cluster.world.submit(0, 1, kept.deploy());
    recorded.cluster.world.submit(0, 2, removed.deploy());
    recorded.cluster.run(2_000);
    assert!(!removed.in_stage(&recorded.cluster.world, "confined").is_empty());
    recorded.cluster.world.submit(0, 3, removed.remove());
    recorded.run(60_000);

    let runs = recorded.ended_runs();
    let results: BTreeSet<String> = runs.iter().map(|row| format!("{} {}", row.run, row.state)).collect();
    assert_eq!(Vec::from_iter(results), ["kept succeeded", "removed succeeded"]);
    assert!(recorded.hours()["ada"][0] > 0.0);
    assert!(recorded.recorders.values().all(|recorder| recorder.deadline().is_none()), "an idle peer waits");
}

#[test]
fn a_queued_run_has_its_place_and_is_cancelled_by_its_removal() {
    let mut recorded = Recorded::new(TestCluster::new(3, 3));
    recorded.cluster.deploy("filler", vec![("web", service(3, 3_000))]);
    recorded.cluster.wait("the machines are full", 30_000, |cluster| cluster.running("filler") == 3);

    let large = ServiceSpec { reservations: Resources::of(2_000, 1 << 20), ..task(100) };
    let runs = ["first", "second"].map(|name| Run::new(name, large.clone()));
    for (ticket, run) in (100..).zip(&runs) {
        recorded.cluster.world.submit(0, ticket, run.deploy());
        recorded.run(10_000);
    }
    let open = recorded.cluster.view(1).run_facts(None);
    let places: BTreeMap<&str, Option<u32>> = open.iter().map(|(run, place)| (run.run.as_str(), *place)).collect();
    assert_eq!(places, BTreeMap::from([("first", Some(1)), ("second", Some(2))]));

    recorded.cluster.world.submit(0, 102, runs[0].remove());
    recorded.run(10_000);
    let ended = recorded.ended_runs();
    assert_eq!((ended.len(), ended[0].state.as_str(), ended[0].duration_ms), (1, "cancelled", None));
    assert!(ended[0].waited_ms >= Some(19_000), "{ended:?}");
}

#[test]
fn a_place_in_the_queue_follows_the_turns_of_the_users() {
    let mut cluster = TestCluster::new(4, 2);
    for (number, user, tasks) in [(1, "ada", 10), (2, "bob", 1)] {
        let spec = AppSpec { services: [("main".to_string(), job(tasks, 4_000, 600_000))].into(), single_run: false };
        let request = Request::Deploy { change: ChangeId([number; 16]), author: user.into(), app: user.into(), spec };
        let reply = cluster.world.call(0, request);
        assert!(matches!(reply, Some(Ok(_))), "{reply:?}");
        cluster.run(20_000);
    }

    // The array has waited for longer, but its user has both machines.
    let open = cluster.view(1).run_facts(None);
    let places: BTreeMap<&str, Option<u32>> = open.iter().map(|(run, place)| (run.run.as_str(), *place)).collect();
    assert_eq!(places, BTreeMap::from([("ada.main", Some(2)), ("bob.main", Some(1))]));
}

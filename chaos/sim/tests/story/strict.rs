//! Tests strict singletons and exactly-once runs under faults. The strict invariant checks every new container, and
//! these tests create the situations in which an overlap could occur.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, CatchUp, Resources, Restart, Schedule, ServiceSpec, Singleton};
use rialto_protocol::view::{TaskFilter, View};
use rialto_sim::executor::Phase;
use rialto_sim::injected_bug::InjectedBug;
use rialto_sim::invariants::{STRICT, settles};
use rialto_sim::network::NetworkConditions;
use rialto_sim::{SimRng, World};

struct TestCluster {
    world: World,
    asked: u64,
}

impl TestCluster {
    fn new(seed: u64, machines: usize, plant: Option<InjectedBug>) -> Self {
        let mut world = World::new(seed, machines);
        world.plant = plant;
        world.network.weather = NetworkConditions::FAIR;
        // The first two clocks drift apart at the maximum rate.
        (world.machines[0].drift_ppm, world.machines[1].drift_ppm) = (10_000, -10_000);
        world.gather();
        Self { world, asked: 0 }
    }

    fn view(&self, at: usize) -> View<'_> {
        settles::look(&self.world, at).expect("it runs")
    }

    fn ask(&mut self, at: usize, make: impl FnOnce(ChangeId, String) -> Request) -> u64 {
        self.asked += 1;
        let mut id = [7; 16];
        id[..8].copy_from_slice(&self.asked.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        self.world.ask(at, self.asked, make(ChangeId(id), "test".into()));
        self.asked
    }

    fn deploy(&mut self, service: ServiceSpec) {
        let spec = AppSpec { services: [("db".to_string(), service)].into(), single_run: false };
        self.ask(0, |change, author| Request::Deploy { change, author, app: "shop".into(), spec });
    }

    fn run(&mut self, ms: u64) {
        self.world.run_until(self.world.now_ms() + ms);
        assert_eq!(self.world.promises.violations(), [], "at {} ms", self.world.now_ms());
    }

    fn wait(&mut self, what: &str, within_ms: u64, is_so: impl Fn(&TestCluster) -> bool) -> u64 {
        let began = self.world.now_ms();
        while !is_so(self) {
            assert!(
                self.world.now_ms() < began + within_ms,
                "{what}: not within {within_ms} ms: {:?}",
                self.reported()
            );
            self.run(20);
        }
        self.world.now_ms() - began
    }

    fn reported(&self) -> Vec<String> {
        let up = (0..self.world.machines.len()).filter(|at| self.world.machines[*at].is_up());
        let all = up.flat_map(|at| self.view(at).tasks(&TaskFilter { all: true, ..TaskFilter::default() }));
        all.map(|row| format!("{} {} on {:?}: {:?}", row.task, row.state, row.machine, row.reason)).take(40).collect()
    }

    /// Returns the machine on which the task runs.
    fn place(&self) -> Option<usize> {
        let runs = |at: &usize| self.world.machines[*at].executor.live.values().any(|one| one.phase == Phase::Running);
        (0..self.world.machines.len()).find(runs)
    }

    fn runs(&self) -> u32 {
        self.world.promises.strict.runs("shop", "db")
    }

    fn isolate(&mut self, at: usize, on: bool) {
        for other in (0..self.world.machines.len()).filter(|other| *other != at) {
            for (from, to) in [(at, other), (other, at)] {
                if on { self.world.network.cut(from, to) } else { self.world.network.mend(from, to) }
            }
        }
    }
}

fn strict() -> ServiceSpec {
    ServiceSpec {
        image: "host".into(),
        command: vec!["forever".into()],
        replicas: 1,
        reservations: Resources::of(10, 1 << 20),
        drain_ms: Some(0),
        stop_grace_ms: Some(500),
        singleton: Singleton::Strict,
        ..ServiceSpec::default()
    }
}

#[test]
fn a_singleton_follows_its_lease() {
    for seed in 1..=8 {
        let mut cluster = TestCluster::new(seed, 5, None);
        cluster.deploy(strict());
        cluster.wait("its first run", 10_000, |cluster| cluster.place().is_some());
        cluster.run(15_000);
        assert_eq!(cluster.runs(), 1, "the lease was renewed");

        // A machine is isolated: its task stops and then runs elsewhere.
        let first = cluster.place().unwrap();
        cluster.isolate(first, true);
        cluster.run(5_000);
        assert_eq!(cluster.place(), Some(first), "the lease is still valid");
        cluster.wait("a run elsewhere", 30_000, |cluster| cluster.place().is_some_and(|at| at != first));
        cluster.isolate(first, false);
        cluster.run(20_000);
        assert_eq!(cluster.runs(), 2, "{:?}", cluster.reported());

        // A daemon is paused: its shim stops the task at the deadline.
        let second = cluster.place().unwrap();
        cluster.world.pause(second, 40_000);
        cluster.wait("a run elsewhere", 30_000, |cluster| cluster.place().is_some_and(|at| at != second));
        cluster.run(40_000);

        // A daemon is killed and restarts in time: the task is unaffected.
        let third = cluster.place().unwrap();
        let runs = cluster.runs();
        cluster.world.crash(third, false);
        cluster.run(3_000);
        cluster.world.start(third);
        cluster.run(20_000);
        assert_eq!((cluster.place(), cluster.runs()), (Some(third), runs), "{:?}", cluster.reported());

        // A drain hands the task over at once.
        cluster.ask(third, |_, _| Request::Drain { on: true });
        let waited = cluster.wait("a run elsewhere", 20_000, |cluster| cluster.place().is_some_and(|at| at != third));
        assert!(waited < 3_000, "{waited} ms");
    }
}

#[test]
fn a_singleton_whose_key_is_deleted_stops_and_starts_with_a_new_token() {
    for seed in 1..=4 {
        let mut cluster = TestCluster::new(seed, 3, None);
        cluster.deploy(strict());
        cluster.wait("its first run", 10_000, |cluster| cluster.place().is_some());
        cluster.run(seed * 900);
        cluster.world.delete_lock_keys();
        cluster.wait("its end", 3_000, |cluster| cluster.place().is_none() || cluster.runs() == 2);
        cluster.run(15_000);
        assert!(cluster.place().is_some() && cluster.runs() == 2, "seed {seed}: {:?}", cluster.reported());
    }
    let mut cluster = TestCluster::new(1, 3, Some(InjectedBug::IgnoreLostKeys));
    cluster.deploy(strict());
    cluster.wait("its first run", 10_000, |cluster| cluster.place().is_some());
    cluster.world.delete_lock_keys();
    cluster.world.run_until(cluster.world.now_ms() + 11_000);
    let broken = cluster.world.promises.violations();
    assert!(broken.first().is_some_and(|one| one.promise == STRICT), "{broken:?}");
}

#[test]
fn a_resumed_steward_catches_up_before_it_acts() {
    for seed in 1..=40 {
        let mut cluster = TestCluster::new(seed, 4, None);
        cluster.deploy(strict());
        cluster.wait("its first run", 10_000, |cluster| cluster.place().is_some());
        cluster.run(1_000);
        let first = cluster.place().unwrap();
        cluster.world.pause(first, 60_000);
        cluster.wait("a run elsewhere", 30_000, |cluster| cluster.place().is_some_and(|at| at != first));
        let second = cluster.place();
        cluster.world.resume_all();
        cluster.run(15_000);
        assert_eq!((cluster.place(), cluster.runs()), (second, 2), "seed {seed}: {:#?}", cluster.reported());
    }
}

#[test]
fn without_a_quorum_no_singleton_runs_and_the_reason_is_shown() {
    let mut cluster = TestCluster::new(3, 5, None);
    cluster.deploy(strict());
    cluster.wait("its first run", 10_000, |cluster| cluster.place().is_some());
    let at = cluster.place().unwrap();
    let others: Vec<usize> = (0..5).filter(|other| *other != at).collect();
    others[..3].iter().for_each(|other| cluster.world.crash(*other, true));
    cluster.wait("its end", 12_000, |cluster| cluster.place().is_none());
    cluster.run(90_000);
    assert_eq!(cluster.place(), None);
    let reported = cluster.view(at).tasks(&TaskFilter::default());
    let waits = reported
        .iter()
        .any(|row| row.reason.as_ref().is_some_and(|why| why.contains("waiting for the lock group: too few")));
    assert!(waits, "{reported:?}");
    others[..3].iter().for_each(|other| cluster.world.start(*other));
    cluster.wait("another run", 30_000, |cluster| cluster.place().is_some());
    assert_eq!(cluster.runs(), 2);
}

#[test]
fn a_singleton_is_changed_moved_and_never_scaled() {
    let mut cluster = TestCluster::new(4, 4, None);
    cluster.deploy(strict());
    cluster.wait("its first run", 10_000, |cluster| cluster.place().is_some());
    cluster.run(3_000);
    let ticket = cluster.ask(1, |change, author| Request::Scale {
        change,
        author,
        app: "shop".into(),
        service: None,
        replicas: 2,
    });
    cluster.run(2_000);
    let answer = cluster.world.answers.iter().find(|answer| answer.ticket == ticket).expect("an answer");
    assert!(!matches!(answer.reply, Ok(Reply::Changed { .. })), "{:?}", answer.reply);

    let mut changed = strict();
    changed.environment.insert("REVISION".into(), "2".into());
    cluster.deploy(changed);
    cluster.wait("the change", 20_000, |cluster| cluster.runs() == 2 && cluster.place().is_some());
    cluster.run(5_000);

    let from = cluster.place().unwrap();
    let view = cluster.view(0);
    let row = view.tasks(&TaskFilter::default()).into_iter().find(|row| row.state == "running").unwrap();
    let claim = rialto_protocol::base::ids::ClaimId::from_hex(&row.claim.unwrap()).unwrap();
    let app = rialto_protocol::base::ids::AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
    let to = cluster.world.machines[(from + 1) % 4].id;
    let relocation = rialto_protocol::event::Relocation { app, claim, to };
    cluster.ask(0, |_, _| Request::Relocate(vec![relocation]));
    cluster.wait("the move", 20_000, |cluster| cluster.place() == Some((from + 1) % 4));
    assert_eq!(cluster.runs(), 3);
}

fn nightly(exactly_once: bool) -> ServiceSpec {
    let schedule =
        Schedule { cron: "*/20 * * * * *".into(), catch_up: CatchUp::All, exactly_once, ..Schedule::default() };
    ServiceSpec {
        command: vec!["sleep".into(), "1000".into()],
        restart: Restart::No,
        schedule: Some(schedule),
        singleton: Singleton::No,
        ..strict()
    }
}

/// Counts the starts of each run while machines are isolated and killed.
fn started(seed: u64, exactly_once: bool) -> Vec<usize> {
    let mut cluster = TestCluster::new(seed, 5, None);
    cluster.world.minority_hold_ms = Some(5_000);
    let mut rng = SimRng::new(seed, "test");
    cluster.deploy(nightly(exactly_once));
    cluster.run(5_000);
    for _ in 0..6 {
        let (cut, killed) = (rng.below(5) as usize, rng.below(5) as usize);
        cluster.isolate(cut, true);
        cluster.run(rng.between(1_000, 20_000));
        cluster.world.crash(killed, rng.chance(0.5));
        cluster.run(rng.between(10_000, 40_000));
        cluster.world.start(killed);
        cluster.isolate(cut, false);
        cluster.run(rng.between(1_000, 20_000));
    }
    cluster.run(120_000);
    let all = cluster.world.promises.history.all().filter(|(task, _)| task.app.name == "shop");
    all.map(|(_, runs)| runs.len()).collect()
}

#[test]
fn an_exactly_once_run_starts_once() {
    let mut twice = 0;
    for seed in 1..=6 {
        let runs = started(seed, true);
        assert!(runs.len() > 15, "seed {seed}: {} scheduled times", runs.len());
        assert!(runs.iter().all(|count| *count == 1), "seed {seed}: {runs:?}");
        twice += started(seed, false).iter().filter(|count| **count > 1).count();
    }
    assert!(twice > 0, "these faults never cause a duplicate run, so the test proves nothing");
}

#[test]
fn injected_bugs_are_detected() {
    for plant in [InjectedBug::EndlessLeases, InjectedBug::Brain(BrainBug::StartUnleased)] {
        let mut cluster = TestCluster::new(5, 5, Some(plant));
        cluster.deploy(strict());
        cluster.world.run_until(cluster.world.now_ms() + 10_000);
        if let Some(first) = cluster.place() {
            // The paused brain can neither stop the task nor learn of another copy.
            cluster.world.pause(first, 60_000);
            cluster.world.run_until(cluster.world.now_ms() + 90_000);
        }
        let broken = cluster.world.promises.violations();
        assert!(broken.first().is_some_and(|one| one.promise == STRICT), "{plant:?}: {broken:?}");
    }
}

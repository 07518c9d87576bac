//! Tests garbage collection: all peers eventually purge removed apps, and a returning machine does not restore them.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::{AppSpec, Resources, Restart, ServiceSpec};
use rialto_sim::invariants::{convergence, settles};
use rialto_sim::network::NetworkConditions;
use rialto_sim::{InjectedBug, World};

const RUNS: u8 = 40;

/// A cluster with a short retention period.
struct TestCluster(World);

impl TestCluster {
    fn new(seed: u64, machines: usize) -> Self {
        Self::with_bug(seed, machines, None)
    }

    fn with_bug(seed: u64, machines: usize, plant: Option<BrainBug>) -> Self {
        let mut world = World::new(seed, machines);
        world.plant = plant.map(InjectedBug::Brain);
        world.network.weather = NetworkConditions::FAIR;
        world.forget_after_ms = 8_000;
        world.gather();
        Self(world)
    }

    fn ask(&mut self, at: usize, number: u8, request: impl FnOnce(ChangeId, String) -> Request) {
        self.0.ask(at, u64::from(number), request(ChangeId([number; 16]), "operator".into()));
    }

    fn deploy(&mut self, at: usize, number: u8, app: &str, single_run: bool) {
        let command = if single_run { vec!["sleep".into(), "100".into()] } else { vec!["forever".into()] };
        let restart = if single_run { Restart::No } else { Restart::default() };
        let reservations = Resources::of(10, 1 << 20);
        let service = ServiceSpec {
            image: "host".into(),
            command,
            replicas: 1,
            restart,
            reservations,
            stop_grace_ms: Some(500),
            drain_ms: Some(0),
            ..ServiceSpec::default()
        };
        let spec = AppSpec { services: [("web".to_string(), service)].into(), single_run };
        let app = app.to_string();
        self.ask(at, number, |change, author| Request::Deploy { change, author, app, spec });
    }

    fn remove(&mut self, at: usize, number: u8, app: &str) {
        let app = app.to_string();
        self.ask(at, number, |change, author| Request::Remove { change, author, app });
    }

    fn wait(&mut self, what: &str, within_ms: u64, is_so: impl Fn(&World) -> bool) {
        let until = self.0.now_ms() + within_ms;
        while !is_so(&self.0) {
            let changes: Vec<usize> = (0..self.0.machines.len()).map(|at| changes(&self.0, at)).collect();
            assert!(self.0.now_ms() < until, "{what}: the disks hold {changes:?} changes");
            self.0.run_until(self.0.now_ms() + 200);
            assert_eq!(self.0.promises.violations(), [], "at {} ms", self.0.now_ms());
        }
    }
}

/// Counts the document changes on a machine's disk.
fn changes(world: &World, at: usize) -> usize {
    world.machines[at].disk.records.keys().filter(|(_, key)| key.kind == Kind::CHANGE).count()
}

/// Counts all containers ever created.
fn made(world: &World) -> usize {
    world.promises.history.all().map(|(_, runs)| runs.len()).sum()
}

fn generation(world: &World, at: usize, app: &str) -> Option<u32> {
    settles::look(world, at)?.app(app).map(|app| app.generation)
}

#[test]
fn runs_are_purged_entirely_and_a_removed_app_leaves_only_its_removal() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.deploy(0, 200, "shop", false);
    for number in 0..RUNS {
        cluster.deploy(usize::from(number) % 3, number, &format!("run-{number}"), true);
    }
    // Retry on another peer before gossip can have reached it.
    cluster.deploy(1, 0, "run-0", true);
    cluster.wait("all have run", 60_000, |world| made(world) == usize::from(RUNS) + 1);
    cluster.wait("all know", 20_000, convergence::agree);

    // One machine goes down with all records on its disk.
    cluster.0.crash(3, true);
    cluster.remove(1, 201, "shop");
    cluster.0.run_until(cluster.0.now_ms() + 120_000);
    let before = made(&cluster.0);
    assert!(changes(&cluster.0, 3) > usize::from(RUNS), "the down machine still has all changes");
    assert!(changes(&cluster.0, 0) < changes(&cluster.0, 3), "the others have begun to purge");
    cluster.0.start(3);
    cluster.wait("all peers purge the removed apps", 240_000, |world| (0..4).all(|at| changes(world, at) == 1));
    cluster.wait("all agree", 20_000, convergence::agree);
    assert_eq!(made(&cluster.0), before, "nothing ran again");

    // A restart restores nothing either, and a new app of the same name gets a new generation.
    (0..4).for_each(|at| cluster.0.crash(at, false));
    (0..4).for_each(|at| cluster.0.start(at));
    cluster.wait("all see each other", 60_000, |world| {
        (0..4).all(|at| settles::look(world, at).is_some_and(|view| view.members_seen() == 4))
    });
    assert!((0..4).all(|at| settles::look(&cluster.0, at).is_some_and(|view| view.apps().is_empty())));
    cluster.deploy(3, 202, "shop", false);
    cluster.wait("there is a new shop", 20_000, |world| (0..4).all(|at| generation(world, at, "shop") == Some(2)));
}

/// A partitioned side keeps running and editing an app that the other side removed. After the heal, those edits are
/// purged too.
#[test]
fn concurrent_edits_of_a_removed_app_are_purged_too() {
    let mut cluster = TestCluster::new(2, 5);
    cluster.deploy(0, 1, "shop", false);
    cluster.deploy(1, 2, "job", true);
    cluster.wait("both run", 30_000, |world| made(world) >= 2);
    cluster.wait("all know", 20_000, convergence::agree);
    let sides: Vec<(usize, usize)> = (0..3).flat_map(|one| (3..5).map(move |other| (one, other))).collect();
    for (one, other) in &sides {
        cluster.0.network.cut(*one, *other);
        cluster.0.network.cut(*other, *one);
    }
    cluster.0.notice_cuts();
    cluster.remove(0, 3, "shop");
    cluster.remove(0, 4, "job");
    let (author, app) = ("operator".to_string(), "shop".to_string());
    let request = Request::Scale { change: ChangeId([5; 16]), author, app, service: None, replicas: 3 };
    cluster.0.ask(4, 5, request);
    cluster.0.run_until(cluster.0.now_ms() + 150_000);
    assert_eq!(generation(&cluster.0, 4, "shop"), Some(1), "one side knows nothing of the removal");
    assert_eq!(generation(&cluster.0, 0, "shop"), None);
    cluster.0.network.mend_all();
    cluster.wait("one removal is left", 120_000, |world| (0..5).all(|at| changes(world, at) == 1));
    cluster.wait("all agree", 20_000, convergence::agree);
    let runs = |world: &World| world.machines.iter().map(|machine| machine.executor.live.len()).sum::<usize>();
    cluster.wait("nothing runs", 20_000, |world| runs(world) == 0);
}

/// A machine with a rolled-back disk reuses sequence numbers, and a peer that was down accepts them as the originals.
/// Its purge records must not make any peer drop the earlier records with the same numbers.
#[test]
fn a_rolled_back_disk_cannot_purge_records_that_it_does_not_know() {
    let mut cluster = TestCluster::new(3, 5);
    cluster.0.run_until(cluster.0.now_ms() + 5_000);
    cluster.0.take_snapshot(0);
    cluster.0.crash(4, true);
    cluster.deploy(0, 1, "shop", false);
    cluster.wait("the others know the shop", 20_000, |world| (0..4).all(|at| generation(world, at, "shop") == Some(1)));
    assert!(cluster.0.put_back(0));
    for (one, other) in [0, 4].into_iter().flat_map(|one| (1..4).map(move |other| (one, other))) {
        cluster.0.network.cut(one, other);
        cluster.0.network.cut(other, one);
    }
    cluster.0.notice_cuts();
    cluster.0.start(0);
    cluster.0.start(4);
    for number in 2..6 {
        let app = format!("idea-{number}");
        cluster.deploy(0, number, &app, false);
        cluster.wait("both know it", 20_000, |world| [0, 4].iter().all(|at| generation(world, *at, &app).is_some()));
        cluster.remove(0, 100 + number, &app);
    }
    cluster.0.run_until(cluster.0.now_ms() + 60_000);
    assert_eq!(generation(&cluster.0, 4, "shop"), None, "that side never received the app");
    cluster.0.crash(0, true);
    cluster.0.network.mend_all();
    cluster.0.run_until(cluster.0.now_ms() + 60_000);
    let knows =
        |at| (generation(&cluster.0, at, "shop"), settles::look(&cluster.0, at).map(|view| view.members_seen()));
    assert_eq!([1, 2, 3, 4].map(knows), [(Some(1), Some(4)); 4]);
}

/// A peer that does not understand purge records would restore everything.
#[test]
fn nothing_is_purged_while_a_machine_runs_an_older_protocol() {
    let mut cluster = TestCluster::with_bug(4, 4, Some(BrainBug::EarlierVersion));
    // Daemons that start from now on run the current version. The last machine is upgraded later.
    cluster.0.plant = None;
    let upgrade = |cluster: &mut TestCluster, at: usize| {
        cluster.0.crash(at, false);
        cluster.0.start(at);
    };
    (0..3).for_each(|at| upgrade(&mut cluster, at));
    cluster.wait("all agree", 60_000, convergence::agree);
    cluster.deploy(0, 1, "shop", false);
    cluster.wait("it runs", 30_000, |world| made(world) == 1);
    cluster.wait("all know", 20_000, convergence::agree);
    cluster.remove(1, 2, "shop");
    cluster.0.run_until(cluster.0.now_ms() + 120_000);
    assert_eq!([0, 1, 2, 3].map(|at| (generation(&cluster.0, at, "shop"), changes(&cluster.0, at))), [(None, 2); 4]);
    upgrade(&mut cluster, 3);
    cluster.wait("all peers purge the removed apps", 120_000, |world| (0..4).all(|at| changes(world, at) == 1));
    cluster.wait("all agree", 20_000, convergence::agree);
}

/// A peer with a slow clock can have an app purged before its deploy is acknowledged. The invariant `acknowledged-kept`
/// must not take that for a lost change.
#[test]
fn a_disk_that_has_purged_a_change_counts_as_its_holder() {
    let mut cluster = TestCluster::new(5, 3);
    cluster.deploy(0, 1, "shop", false);
    cluster.wait("a copy", 20_000, |world| changes(world, 1) > 0);
    let mut records = cluster.0.machines[1].disk.records.clone().into_iter();
    let (key, change) = records.find(|((_, key), _)| key.kind == Kind::CHANGE).unwrap();
    cluster.remove(0, 2, "shop");
    cluster.wait("the purge", 120_000, |world| !world.machines[1].disk.records.contains_key(&key));
    assert!(cluster.0.machines[1].disk.knows(&change));
}

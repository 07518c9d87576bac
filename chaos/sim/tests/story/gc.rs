//! Tests garbage collection: all peers eventually purge removed apps, and a returning machine does not restore them.

use rialto_protocol::event::Request;
use rialto_protocol::ids::ChangeId;
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::{AppSpec, Resources, Restart, ServiceSpec};
use rialto_protocol::plant::Plant as Brained;
use rialto_sim::invariants::{convergence, settles};
use rialto_sim::network::Weather;
use rialto_sim::{Plant, World};

const RUNS: u8 = 40;

/// A cluster with a short retention period.
struct Town(World);

impl Town {
    fn new(seed: u64, machines: usize) -> Self {
        Self::planted(seed, machines, None)
    }

    fn planted(seed: u64, machines: usize, plant: Option<Brained>) -> Self {
        let mut world = World::new(seed, machines);
        world.plant = plant.map(Plant::Brain);
        world.network.weather = Weather::FAIR;
        world.forget_after_ms = 8_000;
        world.gather();
        Self(world)
    }

    fn ask(&mut self, at: usize, number: u8, request: impl FnOnce(ChangeId, String) -> Request) {
        self.0.ask(at, u64::from(number), request(ChangeId([number; 16]), "somebody".into()));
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
    let mut town = Town::new(1, 4);
    town.deploy(0, 200, "shop", false);
    for number in 0..RUNS {
        town.deploy(usize::from(number) % 3, number, &format!("run-{number}"), true);
    }
    // Retry on another peer before gossip can have reached it.
    town.deploy(1, 0, "run-0", true);
    town.wait("all have run", 60_000, |world| made(world) == usize::from(RUNS) + 1);
    town.wait("all know", 20_000, convergence::agree);

    // One machine goes down with all records on its disk.
    town.0.crash(3, true);
    town.remove(1, 201, "shop");
    town.0.run_until(town.0.now_ms() + 120_000);
    let before = made(&town.0);
    assert!(changes(&town.0, 3) > usize::from(RUNS), "the down machine still has all changes");
    assert!(changes(&town.0, 0) < changes(&town.0, 3), "the others have begun to purge");
    town.0.start(3);
    town.wait("all peers purge the removed apps", 240_000, |world| (0..4).all(|at| changes(world, at) == 1));
    town.wait("all agree", 20_000, convergence::agree);
    assert_eq!(made(&town.0), before, "nothing ran again");

    // A restart restores nothing either, and a new app of the same name gets a new generation.
    (0..4).for_each(|at| town.0.crash(at, false));
    (0..4).for_each(|at| town.0.start(at));
    town.wait("all see each other", 60_000, |world| {
        (0..4).all(|at| settles::look(world, at).is_some_and(|view| view.members_seen() == 4))
    });
    assert!((0..4).all(|at| settles::look(&town.0, at).is_some_and(|view| view.apps().is_empty())));
    town.deploy(3, 202, "shop", false);
    town.wait("there is a new shop", 20_000, |world| (0..4).all(|at| generation(world, at, "shop") == Some(2)));
}

/// A partitioned side keeps running and editing an app that the other side removed. After the heal, those edits are
/// purged too.
#[test]
fn concurrent_edits_of_a_removed_app_are_purged_too() {
    let mut town = Town::new(2, 5);
    town.deploy(0, 1, "shop", false);
    town.deploy(1, 2, "job", true);
    town.wait("both run", 30_000, |world| made(world) >= 2);
    town.wait("all know", 20_000, convergence::agree);
    let sides: Vec<(usize, usize)> = (0..3).flat_map(|one| (3..5).map(move |other| (one, other))).collect();
    for (one, other) in &sides {
        town.0.network.cut(*one, *other);
        town.0.network.cut(*other, *one);
    }
    town.0.notice_cuts();
    town.remove(0, 3, "shop");
    town.remove(0, 4, "job");
    let (author, app) = ("somebody".to_string(), "shop".to_string());
    let request = Request::Scale { change: ChangeId([5; 16]), author, app, service: None, replicas: 3 };
    town.0.ask(4, 5, request);
    town.0.run_until(town.0.now_ms() + 150_000);
    assert_eq!(generation(&town.0, 4, "shop"), Some(1), "one side knows nothing of the removal");
    assert_eq!(generation(&town.0, 0, "shop"), None);
    town.0.network.mend_all();
    town.wait("one removal is left", 120_000, |world| (0..5).all(|at| changes(world, at) == 1));
    town.wait("all agree", 20_000, convergence::agree);
    let runs = |world: &World| world.machines.iter().map(|machine| machine.executor.live.len()).sum::<usize>();
    town.wait("nothing runs", 20_000, |world| runs(world) == 0);
}

/// A machine with a rolled-back disk reuses sequence numbers, and a peer that was down accepts them as the originals.
/// Its purge records must not make any peer drop the earlier records with the same numbers.
#[test]
fn a_rolled_back_disk_cannot_purge_records_that_it_does_not_know() {
    let mut town = Town::new(3, 5);
    town.0.run_until(town.0.now_ms() + 5_000);
    town.0.take_snapshot(0);
    town.0.crash(4, true);
    town.deploy(0, 1, "shop", false);
    town.wait("the others know the shop", 20_000, |world| (0..4).all(|at| generation(world, at, "shop") == Some(1)));
    assert!(town.0.put_back(0));
    for (one, other) in [0, 4].into_iter().flat_map(|one| (1..4).map(move |other| (one, other))) {
        town.0.network.cut(one, other);
        town.0.network.cut(other, one);
    }
    town.0.notice_cuts();
    town.0.start(0);
    town.0.start(4);
    for number in 2..6 {
        let app = format!("idea-{number}");
        town.deploy(0, number, &app, false);
        town.wait("both know it", 20_000, |world| [0, 4].iter().all(|at| generation(world, *at, &app).is_some()));
        town.remove(0, 100 + number, &app);
    }
    town.0.run_until(town.0.now_ms() + 60_000);
    assert_eq!(generation(&town.0, 4, "shop"), None, "that side never received the app");
    town.0.crash(0, true);
    town.0.network.mend_all();
    town.0.run_until(town.0.now_ms() + 60_000);
    let knows = |at| (generation(&town.0, at, "shop"), settles::look(&town.0, at).map(|view| view.members_seen()));
    assert_eq!([1, 2, 3, 4].map(knows), [(Some(1), Some(4)); 4]);
}

/// A peer that does not understand purge records would restore everything.
#[test]
fn nothing_is_purged_while_a_machine_runs_an_older_protocol() {
    let mut town = Town::planted(4, 4, Some(Brained::EarlierVersion));
    // Daemons that start from now on run the current version. The last machine is upgraded later.
    town.0.plant = None;
    let upgrade = |town: &mut Town, at: usize| {
        town.0.crash(at, false);
        town.0.start(at);
    };
    (0..3).for_each(|at| upgrade(&mut town, at));
    town.wait("all agree", 60_000, convergence::agree);
    town.deploy(0, 1, "shop", false);
    town.wait("it runs", 30_000, |world| made(world) == 1);
    town.wait("all know", 20_000, convergence::agree);
    town.remove(1, 2, "shop");
    town.0.run_until(town.0.now_ms() + 120_000);
    assert_eq!([0, 1, 2, 3].map(|at| (generation(&town.0, at, "shop"), changes(&town.0, at))), [(None, 2); 4]);
    upgrade(&mut town, 3);
    town.wait("all peers purge the removed apps", 120_000, |world| (0..4).all(|at| changes(world, at) == 1));
    town.wait("all agree", 20_000, convergence::agree);
}

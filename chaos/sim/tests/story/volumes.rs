//! Tests volumes: only one task creates a shared volume, no task writes to a released one, and operators select among
//! several by machine or ID.

use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::Request;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{AppSpec, Resources, ServiceSpec};
use rialto_protocol::view::explain::NoVolume;
use rialto_protocol::view::{TaskFilter, View};
use rialto_sim::World;
use rialto_sim::network::NetworkConditions;

/// A formed cluster.
struct TestCluster {
    world: World,
    asked: u64,
}

impl TestCluster {
    fn new(seed: u64, machines: usize) -> Self {
        let mut world = World::new(seed, machines);
        world.network.weather = NetworkConditions::FAIR;
        world.gather();
        let mut cluster = Self { world, asked: 0 };
        cluster.run(5_000);
        cluster
    }

    fn view(&self, at: usize) -> View<'_> {
        let machine = &self.world.machines[at];
        machine.brain.as_ref().expect("it runs").view(machine.now(self.world.now_us))
    }

    fn run(&mut self, ms: u64) {
        self.world.run_until(self.world.now_ms() + ms);
        assert_eq!(self.world.promises.violations(), [], "at {} ms", self.world.now_ms());
    }

    fn wait(&mut self, what: &str, is_so: impl Fn(&TestCluster) -> bool) {
        let until = self.world.now_ms() + 60_000;
        while !is_so(self) {
            let rows = self.view(0).tasks(&TaskFilter { all: true, ..TaskFilter::default() });
            assert!(self.world.now_ms() < until, "{what}: {rows:?} {:?}", self.view(0).volumes());
            self.run(20);
        }
    }

    fn ask(&mut self, at: usize, request: Request) -> u64 {
        self.asked += 1;
        self.world.ask(at, self.asked, request);
        self.asked
    }

    /// Sends a request and waits for its response.
    fn answer(&mut self, at: usize, request: Request) -> Result<Reply, RequestError> {
        let ticket = self.ask(at, request);
        loop {
            if let Some(answer) = self.world.answers.iter().find(|answer| answer.ticket == ticket) {
                return answer.reply.clone();
            }
            self.run(20);
        }
    }

    fn deploy(&mut self, at: usize, app: &str, service: ServiceSpec) {
        self.deploy_as(at, app, "web", service);
    }

    fn deploy_as(&mut self, at: usize, app: &str, name: &str, service: ServiceSpec) {
        let spec = AppSpec { services: [(name.to_string(), service)].into(), single_run: false };
        let change = ChangeId([self.asked as u8 + 1; 16]);
        self.ask(at, Request::Deploy { change, author: "test".into(), app: app.into(), spec });
    }

    /// Returns the machine that runs a task of an app.
    fn home(&self, app: &str) -> Option<usize> {
        self.world.machines.iter().position(|machine| machine.executor.of_app(app) > 0)
    }

    fn volumes(&self, state: &str) -> usize {
        self.view(0).volumes().iter().filter(|row| row.state == state).count()
    }

    fn cut_off(&mut self, machine: usize) {
        for other in (0..self.world.machines.len()).filter(|other| *other != machine) {
            self.world.network.cut(machine, other);
            self.world.network.cut(other, machine);
        }
        self.world.notice_cuts();
    }
}

fn keeping(name: Named) -> ServiceSpec {
    let mut service = ServiceSpec {
        image: "host".into(),
        command: vec!["forever".into()],
        replicas: 1,
        reservations: Resources::of(10, 1 << 20),
        stop_grace_ms: Some(500),
        drain_ms: Some(0),
        ..ServiceSpec::default()
    };
    let volume = VolumeMount { path: "/srv".into(), name: Some(name), read_only: false, no_copy: false };
    service.container.mounts.volumes.push(volume);
    service
}

fn shared() -> Named {
    Named::Shared { name: "media".into(), external: false }
}

#[test]
fn apps_that_share_a_new_volume_create_only_one() {
    for seed in 1..=4 {
        let mut cluster = TestCluster::new(seed, 4);
        let apps: Vec<String> = (0..6).map(|number| format!("app{number}")).collect();
        for (at, app) in apps.iter().enumerate() {
            cluster.deploy(at % 4, app, keeping(shared()));
        }
        cluster.wait("all to run", |cluster| apps.iter().all(|app| cluster.home(app).is_some()));
        cluster.run(5_000);
        let stewards = apps.iter().map(|app| cluster.view(0).app(app).unwrap().steward).collect::<Vec<_>>();
        assert!(stewards.iter().any(|one| *one != stewards[0]), "several stewards: {stewards:?}");
        let volumes = cluster.view(0).volumes();
        assert_eq!(volumes.len(), 1, "seed {seed}: {volumes:?}");
        let home = cluster.home("app0");
        assert!(apps.iter().all(|app| cluster.home(app) == home), "seed {seed}");
    }
}

#[test]
fn a_recreated_app_waits_until_the_old_one_has_left_its_volume() {
    for seed in 1..=6 {
        let mut cluster = TestCluster::new(seed, 3);
        let slow = || ServiceSpec { stop_grace_ms: Some(8_000), ..keeping(Named::Own("data".into())) };
        cluster.deploy(0, "shop", slow());
        cluster.wait("the task", |cluster| cluster.home("shop").is_some());
        cluster.run(2_000);
        let change = ChangeId([99; 16]);
        cluster.answer(1, Request::Remove { change, author: "test".into(), app: "shop".into() }).unwrap();
        cluster.deploy(1, "shop", slow());
        let is_new = |cluster: &TestCluster| {
            let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
            let of: Vec<u32> = live.map(|one| one.spec.task.app.generation).collect();
            assert!(of.len() < 2, "seed {seed}: two tasks write to one volume");
            of == [2]
        };
        cluster.wait("the new one", is_new);
    }
}

#[test]
fn a_renamed_service_waits_until_the_old_one_has_left_its_volume() {
    for seed in 1..=6 {
        let mut cluster = TestCluster::new(seed, 3);
        let slow = || ServiceSpec { stop_grace_ms: Some(8_000), ..keeping(Named::Own("data".into())) };
        cluster.deploy_as(0, "shop", "db", slow());
        cluster.wait("the task", |cluster| cluster.home("shop").is_some());
        cluster.run(2_000);
        // The machine that runs the task receives the change last.
        let home = cluster.home("shop").unwrap();
        cluster.deploy_as((home + 1) % 3, "shop", "postgres", slow());
        let is_new = |cluster: &TestCluster| {
            let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
            let of: Vec<&str> = live.map(|one| one.spec.task.service.as_str()).collect();
            assert!(of.len() < 2, "seed {seed}: two tasks write to one volume");
            of == ["postgres"]
        };
        cluster.wait("the new one", is_new);
    }
}

#[test]
fn an_unplaceable_first_user_of_a_volume_does_not_block_the_others() {
    let mut cluster = TestCluster::new(5, 3);
    let nowhere = Constraint { label: Some("zone".into()), equal: true, values: vec!["moon".into()] };
    cluster.deploy(0, "aaa", ServiceSpec { constraints: vec![nowhere], ..keeping(shared()) });
    cluster.run(1_000);
    let began = cluster.world.now_ms();
    cluster.deploy(1, "zzz", keeping(shared()));
    cluster.wait("the second", |cluster| cluster.home("zzz").is_some());
    let waited = cluster.world.now_ms() - began;
    assert!((9_000..20_000).contains(&waited), "{waited}");
}

#[test]
fn a_task_does_not_keep_using_a_released_volume() {
    const NAME: &str = "shop/data";
    let mut cluster = TestCluster::new(6, 4);
    let machine = cluster.world.machines[2].name.clone();
    let peer: PeerId = cluster.world.machines[2].id;
    let there = Constraint { label: None, equal: true, values: vec![machine] };
    cluster.deploy(0, "shop", ServiceSpec { constraints: vec![there], ..keeping(Named::Own("data".into())) });
    cluster.wait("the task", |cluster| cluster.home("shop") == Some(2));
    let first = cluster.view(0).volume(NAME, None).unwrap();
    for round in 1..=2 {
        cluster.run(5_000);
        let before = cluster.view(0).volume(NAME, None).unwrap().volume.id;
        cluster.cut_off(2);
        cluster.wait("the machine to be marked down", |cluster| cluster.volumes("down") == 1);
        assert_eq!(cluster.answer(0, Request::VolumeRelease { name: NAME.into() }), Ok(Reply::Done));
        cluster.world.network.mend_all();
        cluster.wait("another volume", |cluster| {
            let now = cluster.view(0).volume(NAME, None);
            now.is_ok_and(|now| now.owner == peer && now.volume.id != before)
        });
        cluster.run(5_000);
        let live: Vec<_> =
            cluster.world.machines[2].executor.live.values().map(|one| one.spec.volumes.clone()).collect();
        let counts = cluster.view(0).volume(NAME, None).unwrap().volume.id;
        assert_eq!(live, [[(NAME.to_string(), counts)].into()], "round {round}");
        let rows = cluster.view(0).tasks(&TaskFilter { all: true, ..TaskFilter::default() });
        let why = |row: &rialto_protocol::api::TaskRow| {
            row.reason.as_deref().is_some_and(|why| why.contains("volume was released"))
        };
        assert!(rows.iter().any(why), "{rows:?}");
    }

    // The machine now has two released volumes and the current one.
    let view = cluster.view(0);
    let meant = view.volume(NAME, None).unwrap();
    let all: Vec<_> = view.volumes().into_iter().map(|row| (row.id, row.state)).collect();
    assert_eq!((all.len(), meant.counts), (3, true), "{all:?}");
    assert!(matches!(view.volume(NAME, Some(&peer)), Err(NoVolume::Several { all, .. }) if all.len() == 2));
    let by_id = view.volume(&first.volume.id.hex(), Some(&peer)).unwrap();
    assert_eq!((by_id.volume.id, by_id.counts), (first.volume.id, false));
    assert!(matches!(view.volume("shop/other", None), Err(NoVolume::Missing(_))));
    let removal = |id| Request::VolumeRemove { id, force: false };
    assert!(
        matches!(cluster.answer(2, removal(first.volume.id)), Ok(Reply::Volume(gone)) if gone.id == first.volume.id)
    );
    cluster.run(2_000);
    // One released volume is left. Selecting by machine finds it, and never the one in use.
    let given_up = cluster.view(0).volume(NAME, Some(&peer)).unwrap();
    assert!(!given_up.counts && given_up.volume.id != meant.volume.id);
    assert!(matches!(cluster.answer(2, removal(meant.volume.id)), Err(RequestError::Denied(_))), "it is in use");
    cluster.answer(2, removal(given_up.volume.id)).unwrap();
    cluster.run(2_000);
    let last = cluster.view(0).volume(NAME, Some(&peer)).unwrap();
    assert_eq!((last.counts, last.volume.id), (true, meant.volume.id));

    // The machine is lost and its last volume is released. That volume is then found only by machine or ID.
    cluster.cut_off(2);
    cluster.wait("the machine to be marked down", |cluster| cluster.volumes("down") == 1);
    cluster.answer(0, Request::VolumeRelease { name: NAME.into() }).unwrap();
    assert!(matches!(cluster.view(0).volume(NAME, None), Err(NoVolume::GivenUp { all, .. }) if all.len() == 1));
    assert!(cluster.view(0).volume(&meant.volume.id.hex(), None).is_ok());
}

//! A fixture for tests: a formed cluster with a client on one of its machines.
//!
//! Its methods panic if an expected state is not reached or an invariant is violated, which fails the test.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::{Quota, qualify};
use rialto_protocol::model::{AppSpec, Resources, ServiceSpec};
use rialto_protocol::view::View;
use rialto_protocol::wire::Message;

use crate::executor::{Container, Phase};
use crate::invariants::settles;
use crate::network::{Distance, NetworkConditions};
use crate::oracle::AppEdit;
use crate::{World, tenants};

/// A simulated cluster, and the machine to which the client sends requests.
#[derive(Debug)]
pub struct TestCluster {
    pub world: World,
    pub at: usize,
    asked: u8,
}

impl TestCluster {
    pub fn new(seed: u64, machines: usize) -> Self {
        let mut world = World::new(seed, machines);
        world.gather();
        Self::of(world)
    }

    /// Like [`TestCluster::new`], with machines of this capacity.
    pub fn with_capacity(seed: u64, machines: usize, capacity: &Resources) -> Self {
        let mut world = World::new(seed, machines);
        world.machines.iter_mut().for_each(|machine| machine.capacity = capacity.clone());
        world.gather();
        Self::of(world)
    }

    /// Like [`TestCluster::new`], with identified hardware and `spare` further machines that have never run.
    pub fn with_spares(seed: u64, machines: usize, spare: usize) -> Self {
        let mut world = World::new(seed, machines + spare);
        world.identify_hardware();
        world.gather_first(machines);
        Self::of(world)
    }

    /// Like [`TestCluster::new`], with one machine for each entry of `sites`, which is its label `site`. Machines of
    /// different sites are `distance` apart.
    pub fn in_sites(seed: u64, sites: &[&str], distance: Distance) -> Self {
        let mut world = World::new(seed, sites.len());
        world.place_in_sites(sites, distance);
        world.gather();
        Self::of(world)
    }

    /// Wraps a world whose machines have gathered.
    pub fn of(mut world: World) -> Self {
        world.network.weather = NetworkConditions::FAIR;
        let mut cluster = Self { world, at: 0, asked: 0 };
        // Wait until every peer has scanned its executor and bids.
        cluster.run(5_000);
        cluster
    }

    fn change(&mut self) -> ChangeId {
        self.asked += 1;
        ChangeId([self.asked; 16])
    }

    pub fn ask(&mut self, request: Request) {
        let ticket = u64::from(self.asked);
        self.world.ask(self.at, ticket, request);
    }

    pub fn deploy(&mut self, app: &str, services: Vec<(&str, ServiceSpec)>) {
        for (name, service) in services.iter().filter(|(_, service)| service.gang) {
            self.world.promises.gangs.expect(app, name, service.replicas);
        }
        let services = services.into_iter().map(|(name, service)| (name.to_string(), service)).collect();
        let spec = AppSpec { services, single_run: false };
        let (change, author) = (self.change(), "test".to_string());
        self.ask(Request::Deploy { change, author, app: app.into(), spec });
    }

    /// Creates a namespace or replaces its quota, and waits until every running peer knows.
    pub fn set_quota(&mut self, namespace: &str, quota: Quota) {
        let reply = self.world.call(self.at, tenants::set_quota(namespace, quota.clone()));
        assert!(matches!(reply, Some(Ok(_))), "cannot set the quota of {namespace}: {reply:?}");
        self.wait("all peers know the quota", 30_000, |cluster| tenants::is_known(&cluster.world, namespace, &quota));
    }

    /// Like [`TestCluster::deploy`], in a namespace.
    pub fn deploy_in(&mut self, namespace: &str, app: &str, services: Vec<(&str, ServiceSpec)>) {
        for (name, service) in services.iter().filter(|(_, service)| service.gang) {
            self.world.promises.gangs.expect(&qualify(namespace, app), name, service.replicas);
        }
        let services = services.into_iter().map(|(name, service)| (name.to_string(), service)).collect();
        self.edit_in(namespace, app, &AppEdit::Deploy(AppSpec { services, single_run: false }));
    }

    /// Deploys, scales or removes an app of a namespace.
    pub fn edit_in(&mut self, namespace: &str, app: &str, edit: &AppEdit) {
        let change = self.change();
        self.ask(tenants::scoped(namespace, edit.request(change, app)));
    }

    /// Counts the running containers of a namespace.
    pub fn running_in(&self, namespace: &str) -> usize {
        tenants::running(&self.world, namespace).count()
    }

    pub fn scale(&mut self, app: &str, replicas: u32) {
        let (change, author) = (self.change(), "test".to_string());
        self.ask(Request::Scale { change, author, app: app.into(), service: None, replicas });
    }

    pub fn run(&mut self, ms: u64) {
        self.world.run_until(self.world.now_ms() + ms);
        assert_eq!(self.world.promises.violations(), [], "at {} ms", self.world.now_ms());
    }

    /// Runs until a condition holds. Returns the elapsed time in ms.
    pub fn wait(&mut self, what: &str, within_ms: u64, is_so: impl Fn(&TestCluster) -> bool) -> u64 {
        let began = self.world.now_ms();
        while !is_so(self) {
            assert!(self.world.now_ms() < began + within_ms, "{what}: not within {within_ms} ms: {:?}", self.all());
            self.run(20);
        }
        self.world.now_ms() - began
    }

    /// Runs until a machine sends a matching message, and drops it. Returns its sender and recipient.
    pub fn lose(&mut self, is_it: fn(&Message) -> bool) -> (usize, usize) {
        self.world.network.loses = Some(is_it);
        let until = self.world.now_ms() + 10_000;
        loop {
            self.run(1);
            if let Some(lost) = self.world.network.lost.take() {
                return lost;
            }
            assert!(self.world.now_ms() < until, "no matching message was sent: {:?}", self.all());
        }
    }

    /// Isolates a machine from all others, in both directions.
    pub fn cut_off(&mut self, machine: usize) {
        for other in (0..self.world.machines.len()).filter(|other| *other != machine) {
            self.world.network.cut(machine, other);
            self.world.network.cut(other, machine);
        }
        self.world.notice_cuts();
    }

    /// Returns a machine's view.
    pub fn view(&self, at: usize) -> View<'_> {
        settles::look(&self.world, at).expect("the daemon is running")
    }

    /// Returns the machine that is an app's steward, in the view of the client's machine.
    pub fn steward(&self, app: &str) -> usize {
        let steward = self.view(self.at).steward(app).expect("the app has a steward");
        self.world.machine_of(&steward).expect("the steward is a simulated machine")
    }

    /// Lists an app's running containers on a machine.
    pub fn containers(&self, machine: usize, app: &str) -> Vec<&Container> {
        let live = self.world.machines[machine].executor.live.values();
        live.filter(|one| one.spec.task.app.name == app && one.phase == Phase::Running).collect()
    }

    /// Counts an app's running tasks on each machine.
    pub fn by_machine(&self, app: &str) -> Vec<usize> {
        (0..self.world.machines.len()).map(|at| self.containers(at, app).len()).collect()
    }

    pub fn running(&self, app: &str) -> usize {
        self.by_machine(app).into_iter().sum()
    }

    /// Counts the containers that were ever created for an app.
    pub fn starts(&self, app: &str) -> usize {
        self.world.promises.history.all().filter(|(task, _)| task.app.name == app).map(|(_, runs)| runs.len()).sum()
    }

    /// Counts each app's containers, in any phase.
    pub fn all(&self) -> BTreeMap<String, usize> {
        let live = self.world.machines.iter().flat_map(|machine| machine.executor.live.values());
        let mut all = BTreeMap::new();
        live.for_each(|one| *all.entry(one.spec.task.app.name.clone()).or_default() += 1);
        all
    }
}

/// Returns a service with `replicas` tasks of `cpu_millis` millicores each. A machine has 4,000.
pub fn service(replicas: u32, cpu_millis: u64) -> ServiceSpec {
    ServiceSpec {
        image: "host".into(),
        command: vec!["forever".into()],
        replicas,
        reservations: Resources::of(cpu_millis, 1 << 20),
        stop_grace_ms: Some(1_000),
        ..ServiceSpec::default()
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use TestCluster as Town;

//! A cluster that confines its single runs, and the queries that the stories and the trial share.

use std::ops::{Deref, DerefMut};

use rialto_protocol::Input;
use rialto_protocol::api::TaskRow;
use rialto_protocol::base::injected_bug::ConfinementBug;
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::{OnLost, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::view::snapshot::claims_in;
use rialto_sim::World;
pub use rialto_sim::duties::runs::{Run, task};
use rialto_sim::invariants::confined::{CLAIM_PREFIX, KEY_PREFIX, StoredRun};
use rialto_sim::invariants::history;
use rialto_sim::test_cluster::TestCluster;

/// How long a finished run is kept, and then its entry, in ms.
pub const KEPT_MS: u64 = 150_000;

/// A job of `count` tasks that succeed after `ms`.
pub fn job(count: u32, ms: u64) -> ServiceSpec {
    ServiceSpec { replicas: count, on_lost: OnLost::Replace, ..task(ms) }
}

/// The lookup of an app, a service or a task of the default namespace.
pub fn lookup(name: &str) -> ClientRequest {
    ClientRequest::FetchRuns { namespace: Some(NAMESPACE.into()), name: Some(name.into()) }
}

pub fn listing(namespace: Option<&str>) -> ClientRequest {
    ClientRequest::FetchRuns { namespace: namespace.map(String::from), name: None }
}

/// A [`TestCluster`] whose peers get the same setting at each start.
pub struct Cluster {
    inner: TestCluster,
    /// Whether the peers confine runs whatever their rate.
    is_forced: bool,
    bug: Option<ConfinementBug>,
}

impl Deref for Cluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.inner
    }
}

impl Cluster {
    /// Eight peers that confine every run that allows it.
    pub fn new(seed: u64) -> Self {
        Self::of(World::new(seed, 8), true, None)
    }

    pub fn of(mut world: World, is_forced: bool, bug: Option<ConfinementBug>) -> Self {
        world.forget_after_ms = KEPT_MS;
        world.gather();
        let mut cluster = Self { inner: TestCluster::of(world), is_forced, bug };
        cluster.start_all();
        cluster
    }

    pub fn machines(&self) -> std::ops::Range<usize> {
        0..self.world.machines.len()
    }

    pub fn up(&self) -> Vec<usize> {
        self.machines().filter(|at| self.world.machines[*at].answers()).collect()
    }

    pub fn start(&mut self, at: usize) {
        self.world.start(at);
        if self.is_forced {
            self.inner.world.tell(at, Input::ConfineRuns(self.bug));
        }
    }

    pub fn start_all(&mut self) {
        self.machines().for_each(|at| self.start(at));
    }

    /// Takes a machine down for good.
    pub fn kill(&mut self, at: usize) {
        self.world.crash(at, true);
        self.world.machines[at].dead = true;
    }

    /// Runs in steps of a millisecond until a condition holds.
    pub fn step_until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let until_ms = self.world.now_ms() + 120_000;
        while !is_so(self) {
            assert!(self.world.now_ms() < until_ms, "{what}: not within two minutes");
            self.run(1);
        }
    }

    /// Sends a request, and runs until its response.
    pub fn call(&mut self, at: usize, request: ClientRequest) -> Result<Reply, RequestError> {
        self.world.answers.clear();
        self.world.submit(at, 0, request);
        self.step_until("the response", |cluster| !cluster.world.answers.is_empty());
        self.world.answers.pop_front().unwrap().reply
    }

    /// Looks a run up and then changes it, as the API does. Returns the number of copies, or 0 for a known change.
    pub fn change(&mut self, at: usize, run: &Run, request: ClientRequest) -> u32 {
        self.call(at, run.lookup()).unwrap();
        match self.call(at, request) {
            Ok(Reply::Changed { copies, changed, .. }) => copies * u32::from(changed),
            other => panic!("{other:?}"),
        }
    }

    pub fn submit(&mut self, at: usize, run: &Run) -> u32 {
        self.change(at, run, run.deploy())
    }

    /// The entry of a run on a machine's disk.
    pub fn stored(&self, at: usize, run: &Run) -> Option<StoredRun> {
        run.stored(&self.world, at)
    }

    /// The machines whose disks have a run in this stage.
    pub fn in_stage(&self, run: &Run, stage: &str) -> Vec<usize> {
        run.in_stage(&self.world, stage)
    }

    pub fn holders(&self, run: &Run) -> Vec<usize> {
        self.in_stage(run, "confined")
    }

    /// A running peer that has no entry for a run.
    pub fn outsider(&self, run: &Run) -> usize {
        let is_outside = |at: &usize| self.stored(*at, run).is_none() && self.rows(*at, run).is_empty();
        self.up().into_iter().find(is_outside).expect("some peer is no holder")
    }

    /// Counts the changes, claims and events in a machine's ledger.
    pub fn replicated(&self, at: usize) -> usize {
        let records = self.world.machines[at].disk.records.values().map(|stored| &stored.record);
        records
            .filter(|one| one.value.is_some() && [Kind::CHANGE, Kind::CLAIM, Kind::EVENT].contains(&one.key.kind))
            .count()
    }

    /// Has a short run announce confinement. Machines confine no claim before that.
    pub fn announce(&mut self) {
        self.submit(0, &Run::new("first", task(1)));
        self.run(2_000);
    }

    /// Counts the claims in a machine's ledger, including those in bundles.
    pub fn replicated_claims(&self, at: usize) -> usize {
        self.world.machines[at].disk.records.values().map(|stored| claims_in(stored).len()).sum()
    }

    /// Counts the confined claims on all disks.
    pub fn confined_claims(&self) -> usize {
        let keys = self.world.machines.iter().flat_map(|machine| machine.disk.local.keys());
        keys.filter(|key| key.starts_with(CLAIM_PREFIX)).count()
    }

    /// The rows of a job's or a framework's tasks in one peer's view.
    pub fn tasks(&self, at: usize, app: &str) -> Vec<TaskRow> {
        self.view(at).tasks(&TaskFilter { app: Some(app.into()), all: true, ..TaskFilter::default() })
    }

    /// The rows of a run's tasks in one peer's view.
    pub fn rows(&self, at: usize, run: &Run) -> Vec<TaskRow> {
        run.rows(&self.world, at)
    }

    /// The row with a run's outcome in one peer's view.
    pub fn outcome(&self, at: usize, run: &Run) -> Option<TaskRow> {
        run.outcome(&self.world, at)
    }

    /// The outcome that a client gets at one peer.
    pub fn fetch_outcome(&mut self, at: usize, run: &Run) -> Option<TaskRow> {
        self.call(at, run.lookup()).unwrap();
        self.outcome(at, run)
    }

    /// The containers that were created for a run.
    pub fn containers_of(&self, run: &Run) -> Vec<&history::Run> {
        run.containers(&self.world)
    }

    /// Waits for a run's first container, and returns its machine.
    pub fn machine_of(&mut self, run: &Run) -> usize {
        self.step_until("the start", |cluster| !cluster.containers_of(run).is_empty());
        self.containers_of(run)[0].machine
    }

    /// Describes what the running peers still keep of single runs outside the ledger, or show of any run.
    pub fn remains(&self) -> Vec<String> {
        let of_machine = |at: usize| {
            let (machine, view) = (&self.world.machines[at], self.view(at));
            let keys = machine.disk.local.keys().filter(|key| key.starts_with(KEY_PREFIX) || key.starts_with("task/"));
            let namespaces = view.namespaces().map(|one| one.name.as_str()).chain([NAMESPACE]);
            let apps = namespaces.flat_map(|name| self.view(at).in_namespace(name).apps());
            let runs = apps.map(|app| app.app).filter(|app| !app.starts_with("job-"));
            let all: Vec<String> = keys.cloned().chain(runs).collect();
            all.into_iter().map(move |what| format!("m{at}: {what}"))
        };
        self.up().into_iter().flat_map(of_machine).collect()
    }
}

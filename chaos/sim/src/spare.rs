//! The phase of spare tasks. A job of spare tasks fills the machines, and the memory of an ordinary service surges under
//! random faults. Machines must evict in time, ordinary tasks must start and survive, and the job must succeed although
//! it has no retries.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::SpareBug;
use rialto_protocol::event::{Input, Request};
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::{Mode, Resources, Restart, ServiceSpec};
use rialto_protocol::view::TaskFilter;

use crate::invariants::settles::look;
use crate::invariants::{SPARE, Violation, rollout};
use crate::phase::Phase;
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::usage::Usage;
use crate::world::World;

const LENDER: &str = "lender";
const FILLER: &str = "filler";
const LATECOMER: &str = "latecomer";
/// What a spare task reserves and uses.
const TASK_MILLIS: u64 = 20;
const TASK_BYTES: u64 = 1 << 30;
/// The CPU time of a spare task, in ms. It runs for 40 s.
const WORK_MS: u64 = 800;
const TASKS_PER_MACHINE: usize = 4;

/// The state of the phase.
struct Surges {
    /// The memory of the ordinary service on each machine, by the machine's name.
    bytes: BTreeMap<String, u64>,
    bug: Option<SpareBug>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<SpareBug>) -> Vec<Violation> {
    let mut world = World::new(seed, 3 + (seed % 3) as usize);
    world.gather();
    if !world.lend(seed, bug) {
        world.promises.broken(SPARE, world.now_ms(), "a new cluster did not start the phase's tasks".into());
    }
    world.promises.violations().to_vec()
}

/// A service of spare tasks that never end.
pub fn spare(replicas: u32, cpu_millis: u64, memory_bytes: u64) -> ServiceSpec {
    let mut spec = ServiceSpec { reservations: Resources::of(cpu_millis, memory_bytes), ..service(replicas, 0) };
    spec.set_tier(Tier::Spare);
    spec
}

/// Turns a service into a job without retries, whose tasks each need `cpu_ms` of one core.
pub fn working(service: ServiceSpec, cpu_ms: u64) -> ServiceSpec {
    ServiceSpec { command: vec!["work".into(), cpu_ms.to_string()], restart: Restart::No, ..service }
}

impl World {
    /// Runs the phase on a settled cluster in some seeds, and adds any violation to [`World::promises`].
    pub(crate) fn exercise_spare(&mut self, seed: u64) {
        if self.promises.is_kept() && self.plant.is_none() && SimRng::new(seed, "has spare tasks").chance(0.25) {
            self.lend(seed, None);
        }
    }

    /// Returns `false` if the cluster is too full for the phase's tasks.
    fn lend(&mut self, seed: u64, bug: Option<SpareBug>) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "spare"), Surges { bytes: BTreeMap::new(), bug });
        let Some(&at) = phase.machines.first() else { return false };
        let tasks = TASKS_PER_MACHINE * phase.machines.len();
        phase.world.set_usage(FILLER, "main", |_, _| Usage::new(TASK_MILLIS, TASK_BYTES));
        phase.set_memory(BTreeMap::new());
        phase.deploy(at, LENDER, ServiceSpec { mode: Mode::Global, ..service(1, 1) });
        phase.deploy(at, FILLER, working(spare(tasks as u32, TASK_MILLIS, TASK_BYTES), WORK_MS));
        let fits = phase.wait(20_000, |phase| phase.running(FILLER) == tasks && phase.running(LENDER) > 0);
        if fits {
            phase.place_latecomer(at);
            (0..2).for_each(|round| phase.surge(round == 0));
            phase.finish(at, tasks);
        }
        for app in [LENDER, FILLER, LATECOMER] {
            let change = ChangeId(phase.rng.bytes());
            phase.send(at, Request::Remove { change, author: "trial".into(), app: app.into() });
        }
        phase.allow(5_000);
        fits
    }
}

impl Phase<'_, Surges> {
    fn deploy(&mut self, at: usize, app: &str, service: ServiceSpec) {
        let change = ChangeId(self.rng.bytes());
        self.send_deploy(at, change, app, service);
    }

    fn running(&self, app: &str) -> usize {
        rollout::running(self.world, app, "main")
    }

    fn set_memory(&mut self, bytes: BTreeMap<String, u64>) {
        self.state.bytes = bytes.clone();
        let of = move |machine: &String| bytes.get(machine).copied().unwrap_or(0);
        self.world.set_usage(LENDER, "main", move |spec, _| Usage::new(1, of(&spec.environment["RIALTO_MACHINE"])));
    }

    /// An ordinary task takes all the memory that a machine has not reserved, although spare tasks use it.
    fn place_latecomer(&mut self, at: usize) {
        let room = |at: &usize| {
            let (machine, used) = (&self.world.machines[*at], self.world.promises.capacity.used(*at));
            let fits =
                machine.executor.of_app(FILLER) > 0 && machine.capacity.lacks(&used, &Resources::of(1, 1)).is_none();
            fits.then(|| machine.capacity.free(&used, MEMORY_BYTES))
        };
        let Some(bytes) = self.machines.iter().filter_map(room).max() else { return };
        // Other apps may start tasks meanwhile.
        let reservations = Resources::of(1, bytes - bytes / 8);
        self.deploy(at, LATECOMER, ServiceSpec { reservations, ..service(1, 1) });
        if !self.wait(10_000, |phase| phase.running(LATECOMER) == 1) {
            self.fail("an ordinary task waits for spare tasks".into());
        }
        let change = ChangeId(self.rng.bytes());
        self.send(at, Request::Remove { change, author: "trial".into(), app: LATECOMER.into() });
    }

    /// The memory that the phase's tasks use on a machine, and its capacity.
    fn memory(&self, at: usize) -> (u64, u64) {
        let machine = &self.world.machines[at];
        let lender = self.state.bytes.get(&machine.name).filter(|_| machine.executor.of_app(LENDER) > 0);
        let used = machine.executor.of_app(FILLER) as u64 * TASK_BYTES + lender.copied().unwrap_or(0);
        (used, machine.capacity.get(MEMORY_BYTES))
    }

    /// Lets the ordinary service grow. A `gentle` surge leaves too little memory, but enough for the kernel to stay out.
    fn surge(&mut self, gentle: bool) {
        let mut bytes = BTreeMap::new();
        for at in self.machines.clone() {
            let (used, capacity) = self.memory(at);
            let size = if gentle {
                (capacity / 20 * 19).saturating_sub(used)
            } else {
                capacity / 100 * self.rng.between(30, 95)
            };
            bytes.insert(self.world.machines[at].name.clone(), size);
            self.state.bug.into_iter().for_each(|bug| self.world.tell(at, Input::InjectSpareBug(bug)));
        }
        self.set_memory(bytes);
        if self.state.bug.is_none() {
            self.repeat(3, 1_000, Self::fault);
            self.end_faults();
        }
        let is_short = |phase: &Self, at: &usize| {
            let (used, capacity) = phase.memory(*at);
            used > capacity - capacity / 10 && phase.world.machines[*at].executor.of_app(FILLER) > 0
        };
        if !self.wait(10_000, |phase| !phase.machines.iter().any(|at| is_short(phase, at))) {
            self.fail("a machine keeps spare tasks although it is short of memory".into());
        }
        self.set_memory(BTreeMap::new());
        self.allow(5_000);
    }

    fn fault(&mut self) {
        let machine = self.any_machine();
        match self.rng.below(6) {
            0 => self.crash(machine, false),
            1 => self.pause(machine),
            2 => self.split(),
            3 => self.degrade_network(),
            _ => {}
        }
    }

    /// Waits for every task of the job to succeed.
    fn finish(&mut self, at: usize, tasks: usize) {
        let filter = TaskFilter { app: Some(FILLER.into()), all: true, ..TaskFilter::default() };
        let slots = |phase: &Self, is_good: bool| {
            let rows = look(phase.world, at).map(|view| view.tasks(&filter)).unwrap_or_default();
            let done = rows.into_iter().filter(|row| row.done && (row.exit_code == Some(0)) == is_good);
            done.map(|row| row.slot).collect::<BTreeSet<_>>().len()
        };
        self.wait(300_000, |phase| slots(phase, true) == tasks || slots(phase, false) > 0);
        let (good, bad) = (slots(self, true), slots(self, false));
        if good < tasks {
            self.fail(format!("{good} of {tasks} spare tasks succeeded, and {bad} failed"));
        }
    }

    fn fail(&mut self, text: String) {
        if self.world.promises.is_kept() {
            self.world.promises.broken(SPARE, self.world.now_ms(), text);
        }
    }
}

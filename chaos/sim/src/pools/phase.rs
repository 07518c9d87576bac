//! The phase of a pool: the demand changes while the provider fails, machines crash or vanish, and the network splits.
//!
//! After the faults, all tasks must run on the pool. Its removal must then leave no machine and no member.

use rialto_pools::PoolBug;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::machine_pool::PoolChange;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Resources, ServiceSpec};

use super::{Pools, quick_pool};
use crate::executor::Phase as Stage;
use crate::invariants::{POOL_LEAKS, SETTLES, Violation, settles};
use crate::phase::Phase;
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const POOL: &str = "trial";
const APP: &str = "pooled";
const STORE: &str = "pooled-store";
const MAX: u32 = 3;
/// The CPU of a task, in millicores. A machine has room for two, and so for no task of another phase.
const TASK_MILLIS: u64 = 4;
/// The number of faults in the phase.
const STEPS: usize = 10;
/// The time for the pool to recover, in ms. It covers the longest backoff and the interval between lists.
const SETTLED_MS_MAX: u64 = 900_000;

/// Runs the phase on a new cluster of three machines. Returns the violations.
pub fn run(seed: u64, bug: Option<PoolBug>, trace: bool) -> Vec<Violation> {
    let mut world = World::new(seed, 3);
    (world.trace.print, world.minority_hold_ms) = (trace, Some(3_000));
    world.gather();
    world.run_pool(seed, bug);
    world.promises.violations().to_vec()
}

impl World {
    /// Runs the phase in some seeds, on a settled cluster of honest machines. It adds machines, so it comes last.
    pub(crate) fn exercise_pools(&mut self, seed: u64) {
        let is_sound = self.plant.is_none() && self.machines.iter().all(|machine| machine.hostile.is_none());
        let is_able = is_sound && self.promises.is_kept() && !self.spans_sites() && self.grants_leases();
        if is_able && SimRng::new(seed, "has a pool").chance(0.35) {
            self.run_pool(seed, None);
        }
    }

    fn run_pool(&mut self, seed: u64, bug: Option<PoolBug>) {
        let mut pools = Pools::new(self, seed);
        pools.bug = bug;
        pools.cloud.strangers.insert(format!("{POOL}-by-hand"));
        let mut phase = Phase::new(self, SimRng::new(seed, "pool phase"), pools);
        let Some(&first) = phase.machines.first() else { return };
        let result = phase.play(first);
        if let (Err((invariant, text)), true) = (result, phase.world.promises.is_kept()) {
            let row = settles::look(phase.world, first).and_then(|view| view.pool_row(POOL));
            let state = row.map(|row| (row.machines, row.starting, row.deleting, row.problems));
            let text =
                format!("{text}; the provider has {:?}, and the pool {state:?}", phase.state.cloud.machines(POOL));
            phase.world.promises.broken(invariant, phase.world.now_ms(), text);
        }
    }
}

fn pooled(replicas: u32) -> ServiceSpec {
    let constraint = Constraint { label: Some("pool".into()), equal: true, values: vec![POOL.into()] };
    ServiceSpec { constraints: vec![constraint], ..service(replicas, TASK_MILLIS) }
}

/// The machines on which an app's tasks run, once for each task.
fn hosts(world: &World, app: &str) -> Vec<usize> {
    let of = |at: usize| {
        let live = world.machines[at].executor.live.values();
        live.filter(move |one| one.spec.task.app.name == app && one.phase == Stage::Running).map(move |_| at)
    };
    (0..world.machines.len()).flat_map(of).collect()
}

impl Phase<'_, Pools> {
    fn play(&mut self, first: usize) -> Result<(), (&'static str, String)> {
        let spec = quick_pool(POOL, MAX, Resources::of(2 * TASK_MILLIS, 8 << 20));
        self.state.define(self.world, first, &spec).map_err(|error| (SETTLES, error.to_string()))?;
        let store = if self.rng.chance(0.5) { Some(self.create_volume(first)?) } else { None };
        (self.state.cloud.failing, self.state.cloud.duds) = (0.5 * self.rng.unit(), 0.2 * self.rng.unit());
        self.scale(first, 3 * MAX);
        for _ in 0..STEPS {
            let ms = self.rng.between(1_000, 14_000);
            self.state.run(self.world, ms);
            self.disturb(store);
        }
        (self.state.cloud.failing, self.state.cloud.duds) = (0.0, 0.0);
        self.mend();
        self.state.run(self.world, self.world.stretched(10_000));
        self.scale(first, 4);
        self.expect(SETTLES, "the tasks do not all run", |world, _| hosts(world, APP).len() == 4)?;

        for app in [APP, STORE] {
            let change = ChangeId(self.rng.bytes());
            self.send(first, Request::Remove { change, author: "trial".into(), app: app.into() });
        }
        // Only an administrator can give up a volume.
        store.into_iter().for_each(|machine| self.world.depart(machine));
        let removal = PoolChange::Remove { user: "trial".into(), force: false };
        self.state.request(self.world, first, POOL, removal).map_err(|error| (SETTLES, error.to_string()))?;
        let has_ended =
            |world: &World, _: &Pools| settles::look(world, first).is_some_and(|view| view.pool(POOL).is_none());
        self.expect(POOL_LEAKS, "the pool does not end", has_ended)?;
        self.state.run(self.world, 3 * spec.provider.timeout_ms);
        let view = settles::look(self.world, first);
        let is_left = view.is_some_and(|view| {
            let is_pooled = |row: &rialto_protocol::api::MachineRow| row.labels.contains_key("pool");
            view.machines().iter().any(|row| is_pooled(row) && row.state != "left")
        });
        match is_left || !self.state.cloud.machines(POOL).is_empty() {
            true => Err((POOL_LEAKS, "the pool has ended, but a machine or a member is left".into())),
            false => Ok(()),
        }
    }

    fn expect(
        &mut self,
        invariant: &'static str,
        text: &str,
        condition: impl Fn(&World, &Pools) -> bool,
    ) -> Result<(), (&'static str, String)> {
        if self.state.wait(self.world, SETTLED_MS_MAX, condition) { Ok(()) } else { Err((invariant, text.into())) }
    }

    /// Has a task create a volume on the pool. Returns its machine.
    fn create_volume(&mut self, first: usize) -> Result<usize, (&'static str, String)> {
        let (mut store, change) = (pooled(1), ChangeId(self.rng.bytes()));
        let name = Some(Named::Shared { name: STORE.into(), external: false });
        store.container.mounts.volumes.push(VolumeMount {
            path: "/data".into(),
            name,
            read_only: false,
            no_copy: false,
        });
        self.send_deploy(first, change, STORE, store);
        self.expect(SETTLES, "the pool does not grow", |world, _| !hosts(world, STORE).is_empty())?;
        self.state.run(self.world, self.world.stretched(3_000));
        hosts(self.world, STORE).first().copied().ok_or((SETTLES, "the task with the volume has stopped".into()))
    }

    fn scale(&mut self, at: usize, replicas: u32) {
        let change = ChangeId(self.rng.bytes());
        self.send_deploy(at, change, APP, pooled(replicas));
    }

    fn everyone(&self) -> Vec<usize> {
        [self.machines.clone(), self.state.cloud.machines(POOL)].concat()
    }

    fn mend(&mut self) {
        let everyone = self.everyone();
        self.world.end_faults(&everyone);
    }

    fn disturb(&mut self, store: Option<usize>) {
        let (any, controllers, pooled) =
            (self.any_machine(), self.state.controllers(), self.state.cloud.machines(POOL));
        let controller = self.rng.pick(&controllers).copied().unwrap_or(any);
        let member = self.rng.pick(&pooled).copied();
        match (self.rng.below(14), member) {
            (0..3, _) => {
                let replicas = self.rng.below(u64::from(3 * MAX)) as u32;
                self.scale(any, replicas);
            }
            (3, _) => self.crash(controller, false),
            (4, _) => {
                let ms = self.rng.between(1_000, 30_000);
                self.world.pause(controller, ms);
            }
            (5..7, _) => {
                let everyone = self.everyone();
                self.world.split_at_random(&everyone, &mut self.rng);
            }
            (7..9, Some(member)) => self.crash(member, true),
            (9, Some(member)) if Some(member) != store => self.state.cloud.reclaim(self.world, member),
            (10, _) => self.degrade_network(),
            _ => self.mend(),
        }
    }
}

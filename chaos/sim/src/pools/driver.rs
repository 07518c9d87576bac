//! Plays each daemon's pool service around the real [`Controller`], and keeps the registers.

use std::collections::BTreeMap;

use rialto_foresee::engine::Leases;
use rialto_pools::{Action, Controller, Outcome, PoolBug, STEP_MS, Survey};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::machine_pool::{PoolChange, PoolSpec};

use super::cloud::{Cloud, Order, SECRET_HASH, check_volumes};
use crate::invariants::settles;
use crate::phase::IGNORED;
use crate::rng::SimRng;
use crate::world::World;

/// The interval at which calls make progress, in ms.
const TICK_MS: u64 = 250;
/// The longest time for which the lock group keeps a swap that has timed out before it performs it, in ms.
const STALLED_MS_MAX: u64 = 10_000;
/// The ticket of an administrator's request.
const TICKET: u64 = u64::MAX - 21;

/// One daemon's controllers, each with a number that tells it from its predecessors.
#[derive(Debug, Default)]
struct Station {
    process: u64,
    controllers: BTreeMap<String, (u64, Controller)>,
    step_ms: u64,
}

/// The origin of a job.
#[derive(Clone, Debug)]
struct Caller {
    at: usize,
    process: u64,
    controller: u64,
    job: u64,
    spec: PoolSpec,
}

/// The next step of a job. Only the first and the last need the daemon.
#[derive(Debug)]
enum Step {
    Begin(Action),
    Swap { expected: Option<Vec<u8>>, next: Vec<u8> },
    Create(Box<Order>),
    Delete(String),
    End(Outcome),
}

/// The pools of a world.
#[derive(Debug)]
#[non_exhaustive]
pub struct Pools {
    pub cloud: Cloud,
    /// The registers in the lock group, by pool.
    pub registers: BTreeMap<String, Vec<u8>>,
    pub bug: Option<PoolBug>,
    /// The number of calls to the provider so far.
    pub calls: u64,
    rng: SimRng,
    stations: Vec<Station>,
    /// By their time in ms, and their order.
    steps: BTreeMap<(u64, u64), (Caller, Step)>,
    numbers: u64,
}

impl Pools {
    /// Prepares a world for pools. Its present members become the voters of the lock group.
    pub fn new(world: &mut World, seed: u64) -> Self {
        world.locks.voters = Some(world.lock_voters());
        let mut cloud = Cloud::default();
        (cloud.call_ms, cloud.boot_ms) = (1_000, 2_000);
        let (registers, steps, rng) = (BTreeMap::new(), BTreeMap::new(), SimRng::new(seed, "pools"));
        Self { cloud, registers, bug: None, calls: 0, rng, stations: Vec::new(), steps, numbers: 0 }
    }

    /// Defines or changes a pool at a machine.
    pub fn define(&mut self, world: &mut World, at: usize, spec: &PoolSpec) -> Result<(), RequestError> {
        let limit = self.cloud.limits.entry(spec.name.clone()).or_default();
        *limit = spec.max.max(*limit);
        let change = PoolChange::Set { user: "ada".into(), spec: Box::new(spec.clone()), must_be_new: false };
        self.request(world, at, &spec.name, change)
    }

    /// Sends an administrator's request to a machine, and waits for the response.
    pub fn request(
        &mut self,
        world: &mut World,
        at: usize,
        pool: &str,
        change: PoolChange,
    ) -> Result<(), RequestError> {
        world.submit(at, TICKET, ClientRequest::Pool { name: pool.into(), change });
        for _ in 0..world.stretched(40) {
            if let Some(found) = world.answers.iter().position(|answer| answer.ticket == TICKET) {
                return world.answers.remove(found).map_or(Ok(()), |answer| answer.reply.map(drop));
            }
            self.run(world, TICK_MS);
        }
        Err(RequestError::Invalid(format!("m{at} did not respond")))
    }

    /// Runs the world, the daemons and the provider for `ms`.
    pub fn run(&mut self, world: &mut World, ms: u64) {
        for _ in 0..ms.div_ceil(TICK_MS) {
            world.run_until(world.now_ms() + TICK_MS);
            world.answers.retain(|answer| answer.ticket != IGNORED);
            if !world.promises.is_kept() {
                return;
            }
            self.stations.resize_with(world.machines.len(), Station::default);
            while let Some(due) = self.steps.first_entry().filter(|first| first.key().0 <= world.now_ms()) {
                let (caller, step) = due.remove();
                self.take_step(world, caller, step);
            }
            self.cloud.tick(world);
            (0..self.stations.len()).for_each(|at| self.step_controllers(world, at));
        }
    }

    /// Runs until a condition holds or an invariant is violated. Returns whether it held within `ms`.
    pub fn wait(&mut self, world: &mut World, ms: u64, condition: impl Fn(&World, &Pools) -> bool) -> bool {
        let until_ms = world.now_ms() + world.stretched(ms);
        while !condition(world, self) {
            if !world.promises.is_kept() || world.now_ms() >= until_ms {
                return false;
            }
            self.run(world, 2 * TICK_MS);
        }
        true
    }

    /// The machines whose daemon runs a controller.
    pub fn controllers(&self) -> Vec<usize> {
        (0..self.stations.len()).filter(|at| !self.stations[*at].controllers.is_empty()).collect()
    }

    fn step_controllers(&mut self, world: &World, at: usize) {
        let (machine, station) = (&world.machines[at], &mut self.stations[at]);
        if std::mem::replace(&mut station.process, machine.process) != machine.process {
            station.controllers.clear();
        }
        let is_due = machine.answers() && world.now_ms() >= station.step_ms;
        let Some(view) = settles::look(world, at).filter(|_| is_due) else { return };
        station.step_ms = world.now_ms() + STEP_MS;
        let (names, mut begun) = (view.controlled_pools(), Vec::new());
        station.controllers.retain(|name, _| names.contains(name));
        for name in names {
            let Some(survey) = Survey::of(&view, &name) else { continue };
            let (number, controller) = station.controllers.entry(name).or_insert_with(|| {
                let seed = self.rng.number();
                (seed, Controller::new(seed))
            });
            controller.inject(self.bug);
            for job in controller.step(machine.now(world.now_us).ms, &survey) {
                let spec = survey.pool.spec.clone();
                begun.push((
                    Caller { at, process: machine.process, controller: *number, job: job.id, spec },
                    job.action,
                ));
            }
        }
        begun.into_iter().for_each(|(caller, action)| self.after(world, 0, &caller, Step::Begin(action)));
    }

    fn after(&mut self, world: &World, ms: u64, caller: &Caller, step: Step) {
        self.numbers += 1;
        self.steps.insert((world.now_ms() + ms, self.numbers), (caller.clone(), step));
    }

    fn take_step(&mut self, world: &mut World, caller: Caller, step: Step) {
        let (machine, pool) = (&world.machines[caller.at], &caller.spec.name);
        match step {
            Step::Swap { expected, next } => self.swap(pool, expected, next),
            Step::Create(order) => self.cloud.create(world, &mut self.rng, *order),
            Step::Delete(name) => self.cloud.delete(world, pool, &name),
            _ if machine.process != caller.process => {}
            step if machine.paused => self.after(world, TICK_MS, &caller, step),
            Step::Begin(action) => {
                let (ms, outcome) = self.begin(world, &caller, action);
                self.after(world, ms, &caller, Step::End(outcome));
            }
            Step::End(outcome) => {
                let station = &mut self.stations[caller.at];
                let current = station.controllers.get_mut(pool).filter(|(number, _)| *number == caller.controller);
                if let Some((_, controller)) = current {
                    controller.done(machine.now(world.now_us).ms, caller.job, outcome);
                    station.step_ms = 0;
                }
            }
        }
    }

    fn swap(&mut self, pool: &str, expected: Option<Vec<u8>>, next: Vec<u8>) {
        if self.registers.get(pool) == expected.as_ref() {
            self.registers.insert(pool.into(), next);
        }
    }

    /// Starts an action. Returns how long it takes in ms, and its outcome.
    fn begin(&mut self, world: &mut World, caller: &Caller, action: Action) -> (u64, Outcome) {
        let (at, pool) = (caller.at, caller.spec.name.as_str());
        let failed = |ms, why: &str| (ms, Outcome::Failed(why.into()));
        match action {
            Action::Read | Action::Swap { .. } if world.leader_for(at).is_none() => failed(2_000, "no quorum"),
            Action::Swap { expected, next } if self.rng.chance(world.network.weather.loss) => {
                let ms = self.rng.below(STALLED_MS_MAX);
                self.after(world, ms, caller, Step::Swap { expected, next });
                failed(2_000, "timed out")
            }
            Action::Swap { expected, next } => {
                self.swap(pool, expected, next);
                (0, Outcome::Register(self.registers.get(pool).cloned()))
            }
            Action::Read => (0, Outcome::Register(self.registers.get(pool).cloned())),
            Action::Create { start_by_ms, .. } if world.machines[at].now(world.now_us).ms >= start_by_ms => {
                (0, Outcome::Refused("it is too late".into()))
            }
            Action::Create { .. } if self.cloud.refusals > 0 => {
                self.cloud.refusals -= 1;
                self.calls += 1;
                (self.cloud.call_ms, Outcome::Refused("the rate limit is exceeded".into()))
            }
            Action::Create { machine, invitation, ttl_ms, .. } => {
                world.ask(at, IGNORED, Request::Invite { invitation, secret_hash: SECRET_HASH, uses: 1, ttl_ms });
                let order =
                    Order { spec: caller.spec.clone(), name: machine, invitation, inviter: world.machines[at].id };
                self.call(world, caller, Some(Step::Create(Box::new(order))), Outcome::Done)
            }
            Action::List => self.call(world, caller, None, Outcome::Machines(self.cloud.list(pool))),
            Action::Delete { machine } => self.call(world, caller, Some(Step::Delete(machine)), Outcome::Done),
            Action::Drain { peer, on } => {
                let target = self.cloud.own_member(world, pool, &peer);
                let answers = |to: &usize| world.machines[*to].answers() && world.network.open_both(at, *to);
                let Some(target) = target.filter(answers) else { return failed(2_000, "it is not reachable") };
                world.ask(target, IGNORED, Request::Drain { on });
                (TICK_MS, Outcome::Done)
            }
            Action::Remove { peer } => {
                if let Some(target) = self.cloud.own_member(world, pool, &peer) {
                    check_volumes(world, target);
                    world.machines[target].departed = true;
                }
                world.submit(at, IGNORED, ClientRequest::Retire { peer });
                (TICK_MS, Outcome::Done)
            }
            Action::Change(change) => {
                world.submit(at, IGNORED, ClientRequest::Pool { name: pool.into(), change });
                (TICK_MS, Outcome::Done)
            }
            other => panic!("the simulator cannot perform {other:?}"),
        }
    }

    /// Calls the provider. The effect of a failed call can come up to one timeout after the call's own.
    fn call(&mut self, world: &World, caller: &Caller, effect: Option<Step>, success: Outcome) -> (u64, Outcome) {
        self.calls += 1;
        let (ms, fails) = (self.cloud.call_ms, self.rng.chance(self.cloud.failing));
        let is_creation = matches!(effect, Some(Step::Create(_)));
        if let Some(effect) = effect.filter(|_| !fails || self.rng.chance(0.5)) {
            let effect_ms = if fails { self.rng.below(2 * caller.spec.provider.timeout_ms - TICK_MS) } else { ms / 2 };
            self.after(world, effect_ms, caller, effect);
        } else if is_creation && self.calls.is_multiple_of(2) {
            // A provider knows of only some failures that they have no effect.
            return (ms, Outcome::Refused("the cloud has no capacity".into()));
        }
        (ms, if fails { Outcome::Failed("the cloud is out of order".into()) } else { success })
    }
}

//! The common part of the phases that mix the operations of one feature with random faults.
//!
//! The order of random draws determines what a seed does, so a change here invalidates recorded seeds.

use std::collections::BTreeSet;

use rialto_protocol::api::TaskRow;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_protocol::view::TaskFilter;

use crate::injected_bug::InjectedBug;
use crate::invariants::{SETTLES, Violation, settles};
use crate::network::NetworkConditions;
use crate::rng::SimRng;
use crate::world::World;

/// The ticket of requests whose response is ignored.
pub(crate) const IGNORED: u64 = u64::MAX;

/// A phase in progress. `S` is the state of its feature.
pub(crate) struct Phase<'a, S> {
    pub(crate) world: &'a mut World,
    pub(crate) rng: SimRng,
    /// The machines that take part.
    pub(crate) machines: Vec<usize>,
    pub(crate) state: S,
}

/// Runs one phase on a new cluster of 3 to 5 machines, and returns the violations. `prepare` changes the machines
/// before they form the cluster. `phase` returns whether it could begin.
pub(crate) fn run_alone(
    seed: u64,
    plant: Option<InjectedBug>,
    trace: bool,
    prepare: impl FnOnce(&mut World),
    phase: fn(&mut World, u64) -> bool,
) -> Vec<Violation> {
    let mut world = World::new(seed, 3 + (seed % 3) as usize);
    (world.plant, world.trace.print, world.minority_hold_ms) = (plant, trace, Some(3_000));
    prepare(&mut world);
    world.gather();
    if !phase(&mut world, seed) {
        world.promises.broken(SETTLES, world.now_ms(), "a new cluster refused the phase's service or limit".into());
    }
    world.promises.violations().to_vec()
}

/// An app whose only service is `main`.
pub(crate) fn app_of(service: ServiceSpec) -> AppSpec {
    AppSpec { services: [("main".to_string(), service)].into(), single_run: false }
}

impl<'a, S> Phase<'a, S> {
    /// Begins a phase in which all honest machines take part.
    pub(crate) fn new(world: &'a mut World, rng: SimRng, state: S) -> Self {
        Self { machines: settles::honest(world).collect(), world, rng, state }
    }

    /// Whether the machines that take part are exactly the cluster's members.
    pub(crate) fn has_all_members(&self) -> bool {
        let view = self.machines.first().and_then(|at| settles::look(self.world, *at));
        let rows = view.map(|view| view.machines()).unwrap_or_default();
        let members: BTreeSet<String> = rows.into_iter().filter(|row| row.state != "left").map(|row| row.id).collect();
        let answering: BTreeSet<String> = self.machines.iter().map(|at| self.world.machines[*at].id.hex()).collect();
        members.len() == self.machines.len() && members == answering
    }

    /// Performs `count` steps, each followed by a pause with a mean of `pause_ms`.
    pub(crate) fn repeat(&mut self, count: usize, pause_ms: u64, step: fn(&mut Self)) {
        for _ in 0..count {
            step(self);
            let ms = self.rng.exponential(pause_ms);
            self.pass(ms);
        }
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        self.world.run_until(self.world.now_ms() + ms);
        self.world.answers.retain(|answer| answer.ticket != IGNORED);
    }

    /// Lets the cluster do what takes `ms` on a LAN.
    pub(crate) fn allow(&mut self, ms: u64) {
        self.pass(self.world.stretched(ms));
    }

    /// Runs until a condition holds. Returns whether it did within `ms`, or longer on slow links.
    pub(crate) fn wait(&mut self, ms: u64, condition: impl Fn(&Self) -> bool) -> bool {
        let until_ms = self.world.now_ms() + self.world.stretched(ms);
        while self.world.promises.is_kept() && self.world.now_ms() < until_ms {
            self.pass(500);
            if condition(self) {
                return true;
            }
        }
        false
    }

    /// Whether the task in a slot of the app has been preempted, and has not been placed since.
    pub(crate) fn is_displaced(&self, app: &str, slot: &str) -> bool {
        let filter = TaskFilter { all: true, ..TaskFilter::default() };
        let mut rows = settles::look(self.world, self.machines[0]).map(|view| view.tasks(&filter)).unwrap_or_default();
        rows.retain(|row| row.app == app && row.slot == slot && row.claim.is_some());
        let is_last = |row: &&TaskRow| !rows.iter().any(|later| later.task == row.task && later.attempt > row.attempt);
        rows.iter().filter(is_last).any(|row| row.state == "preempted")
    }

    pub(crate) fn any_machine(&mut self) -> usize {
        self.machines[self.rng.below(self.machines.len() as u64) as usize]
    }

    /// Sends a request whose response is ignored.
    pub(crate) fn send(&mut self, at: usize, request: Request) {
        self.world.ask(at, IGNORED, request);
    }

    /// Deploys an app with one service.
    pub(crate) fn send_deploy(&mut self, at: usize, change: ChangeId, app: &str, service: ServiceSpec) {
        self.send(at, Request::Deploy { change, author: "trial".into(), app: app.into(), spec: app_of(service) });
    }

    pub(crate) fn split(&mut self) {
        self.world.split_at_random(&self.machines, &mut self.rng);
    }

    /// Crashes a machine. Tasks that end in a power failure do not count against a disruption budget.
    pub(crate) fn crash(&mut self, machine: usize, power: bool) {
        self.world.crash(machine, power);
        if power {
            self.world.promises.disruptions.powered_off(self.world.now_ms(), machine);
        }
    }

    pub(crate) fn start_all(&mut self) {
        self.machines.iter().for_each(|machine| self.world.start(*machine));
    }

    pub(crate) fn pause(&mut self, machine: usize) {
        let ms = self.rng.between(500, 8_000);
        self.world.pause(machine, ms);
    }

    /// Makes the network lose, reorder and duplicate messages.
    pub(crate) fn degrade_network(&mut self) {
        let (loss, reorder) = (0.2 * self.rng.unit(), 0.3 * self.rng.unit());
        self.world.network.weather = NetworkConditions { loss, reorder, duplicate: 0.05, ..NetworkConditions::FAIR };
    }

    pub(crate) fn end_faults(&mut self) {
        self.world.end_faults(&self.machines);
    }
}

impl World {
    /// Runs those of the phases about the use of capacity that the seed draws.
    pub(crate) fn exercise_capacity(&mut self, seed: u64) {
        self.exercise_gangs(seed);
        self.exercise_spare(seed);
        self.exercise_holds(seed);
        self.maybe_exercise_summaries(seed);
        self.exercise_resizes(seed);
        self.exercise_pools(seed);
    }
}

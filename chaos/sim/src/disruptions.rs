//! The phase of disruption budgets: rollouts, drains, moves and preemptions compete for one service's budget while
//! machines crash and the network splits.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster, which costs far
//! less. After the faults a last rollout must finish, which it does not if a permit was left behind.

use std::collections::BTreeSet;

use rialto_foresee::engine::Leases;
use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::event::{Relocation, Request};
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{Pace, Sequence, ServiceSpec};

use crate::executor::{Container, Phase as ContainerPhase};
use crate::injected_bug::InjectedBug;
use crate::invariants::{DISRUPTIONS, Violation, settles};
use crate::phase::{Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

/// The app with the budget, and the app that preempts it.
const APP: &str = "budgeted";
const RIVAL: &str = "budget-rival";
/// The priorities of the two apps. Both are too low to preempt the main workload.
const PRIORITIES: (i32, i32) = (-90, -70);
/// The size of a replica, in millicores.
const REPLICA_MILLIS: u64 = 50;
/// The number of operations and faults in the phase.
const STEPS: usize = 30;
/// The time in which a rollout must finish without faults, in ms. It covers the mass-failure guard.
const ROLLOUT_MS_MAX: u64 = 180_000;
/// The time for the first placement, in ms.
const PLACED_MS_MAX: u64 = 20_000;

struct Budgets {
    service: ServiceSpec,
    version: u32,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), World::exercise_budgets)
}

impl World {
    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the
    /// cluster has no quorum or no room for the service.
    pub(crate) fn exercise_budgets(&mut self, seed: u64) -> bool {
        let (machines, mut rng): (Vec<usize>, _) = (settles::honest(self).collect(), SimRng::new(seed, "budgets"));
        if machines.first().is_none_or(|first| self.leader_for(*first).is_none()) {
            return false;
        }
        let (replicas, budget) = (rng.between(3, 5) as u32, if rng.chance(0.7) { 1 } else { 2 });
        let mut service = ServiceSpec { priority: PRIORITIES.0, ..service(replicas, REPLICA_MILLIS) };
        service.rollout.max_unavailable = Some(budget);
        // The check passes after this many ms, so a replaced slot stays down for a while.
        let test = HealthTest::Command(vec!["fit".into(), rng.below(2_000).to_string()]);
        service.container.health = Some(HealthCheck { test: Some(test), ..HealthCheck::default() });
        self.promises.disruptions.enforce(APP, replicas, budget);
        let mut phase = Phase::new(self, rng, Budgets { service, version: 0 });
        if !phase.roll_out(PLACED_MS_MAX) {
            return false;
        }
        phase.repeat(STEPS, 1_200, Phase::<Budgets>::step);
        phase.heal();
        if !phase.roll_out(ROLLOUT_MS_MAX) && phase.world.promises.is_kept() {
            let waits = settles::reader(phase.world).map(|view| view.budget_waits());
            let text = format!("the last rollout did not finish within {ROLLOUT_MS_MAX} ms: {waits:?}");
            phase.world.promises.broken(DISRUPTIONS, phase.world.now_ms(), text);
        }
        true
    }
}

impl Phase<'_, Budgets> {
    /// The app's containers on a machine.
    fn containers(&self, machine: usize) -> impl Iterator<Item = (&ClaimId, &Container)> {
        self.world.machines[machine].executor.live.iter().filter(|(_, one)| one.spec.task.app.name == APP)
    }

    fn step(&mut self) {
        let (at, other, power) = (self.any_machine(), self.any_machine(), self.rng.chance(0.5));
        match self.rng.below(32) {
            0..7 => self.next_version(at),
            7..11 => self.send(at, Request::Drain { on: true }),
            11..14 => self.send(at, Request::Drain { on: false }),
            14..16 => self.relocate(at, other),
            16..19 => self.preempt(at, other),
            19..22 => self.split(),
            22..25 => self.world.network.mend_all(),
            25..27 => self.crash(at, power),
            27..30 => self.start_all(),
            30 => self.pause(at),
            _ => self.degrade_network(),
        }
    }

    fn deploy(&mut self, at: usize, app: &str, service: ServiceSpec) {
        let change = ChangeId(self.rng.bytes());
        self.send_deploy(at, change, app, service);
    }

    /// Deploys a new version. Its update policy often allows more stops at once than the budget does.
    fn next_version(&mut self, at: usize) {
        self.state.version += 1;
        let order = if self.rng.chance(0.25) { Sequence::StartFirst } else { Sequence::StopFirst };
        self.state.service.rollout.update =
            Some(Pace { parallelism: self.rng.below(4) as u32, order, ..Pace::unsaid() });
        self.state.service.environment.insert("VERSION".into(), self.state.version.to_string());
        self.deploy(at, APP, self.state.service.clone());
    }

    /// Moves the replicas of one machine to another.
    fn relocate(&mut self, from: usize, to: usize) {
        let to = self.world.machines[to].id;
        let moves =
            self.containers(from).map(|(claim, one)| Relocation { app: one.spec.task.app.clone(), claim: *claim, to });
        let request = Request::Relocate(moves.collect());
        self.send(from, request);
    }

    /// Deploys a task that fits on `target` only in the place of one or two replicas.
    fn preempt(&mut self, at: usize, target: usize) {
        let machine = &self.world.machines[target];
        let free =
            machine.capacity.get(CPU_MILLIS).saturating_sub(self.world.promises.capacity.used(target).get(CPU_MILLIS));
        let constraints = vec![Constraint { label: None, equal: true, values: vec![machine.name.clone()] }];
        let millis = free + REPLICA_MILLIS * self.rng.between(1, 2);
        self.deploy(at, RIVAL, ServiceSpec { priority: PRIORITIES.1, constraints, ..service(1, millis) });
    }

    fn heal(&mut self) {
        self.end_faults();
        self.allow(5_000);
        for at in self.machines.clone() {
            self.send(at, Request::Drain { on: false });
            self.deploy(at, RIVAL, service(0, REPLICA_MILLIS));
        }
        // The last version must not be concurrent with one that a partition has held back.
        self.allow(15_000);
    }

    /// Deploys a new version, and returns whether it serves in every slot within `ms`.
    fn roll_out(&mut self, ms: u64) -> bool {
        let at = self.any_machine();
        self.next_version(at);
        self.wait(ms, Self::is_rolled_out)
    }

    fn is_rolled_out(&self) -> bool {
        let is_updated = |one: &&Container| {
            let is_current = one.spec.environment.get("VERSION") == self.state.service.environment.get("VERSION");
            is_current && one.phase == ContainerPhase::Running && one.health.serves()
        };
        let containers = self.machines.iter().flat_map(|machine| self.containers(*machine)).map(|(_, one)| one);
        let slots: BTreeSet<&String> = containers.filter(is_updated).map(|one| &one.spec.task.slot).collect();
        slots.len() == self.state.service.replicas as usize
    }
}

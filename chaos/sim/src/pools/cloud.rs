//! The simulated provider. It keeps the provider's contract, and fails in every way that the contract allows.

use std::collections::{BTreeMap, BTreeSet};

use rialto_foresee::engine::Joining;
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::Resources;
use rialto_protocol::model::machine_pool::PoolSpec;

use crate::invariants::{POOL_MAX, POOL_OWN, POOL_VOLUMES, settles};
use crate::machine::Machine;
use crate::rng::SimRng;
use crate::world::World;

/// The hash of every invitation's secret.
pub(super) const SECRET_HASH: [u8; 32] = [7; 32];
/// The interval at which a new machine tries to join, in ms.
const JOIN_AGAIN_MS: u64 = 2_000;

/// What a provider needs to create a machine.
#[derive(Clone, Debug)]
pub(super) struct Order {
    pub spec: PoolSpec,
    pub name: String,
    pub invitation: InvitationId,
    pub inviter: PeerId,
}

#[derive(Debug)]
struct Instance {
    order: Order,
    /// Its index in the world.
    at: usize,
    /// When it next tries to join.
    join_ms: u64,
}

/// The provider of all pools, and the machines that it has created.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Cloud {
    /// The probability that a call fails. Half of the failed calls still take effect, some of them late.
    pub failing: f64,
    /// The number of further creations that are refused, as at a rate limit.
    pub refusals: u32,
    /// The probability that a new machine never joins.
    pub duds: f64,
    /// The time that a call takes, and that a new machine then takes to boot, in ms.
    pub call_ms: u64,
    pub boot_ms: u64,
    /// The capacity of new machines, if it differs from their pool's shape.
    pub capacity: Option<Resources>,
    /// Machines that no pool has created, and that every list includes nonetheless.
    pub strangers: BTreeSet<String>,
    /// The number of machines that were ever created.
    pub created: u32,
    instances: BTreeMap<String, Instance>,
    /// The world's machines that were deleted, and can serve as new ones.
    unused: Vec<usize>,
    /// The highest maximum that each pool has had.
    pub(super) limits: BTreeMap<String, u32>,
}

impl Cloud {
    /// The world's machines that exist for a pool, whether or not they have joined.
    pub fn machines(&self, pool: &str) -> Vec<usize> {
        self.instances.values().filter(|one| one.order.spec.name == pool).map(|one| one.at).collect()
    }

    /// Takes a machine away without a request, as the provider of a spot instance does.
    pub fn reclaim(&mut self, world: &mut World, at: usize) {
        let before = self.instances.len();
        self.instances.retain(|_, one| one.at != at);
        if self.instances.len() < before {
            world.reinstall(at);
            world.machines[at].dead = true;
            self.unused.push(at);
        }
    }

    pub(super) fn list(&self, pool: &str) -> Vec<String> {
        let own = self.instances.iter().filter(|(_, one)| one.order.spec.name == pool).map(|(name, _)| name);
        own.chain(&self.strangers).cloned().collect()
    }

    pub(super) fn create(&mut self, world: &mut World, rng: &mut SimRng, order: Order) {
        let at = self.unused.pop().unwrap_or_else(|| add_machine(world, rng));
        let model = settles::honest(world).next().map(|at| (world.machines[at].range, world.machines[at].overflow));
        let (machine, shape) = (&mut world.machines[at], &order.spec.shape);
        (machine.range, machine.overflow) = model.unwrap_or((machine.range, machine.overflow));
        machine.capacity = self.capacity.clone().unwrap_or_else(|| shape.capacity());
        (machine.labels, machine.dead, machine.departed) = (shape.labels.clone(), false, false);
        let join_ms = if rng.chance(self.duds) { u64::MAX } else { world.now_ms() + self.boot_ms };
        let (pool, name) = (order.spec.name.clone(), order.name.clone());
        world.trace.line(world.now_us, || format!("the provider creates {name} as m{at}"));
        let is_repeated = self.instances.insert(name.clone(), Instance { order, at, join_ms }).is_some();
        self.created += 1;
        let (count, max) = (self.machines(&pool).len(), self.limits.get(&pool).copied().unwrap_or(0));
        if is_repeated || count > max as usize {
            let text = format!("with {name}, pool {pool} has {count} machines; its maximum is {max}");
            world.promises.broken(POOL_MAX, world.now_ms(), text);
        }
    }

    pub(super) fn delete(&mut self, world: &mut World, pool: &str, name: &str) {
        let instance = self.instances.get(name).map(|one| (one.at, one.order.spec.name == pool));
        if self.strangers.contains(name) || instance.is_some_and(|(_, is_own)| !is_own) {
            return world.promises.broken(POOL_OWN, world.now_ms(), format!("pool {pool} deleted {name}"));
        }
        let Some((at, _)) = instance else { return };
        world.trace.line(world.now_us, || format!("the provider deletes {name}, which is m{at}"));
        check_volumes(world, at);
        self.reclaim(world, at);
    }

    /// Checks that a pool drains or removes a machine of its own. Returns that machine, unless it is gone.
    pub(super) fn own_member(&self, world: &mut World, pool: &str, peer: &PeerId) -> Option<usize> {
        let at = world.current(peer)?;
        if !self.machines(pool).contains(&at) {
            world.promises.broken(POOL_OWN, world.now_ms(), format!("pool {pool} drained or removed m{at}"));
        }
        Some(at)
    }

    /// Lets the machines that have booted try to join.
    pub(super) fn tick(&mut self, world: &mut World) {
        for Instance { order, at, join_ms } in self.instances.values_mut() {
            if world.machines[*at].joined || world.now_ms() < *join_ms {
                continue;
            }
            *join_ms = world.now_ms() + JOIN_AGAIN_MS;
            let answers = |inviter: &usize| world.machines[*inviter].serves() && world.network.open_both(*inviter, *at);
            if let Some(inviter) = world.current(&order.inviter).filter(answers) {
                world.admit(*at, inviter, SECRET_HASH, order.invitation.0);
            }
        }
    }
}

/// Checks that a machine has no volume, unless it has been removed from the cluster already.
pub(super) fn check_volumes(world: &mut World, at: usize) {
    let machine = &world.machines[at];
    let mut records = machine.disk.records.values().map(|stored| &stored.record);
    let has_volume = records.any(|one| one.owner == machine.id && one.key.kind == Kind::VOLUME && one.value.is_some());
    if has_volume && !machine.departed {
        world.promises.broken(POOL_VOLUMES, world.now_ms(), format!("a pool gave up m{at}, which has a volume"));
    }
}

fn add_machine(world: &mut World, rng: &mut SimRng) -> usize {
    let at = world.machines.len();
    let machine = Machine::new(rng.number(), at, rng);
    world.at.insert(machine.id, at);
    world.machines.push(machine);
    world.promises.capacity.add_machine();
    at
}

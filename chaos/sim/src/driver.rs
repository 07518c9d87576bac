//! Connects the world to the engine's models, and gives them its faults, injected bugs and invariants.

use std::sync::Arc;

use rialto_foresee::engine::copies::{BlockVolumes, Key, SimCopy};
use rialto_foresee::engine::leases::LockGroup;
use rialto_foresee::engine::{Driver, EngineEvent};
use rialto_protocol::base::ids::{ClaimId, ClusterId, PeerId};
use rialto_protocol::model::TaskSpec;
use rialto_protocol::{Event, Input};

use crate::executor::ContainerStep;
use crate::hostile::Hostile;
use crate::injected_bug::InjectedBug;
use crate::machine::Machine;
use crate::network::Network;
use crate::rng::SimRng;
use crate::world::World;

// A path such as `World::feed` names the world's own method, which takes precedence over the trait's.
impl Driver for World {
    type Attacker = Hostile;

    fn now_us(&self) -> u64 {
        self.now_us
    }

    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn rng(&mut self) -> &mut SimRng {
        &mut self.rng
    }

    fn machines(&self) -> &[Machine] {
        &self.machines
    }

    fn machines_mut(&mut self) -> &mut [Machine] {
        &mut self.machines
    }

    fn network(&self) -> &Network {
        &self.network
    }

    fn network_mut(&mut self) -> &mut Network {
        &mut self.network
    }

    fn locks(&self) -> &LockGroup {
        &self.locks
    }

    fn locks_mut(&mut self) -> &mut LockGroup {
        &mut self.locks
    }

    fn blocks(&self) -> &BlockVolumes {
        &self.blocks
    }

    fn blocks_mut(&mut self) -> &mut BlockVolumes {
        &mut self.blocks
    }

    fn machine_of(&self, peer: &PeerId) -> Option<usize> {
        World::machine_of(self, peer)
    }

    fn schedule(&mut self, at_us: u64, event: EngineEvent) {
        World::schedule(self, at_us, event);
    }

    fn start(&mut self, machine: usize) {
        World::start(self, machine);
    }

    fn feed(&mut self, machine: usize, event: Event) {
        World::feed(self, machine, event);
    }

    fn tell(&mut self, machine: usize, input: Input) {
        World::tell(self, machine, input);
    }

    fn durable(&mut self, machine: usize, process: u64, number: u64) {
        World::durable(self, machine, process, number);
    }

    fn start_container(&mut self, machine: usize, claim: ClaimId, spec: Arc<TaskSpec>) {
        World::start_container(self, machine, claim, spec);
    }

    fn container_moves(&mut self, machine: usize, boot: u64, claim: ClaimId, step: ContainerStep) {
        World::container_moves(self, machine, boot, claim, step);
    }

    fn brain_failed(&mut self, text: String) {
        self.promises.broken("brain", self.now_us / 1000, text);
    }

    fn twin_of(&self, machine: usize) -> Option<usize> {
        World::twin_of(self, machine)
    }

    fn log(&self, text: impl FnOnce() -> String) {
        self.trace.line(self.now_us, text);
    }

    fn on_introduction(&mut self, newcomer: usize, introducer: usize) {
        self.introducers.entry(self.machines[newcomer].id).or_default().insert(self.machines[introducer].id);
    }

    fn on_rights_changed(&mut self, namespace: &str) {
        self.promises.hard_limits.observe(namespace, &self.locks.rights[namespace].pool);
    }

    fn on_resync(&mut self, primary: Key, peer: &PeerId) {
        self.check_resync(primary, peer);
    }

    fn on_copy_deleted(&mut self, key: Key, copy: &SimCopy) {
        self.check_deletion(key, copy);
    }

    fn ignores_lease_ends(&self) -> bool {
        self.plant == Some(InjectedBug::EndlessLeases)
    }

    fn ignores_lost_keys(&self) -> bool {
        self.plant == Some(InjectedBug::IgnoreLostKeys)
    }

    fn starts_without_lease(&self) -> bool {
        self.plant.is_some()
    }
}

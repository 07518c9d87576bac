//! What the engine's models need from the world that runs them.

use std::sync::Arc;

use rialto_protocol::base::ids::{ClaimId, ClusterId, PeerId};
use rialto_protocol::model::TaskSpec;
use rialto_protocol::{Event, Input};

use super::EngineEvent;
use super::copies::{BlockVolumes, Key, SimCopy};
use super::executor::ContainerStep;
use super::leases::LockGroup;
use super::machine::Machine;
use super::network::Network;
use super::rng::SimRng;

/// A simulated cluster. The defaults describe one without faults and without checks, and the simulator overrides them.
pub trait Driver: Sized {
    /// The state of an attacker who has taken over a machine.
    type Attacker: 'static;

    fn now_us(&self) -> u64;
    fn cluster(&self) -> ClusterId;
    fn rng(&mut self) -> &mut SimRng;
    fn machines(&self) -> &[Machine<Self::Attacker>];
    fn machines_mut(&mut self) -> &mut [Machine<Self::Attacker>];
    fn network(&self) -> &Network;
    fn network_mut(&mut self) -> &mut Network;
    fn locks(&self) -> &LockGroup;
    fn locks_mut(&mut self) -> &mut LockGroup;
    fn blocks(&self) -> &BlockVolumes;
    fn blocks_mut(&mut self) -> &mut BlockVolumes;

    /// The machine that has or had this identity.
    fn machine_of(&self, peer: &PeerId) -> Option<usize>;

    /// Queues an event. A time in the past means now.
    fn schedule(&mut self, at_us: u64, event: EngineEvent);

    /// Starts the daemon of a machine that has joined.
    fn start(&mut self, machine: usize);

    /// Passes an event to a brain, and performs its actions.
    fn feed(&mut self, machine: usize, event: Event);

    /// Passes an input to a brain, and performs its actions.
    fn tell(&mut self, machine: usize, input: Input);

    /// Completes a disk's transactions up to `number`.
    fn durable(&mut self, machine: usize, process: u64, number: u64);

    /// Creates the container of a task whose volumes are mounted.
    fn start_container(&mut self, machine: usize, claim: ClaimId, spec: Arc<TaskSpec>);

    /// Applies a transition to a container of this boot.
    fn container_moves(&mut self, machine: usize, boot: u64, claim: ClaimId, step: ContainerStep);

    /// Ends the simulation, because a brain has broken its contract with the driver.
    fn brain_failed(&mut self, text: String);

    /// The simulated time, in ms.
    fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// The machine that has this identity now.
    fn current(&self, peer: &PeerId) -> Option<usize> {
        self.machine_of(peer).filter(|at| self.machines()[*at].id == *peer)
    }

    /// The machines that have this identity now.
    fn holders_of(&self, peer: &PeerId) -> impl Iterator<Item = usize> + use<Self> {
        let holder = self.current(peer);
        holder.into_iter().chain(holder.and_then(|holder| self.twin_of(holder)))
    }

    /// The other machine with the same identity, after a disk was cloned.
    fn twin_of(&self, _machine: usize) -> Option<usize> {
        None
    }

    /// Adds a line to the trace.
    fn log(&self, _text: impl FnOnce() -> String) {}

    /// A joining machine asks a member for admission.
    fn on_introduction(&mut self, _newcomer: usize, _introducer: usize) {}

    /// The lock group has applied a request to a namespace's rights.
    fn on_rights_changed(&mut self, _namespace: &str) {}

    /// A primary is overwriting the copy of `peer`.
    fn on_resync(&mut self, _primary: Key, _peer: &PeerId) {}

    /// A copy that is not its volume's last has been deleted.
    fn on_copy_deleted(&mut self, _key: Key, _copy: &SimCopy) {}

    /// Whether tasks outlive their leases.
    fn ignores_lease_ends(&self) -> bool {
        false
    }

    /// Whether a lease is renewed although its lock key is gone.
    fn ignores_lost_keys(&self) -> bool {
        false
    }

    /// Whether a task starts although its lease has ended.
    fn starts_without_lease(&self) -> bool {
        false
    }
}

//! Cloned machines: the fault, the routing to two machines with one identity, and the invariant [`ONE_IDENTITY`].
//!
//! A machine and its clone are *twins* until one of them retires. That one then joins as a new machine.

use std::collections::{BTreeMap, BTreeSet};

use rialto_foresee::engine::{Links, Runtime};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::hardware::Host;

use crate::invariants::ONE_IDENTITY;
use crate::machine::Requester;
use crate::world::{SimEvent, World};

/// How long twins may both run while they reach a common peer, in ms.
const TOGETHER_MS_MAX: u64 = 10_000;
/// The interval between checks of that limit, in µs.
const CHECK_US: u64 = 250_000;

/// The clones of a world.
#[derive(Debug, Default)]
pub(super) struct Clones {
    /// The twins, by original.
    twins: BTreeMap<usize, Twins>,
    /// The identities that were ever cloned.
    copied: BTreeSet<PeerId>,
}

#[derive(Debug)]
struct Twins {
    copy: usize,
    /// The simulated time since which both have reached a common peer, in ms.
    together_ms: Option<u64>,
}

impl Clones {
    pub(super) fn has_copied(&self, peer: &PeerId) -> bool {
        self.copied.contains(peer)
    }
}

impl World {
    /// Gives each machine its own hardware, which its daemons identify from now on.
    pub fn identify_hardware(&mut self) {
        self.machines.iter_mut().zip(1..).for_each(|(machine, serial)| machine.hardware = Some(serial));
    }

    /// Tells a starting brain about its host.
    pub(super) fn identify(&mut self, machine: usize, description: &Description) {
        let target = &self.machines[machine];
        let Some(hardware) = target.hardware else { return };
        let mut host = Host::default();
        host.hardware.product = Some(hardware);
        (host.name, host.addresses) = (description.name.clone(), description.addresses.clone());
        (host.directory, host.boot) = (Some(1), Some((machine as u64) << 32 | target.boot));
        self.request(machine, Requester::Driver, Request::Identify(host));
    }

    /// Copies the durable contents of a machine's disk to `copy`, which has never run and stays off. The copy has its
    /// own name and address.
    pub fn clone_machine(&mut self, original: usize, copy: usize, same_hardware: bool) {
        let Ok([from, to]) = self.machines.get_disjoint_mut([original, copy]) else { return };
        (to.id, to.joined, to.founding, to.chain) = (from.id, true, from.founding, from.chain.clone());
        (to.disk, to.executor.exits) = (from.disk.clone().crashed(), from.executor.exits.clone());
        (to.capacity, to.labels) = (from.capacity.clone(), from.labels.clone());
        if same_hardware {
            to.hardware = from.hardware;
        }
        let id = to.id;
        self.promises.put_back(copy, &id, &to.disk);
        self.promises.history.forked(original);
        self.clones.copied.insert(id);
        self.clones.twins.insert(original, Twins { copy, together_ms: None });
        for other in &mut self.machines {
            other.members.extend(other.members.contains(&original).then_some(copy));
            other.wants.extend(other.wants.contains(&original).then_some(copy));
        }
        self.schedule(self.now_us + CHECK_US, SimEvent::Twins { original });
    }

    /// The other machine with this one's identity.
    pub fn twin_of(&self, machine: usize) -> Option<usize> {
        self.clones.twins.iter().find_map(|(original, Twins { copy, .. })| {
            (machine == *original).then_some(*copy).or((machine == *copy).then_some(*original))
        })
    }

    /// The twin that a message from `from` reaches. If both are connected, the mesh may use either connection.
    pub(super) fn connected_twin(&mut self, from: usize, [one, other]: [usize; 2]) -> usize {
        let quality =
            |to: usize| (self.machines[to].is_up() && self.network.open(from, to), self.is_told_of_link(from, to));
        match quality(one).cmp(&quality(other)) {
            std::cmp::Ordering::Equal if self.network.dice.chance(0.5) => one,
            std::cmp::Ordering::Greater => one,
            _ => other,
        }
    }

    /// Leaves a machine's identity to its twin.
    pub(super) fn separate_twins(&mut self, machine: usize) {
        if let Some(twin) = self.twin_of(machine) {
            self.clones.twins.retain(|original, _| ![machine, twin].contains(original));
            self.at.insert(self.machines[twin].id, twin);
        }
    }

    /// Checks that twins do not both run for long once they can reach a common peer.
    pub(super) fn check_twins(&mut self, original: usize) {
        let Some(copy) = self.twin_of(original) else { return };
        let reaches = |twin: usize, peer: usize| {
            let (machine, witness) = (&self.machines[twin], &self.machines[peer]);
            let is_known = machine.wants.contains(&peer) && witness.members.contains(&twin);
            machine.answers() && witness.serves() && is_known && self.network.open_both(twin, peer)
        };
        let is_common = |peer: usize| self.machines[peer].belongs() && reaches(original, peer) && reaches(copy, peer);
        let weather = self.network.weather;
        let is_together = weather.loss < 0.05 && weather.spike < 0.01 && (0..self.machines.len()).any(is_common);
        let (now_ms, most_ms) = (self.now_ms(), self.stretched(TOGETHER_MS_MAX));
        let Some(twins) = self.clones.twins.get_mut(&original) else { return };
        twins.together_ms = is_together.then(|| twins.together_ms.unwrap_or(now_ms));
        if twins.together_ms.is_some_and(|since| now_ms > since + most_ms) {
            let text = format!("m{original} and its clone m{copy} both run {most_ms} ms after they met");
            self.promises.broken(ONE_IDENTITY, now_ms, text);
        }
        self.schedule(self.now_us + CHECK_US, SimEvent::Twins { original });
    }

    /// Whether a twin differs from the other in both hardware and address, so that only an operator may confirm it.
    fn is_distinct(&self, original: usize, copy: usize) -> bool {
        let (original, copy) = (&self.machines[original], &self.machines[copy]);
        original.hardware != copy.hardware && original.description().addresses != copy.description().addresses
    }

    /// Checks that an original does not yield to a clone that can be told from it.
    pub(super) fn check_retirement(&mut self, machine: usize, reason: &str) {
        if self.clones.twins.get(&machine).is_some_and(|twins| self.is_distinct(machine, twins.copy)) {
            let text = format!("m{machine} yielded to its clone: {reason}");
            self.promises.broken(ONE_IDENTITY, self.now_ms(), text);
        }
    }

    /// Checks that a clone that can be told from its original does not use the original's volumes.
    pub(super) fn check_start(&mut self, machine: usize, spec: &TaskSpec) {
        let is_clone =
            |(original, twins): (&usize, &Twins)| twins.copy == machine && self.is_distinct(*original, machine);
        if !spec.volumes.is_empty() && self.clones.twins.iter().any(is_clone) {
            let text = format!("the clone m{machine} started {}, which has a volume", spec.task);
            self.promises.broken(ONE_IDENTITY, self.now_ms(), text);
        }
    }
}

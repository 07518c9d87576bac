//! P1: no machine commits more resources than it has.
//!
//! The check uses durable state. A claim holds its resources from the time it is on disk until a record that ends it is
//! on disk. That record may be written only after the container is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_protocol::base::codec;
use rialto_protocol::base::ids::{ClaimId, PeerId, TaskId};
use rialto_protocol::ledger::bundle::decode_bundle;
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::resources::{GPU_SHARE, GPUS};
use rialto_protocol::model::{Claim, Resources};

use crate::disk::Disk;
use crate::executor::VirtualExecutor;

#[derive(Clone, Debug)]
struct Open {
    claim: ClaimId,
    need: Resources,
    ports: Vec<(u16, String)>,
    /// The claims that this one preempts. While they are live, shared resources count once.
    takes_over: Vec<ClaimId>,
}

/// The live durable claims of every machine, by record ID.
#[derive(Debug)]
pub struct Capacity {
    accounts: Vec<BTreeMap<Arc<str>, Open>>,
    /// The claims of lost identities. They count as long as their containers run.
    strays: Vec<Vec<Open>>,
    /// The resources that a machine had committed before its capacity was reduced.
    conceded: Vec<Resources>,
}

impl Capacity {
    pub fn new(machines: usize) -> Self {
        Self {
            accounts: (0..machines).map(|_| BTreeMap::new()).collect(),
            strays: vec![Vec::new(); machines],
            conceded: vec![Resources::default(); machines],
        }
    }

    /// Makes room for a machine that is added to the world.
    pub(crate) fn add_machine(&mut self) {
        self.accounts.push(BTreeMap::new());
        self.strays.push(Vec::new());
        self.conceded.push(Resources::default());
    }

    /// Exempts a machine's current claims, even if they exceed its present capacity.
    pub fn concede(&mut self, machine: usize) {
        self.conceded[machine] = self.used(machine);
    }

    /// Records a durable claim. `None` means that the claim was purged.
    pub fn durable(&mut self, machine: usize, id: &Arc<str>, claim: Option<Claim>) {
        match claim.filter(|claim| !claim.state.has_ended()) {
            Some(claim) => {
                let ports = claim.ports.iter().filter(|port| !port.ingress);
                let ports = ports.map(|port| (port.host, port.protocol.clone())).collect();
                let open = Open { claim: claim.id, need: claim.need, ports, takes_over: claim.takes_over };
                self.accounts[machine].insert(id.clone(), open);
            }
            None => drop(self.accounts[machine].remove(id)),
        }
    }

    /// Records that a machine lost its identity and its claims.
    pub fn renewed(&mut self, machine: usize) {
        let open = std::mem::take(&mut self.accounts[machine]);
        self.strays[machine].extend(open.into_values());
    }

    /// Reloads a machine's claims from a rolled-back disk.
    pub fn put_back(&mut self, machine: usize, owner: &PeerId, disk: &Disk) {
        self.accounts[machine].clear();
        let own = disk.records.iter().filter(|((by, key), _)| by == owner && key.kind == Kind::CLAIM);
        for ((_, key), stored) in own {
            let claim = stored.record.value.as_ref().and_then(|value| codec::decode(value).ok());
            self.durable(machine, &key.id, claim);
        }
        let bundles = disk.records.iter().filter(|((by, key), _)| by == owner && key.kind == Kind::BUNDLE);
        for claim in bundles.filter_map(|(_, stored)| decode_bundle(stored.record.value.as_deref()?)).flatten() {
            self.durable(machine, &claim.id.hex().into(), Some(claim));
        }
    }

    /// Checks that the claims fit the machine and that no host port is used twice.
    pub fn check(&mut self, machine: usize, capacity: &Resources, executor: &VirtualExecutor) -> Result<(), String> {
        self.strays[machine].retain(|stray| executor.live.contains_key(&stray.claim));
        let capacity = capacity.most(&self.conceded[machine]);
        let mut used = Resources::default();
        let mut ports = BTreeSet::new();
        for open in self.accounts[machine].values().chain(&self.strays[machine]) {
            let victims = self.living(machine, &open.takes_over);
            let mut need = open.need.clone();
            let mut inherited = Resources::default();
            victims.iter().for_each(|victim| inherited.add(&victim.need));
            need.sub(&inherited.least(&open.need));
            // A GPU request that is not bound to a device would be counted against none.
            let unbound = [GPUS, GPU_SHARE].into_iter().find(|name| need.get(name) > 0).map(String::from);
            if let Some(dimension) = unbound.or_else(|| capacity.lacks(&used, &need)) {
                let (claims, strays) = (self.accounts[machine].len(), self.strays[machine].len());
                return Err(format!(
                    "m{machine} overcommitted {dimension} with {claims} claims and {strays} containers of a \
                         lost identity"
                ));
            }
            used.add(&need);
            for port in &open.ports {
                let is_inherited = victims.iter().any(|victim| victim.ports.contains(port));
                if !is_inherited && !ports.insert(port) {
                    return Err(format!("m{machine} assigned port {}/{} twice", port.0, port.1));
                }
            }
        }
        Ok(())
    }

    /// Returns those of `claims` that have not ended.
    fn living(&self, machine: usize, claims: &[ClaimId]) -> Vec<&Open> {
        if claims.is_empty() {
            return Vec::new();
        }
        self.accounts[machine].values().filter(|open| claims.contains(&open.claim)).collect()
    }

    /// Checks that a new container has a durable claim and that the claims it preempts have ended.
    pub fn made(&self, machine: usize, claim: ClaimId, task: &TaskId) -> Result<(), String> {
        let Some(open) = self.accounts[machine].values().find(|open| open.claim == claim) else {
            return Err(format!("m{machine} created a container for {task} without a durable claim"));
        };
        match self.living(machine, &open.takes_over)[..] {
            [] => Ok(()),
            [first, ..] => Err(format!(
                "m{machine} created a container for {task} before the preempted claim {} ended",
                first.claim
            )),
        }
    }

    /// Whether a task with this need fits next to a machine's durable claims.
    pub fn has_room(&self, machine: usize, capacity: &Resources, need: &Resources) -> bool {
        capacity.lacks(&self.used(machine), need).is_none()
    }

    /// The resources that a machine's durable claims hold.
    pub fn used(&self, machine: usize) -> Resources {
        let mut used = Resources::default();
        self.accounts[machine].values().for_each(|open| used.add(&open.need));
        used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_resource_can_be_committed_twice() {
        let mut machine = Resources::of(1_000, 1_000);
        for (name, amount) in [("gpu_milli:0", 1_000), ("gpu_milli:1", 1_000), ("disk_bytes", 10), ("licence", 1)] {
            machine.set(name, amount);
        }
        for (first, second, fits) in [
            (("gpu_milli:0", 600), ("gpu_milli:0", 400), true),
            (("gpu_milli:0", 600), ("gpu_milli:0", 401), false),
            (("gpu_milli:0", 1_000), ("gpu_milli:1", 1_000), true),
            (("gpu_milli:0", 1_000), ("gpu", 1), false),
            (("gpu_milli:0", 1_000), ("gpu_milli", 1), false),
            (("disk_bytes", 5), ("disk_bytes", 5), true),
            (("disk_bytes", 5), ("disk_bytes", 6), false),
            (("licence", 1), ("licence", 1), false),
        ] {
            let mut capacity = Capacity::new(1);
            for (id, (name, amount)) in [("1", first), ("2", second)] {
                let mut need = Resources::of(1, 1);
                need.set(name, amount);
                capacity.durable(0, &id.into(), Some(Claim { need, ..Claim::default() }));
            }
            let result = capacity.check(0, &machine, &VirtualExecutor::new(1, 0));
            assert_eq!(result.is_ok(), fits, "{first:?}, {second:?}: {result:?}");
        }
    }
}

//! Queries about single replicas: their names, their stable addresses and what they wait for.

use std::net::Ipv4Addr;

use super::network::ServiceNet;
use super::{Endpoint, Endpoints, View};
use crate::base::ids::{AppId, TaskId};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::ServiceSpec;
use crate::steward::ordered;
use crate::steward::slot::serves;

static NO_SLOTS: Slots = Slots::new();

impl View<'_> {
    /// All placed tasks of a service, whatever their health. `None` if the service does not exist.
    pub fn member_endpoints(&self, app: &str, service: &str) -> Option<Endpoints> {
        let document = self.document_named(app)?;
        let (name, spec) = document.spec.services.iter().find(|(name, _)| name.eq_ignore_ascii_case(service))?;
        let slots = self.brain.index().slots(&document.app, name).unwrap_or(&NO_SLOTS);
        let entries = slots.values().flat_map(|entries| self.current(entries));
        let tasks = entries.filter_map(|entry| self.replica_endpoint(entry, spec)).collect();
        Some(Endpoints { address: None, ports: spec.ports.clone(), tasks })
    }

    /// A task's endpoint, at its slot's stable address if it has one.
    pub(super) fn replica_endpoint(&self, entry: &ClaimEntry, spec: &ServiceSpec) -> Option<Endpoint> {
        let mut endpoint = self.endpoint(entry)?;
        if let Some(address) = spec.stable_address(&entry.claim.task.slot).filter(|_| entry.claim.address.is_some()) {
            endpoint.address = address.to_string();
        }
        Some(endpoint)
    }

    /// The name that reverse DNS returns for a task, without the zone: `HOST.APP` or `SLOT.SERVICE.APP`.
    pub(super) fn reverse_name(&self, entry: &ClaimEntry) -> String {
        let task = &entry.claim.task;
        let spec = self.brain.documents().get(&task.app).and_then(|one| one.spec.services.get(&task.service));
        match spec.filter(|spec| spec.container.has_replica_name()) {
            Some(spec) => format!("{}.{}", self.host_name_of(entry, spec), task.app.name),
            None => task.to_string().rsplit('.').collect::<Vec<_>>().join("."),
        }
    }

    /// The stable addresses of a service's placed slots, each with the task that it leads to. While a slot has two
    /// tasks, that is the healthy one, and then the later one.
    pub(super) fn stable_addresses(&self, app: &AppId, name: &str, spec: &ServiceSpec) -> Vec<(Ipv4Addr, &ClaimEntry)> {
        if !spec.container.network.stable_address {
            return Vec::new();
        }
        let slots = self.brain.index().slots(app, name).unwrap_or(&NO_SLOTS);
        let placed = slots.iter().filter_map(|(slot, entries)| {
            let entry = self.current(entries).max_by_key(|entry| (serves(entry), entry.claim.attempt, entry.owner))?;
            Some((spec.stable_address(slot)?, entry))
        });
        placed.collect()
    }

    /// The stable addresses of a service, for the task network.
    pub(super) fn replica_nets(&self, app: &AppId, name: &str, spec: &ServiceSpec) -> Vec<ServiceNet> {
        let net = |(address, entry): (Ipv4Addr, &ClaimEntry)| ServiceNet {
            name: format!("{}.{name}", entry.claim.task.slot),
            address: Some(address),
            tasks: entry.claim.address.into_iter().collect(),
            ingress: Vec::new(),
            other_ingress: Vec::new(),
        };
        self.stable_addresses(app, name, spec).into_iter().map(net).collect()
    }

    /// The reason why a slot waits for one of its own volumes, if it does.
    pub(super) fn waits_for_own_volume(
        &self,
        app: &AppId,
        name: &str,
        spec: &ServiceSpec,
        slot: &str,
    ) -> Option<String> {
        if !spec.container.mounts.has_per_replica() {
            return None;
        }
        let task = TaskId { app: app.clone(), service: name.into(), slot: slot.into() };
        self.waits_for_any(app, spec.container.mounts.replica_names(&task, None).into_iter())
    }

    /// The reason why an unclaimed slot waits, if its own volumes, a disk quota or the order of starts give one.
    pub(super) fn replica_wait(&self, app: &AppId, name: &str, spec: &ServiceSpec, slot: &str) -> Option<String> {
        self.waits_for_own_volume(app, name, spec, slot).or_else(|| self.disk_wait(app, name, spec, slot)).or_else(
            || {
                let claims = spec.ordered.then(|| self.brain.index().slots(app, name).unwrap_or(&NO_SLOTS))?;
                ordered::wait_of(spec, slot, claims, &self.brain.steward.surroundings(&self.brain.env))
            },
        )
    }
}

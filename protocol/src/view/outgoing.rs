//! Keeps the tasks of removed services and apps reachable while they still run.
//!
//! Their dependents may need them until they have stopped, and a published port needs them until its new service is
//! ready.

use std::net::Ipv4Addr;

use super::View;
use super::ingress::publish;
use super::network::ServiceNet;
use crate::base::ids::AppId;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::{PortBinding, ServiceSpec};
use crate::steward::slot::serves;

impl View<'_> {
    /// The sorted addresses of a service's tasks that get this machine's new connections.
    pub(super) fn backends(&self, app: &AppId, service: &str) -> Vec<Ipv4Addr> {
        addresses(&self.backend_claims(app, service))
    }

    /// The claims behind [`View::backends`].
    pub(super) fn backend_claims(&self, app: &AppId, service: &str) -> Vec<&ClaimEntry> {
        let (near, far) = self.near_and_far(app, service);
        // A machine without a task network gives its tasks no address.
        if near.iter().any(|entry| entry.claim.address.is_some()) { near } else { far }
    }

    /// The healthy tasks that get no new connections only because they are far. No address or port leads to the entry.
    /// It keeps their flows from counting as stale.
    pub(super) fn far_net(&self, app: &AppId, service: &str) -> Option<ServiceNet> {
        let far = self.spans_distances().then(|| self.near_and_far(app, service).1)?;
        let (name, tasks, ingress, other_ingress) = (format!("far.{service}"), addresses(&far), Vec::new(), Vec::new());
        (!tasks.is_empty()).then_some(ServiceNet { name, address: None, tasks, ingress, other_ingress })
    }

    /// The addresses of the services that were removed, alone or with their app, and still have running tasks.
    pub(super) fn outgoing_nets(&self, document: &Document) -> Vec<ServiceNet> {
        let is_removed = |name: &String| document.deleted || !document.spec.services.contains_key(name);
        let mut nets = Vec::new();
        for (name, service) in document.known_services().filter(|(name, one)| one.address.is_some() && is_removed(name))
        {
            let tasks = self.backends(&document.app, name);
            if !tasks.is_empty() {
                let (ingress, other_ingress) = (Vec::new(), Vec::new());
                nets.push(ServiceNet { name: name.clone(), address: service.address, tasks, ingress, other_ingress });
                nets.extend(self.replica_nets(&document.app, name, service));
            }
        }
        nets
    }

    /// The other services of an app whose tasks still serve the published ports of a service that is not ready. Each
    /// entry has the service's name and the port as its tasks have it.
    pub(super) fn predecessors(&self, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<(&String, &PortBinding)> {
        if service.replicas == 0 || service.ingress().next().is_none() {
            return Vec::new();
        }
        if self.answering(app, name).into_iter().any(serves) {
            return Vec::new();
        }
        let mut found: Vec<(&String, &PortBinding)> = Vec::new();
        let services = self.brain.index().services(app).into_iter().flat_map(|services| services.keys());
        for other in services.filter(|other| *other != name) {
            let Some(entry) = self.answering(app, other).into_iter().find(|entry| serves(entry)) else { continue };
            for port in entry.claim.ports.iter().filter(|port| port.ingress) {
                let is_wanted =
                    service.ports.iter().any(|own| !service.takes(own) && own.host_ports() == Some(port.host_ports()));
                if is_wanted && found.iter().all(|(_, taken)| taken.host_ports() != port.host_ports()) {
                    found.push((other, port));
                }
            }
        }
        found
    }

    /// A published port that the tasks of its previous service still serve.
    pub(super) fn predecessor_nets(&self, app: &AppId, name: &str, port: &PortBinding) -> Vec<ServiceNet> {
        let backends = self.backend_claims(app, name);
        let (tasks, ingress, other_ingress) = (addresses(&backends), Vec::new(), Vec::new());
        let mut whole = ServiceNet { name: name.into(), address: None, tasks, ingress, other_ingress };
        let parts = publish(&mut whole, vec![port.clone()], &backends);
        if parts.is_empty() { vec![whole] } else { parts }
    }
}

pub(super) fn addresses(entries: &[&ClaimEntry]) -> Vec<Ipv4Addr> {
    let mut tasks: Vec<Ipv4Addr> = entries.iter().filter_map(|entry| entry.claim.address).collect();
    tasks.sort_unstable();
    tasks.dedup();
    tasks
}

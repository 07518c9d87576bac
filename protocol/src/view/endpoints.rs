//! Queries for DNS: the addresses of services, tasks and machines, and reverse lookups.

use std::net::{IpAddr, Ipv4Addr};

use super::View;
use crate::base::ids::{AppId, PeerId};
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{PortBinding, PortSpec, ServiceSpec};

/// The address and ports of a task that serves requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub task: String,
    pub slot: String,
    pub machine: String,
    /// The IP address, without a port.
    pub address: String,
    /// Whether the task has its own address instead of sharing its machine's.
    pub own: bool,
    pub ports: Vec<PortBinding>,
}

/// The DNS data of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// The service's virtual IP address.
    pub address: Option<Ipv4Addr>,
    /// The ports from the app file.
    pub ports: Vec<PortSpec>,
    pub tasks: Vec<Endpoint>,
}

impl View<'_> {
    /// The tasks that DNS lists for a service, or `None` if the service does not exist. Unhealthy tasks and tasks on
    /// suspect machines are listed only if there are no others.
    pub fn endpoints(&self, app: &str, service: &str) -> Option<Endpoints> {
        self.endpoints_within(app, service, false)
    }

    /// Like [`View::endpoints`], with only the tasks of this machine's site if the service's traffic stays there.
    pub fn near_endpoints(&self, app: &str, service: &str) -> Option<Endpoints> {
        self.endpoints_within(app, service, true)
    }

    fn endpoints_within(&self, app: &str, service: &str, only_near: bool) -> Option<Endpoints> {
        let document = self.document_named(app)?;
        let (app, services) = (&document.app, &document.spec.services);
        // DNS names are case-insensitive.
        let in_any_case = || services.iter().find(|(name, _)| name.eq_ignore_ascii_case(service));
        let (name, spec) = services.get_key_value(service).or_else(in_any_case)?;
        Some(self.service_endpoints(app, name, spec, only_near))
    }

    pub(super) fn service_endpoints(&self, app: &AppId, name: &str, spec: &ServiceSpec, only_near: bool) -> Endpoints {
        let entries = if only_near { self.near_and_far(app, name).0 } else { self.answering(app, name) };
        let tasks = entries.into_iter().filter_map(|entry| self.replica_endpoint(entry, spec)).collect();
        Endpoints { address: spec.address, ports: spec.ports.clone(), tasks }
    }

    /// The address and ports of a task. `None` if it has no network.
    pub(super) fn endpoint(&self, entry: &ClaimEntry) -> Option<Endpoint> {
        let (claim, (address, own)) = (&entry.claim, self.task_address(entry)?);
        let (task, slot) = (claim.task.to_string(), claim.task.slot.clone());
        let machine = self.brain.state().machine_name(&entry.owner);
        Some(Endpoint { task, slot, machine, address, own, ports: claim.ports.clone() })
    }

    /// The address at which a task listens, and whether it is a task's and not a machine's. `None` if the task has no
    /// network.
    pub(super) fn task_address(&self, entry: &ClaimEntry) -> Option<(String, bool)> {
        let claim = &entry.claim;
        let own = match claim.network_of {
            Some(owner) => self.brain.index().claims_of(&entry.owner).find(|other| other.id == owner)?.address,
            None => claim.address,
        };
        let is_disconnected = || {
            let spec = &self.brain.documents().get(&claim.task.app)?.spec;
            Some(spec.network_owner(spec.services.get(&claim.task.service)?).container.network.disabled)
        };
        match own {
            Some(address) => Some((address.to_string(), true)),
            None if is_disconnected() == Some(true) => None,
            None => Some((self.host_address(&entry.owner)?, false)),
        }
    }

    /// Whether a task on this machine uses the host network.
    pub fn has_task_on_host_network(&self) -> bool {
        self.runs_on_host_network(&self.brain.me())
    }

    fn runs_on_host_network(&self, peer: &PeerId) -> bool {
        let index = self.brain.index();
        let claims = index.claims_of(peer).filter(|claim| claim.address.is_none() && !claim.state.has_ended());
        let mut entries = claims.filter_map(|claim| index.find(peer, &claim.id));
        entries.any(|entry| self.task_address(entry).is_some_and(|(_, is_own)| !is_own))
    }

    /// The address of a machine. `None` if it does not exist or is down.
    pub fn machine_address(&self, name: &str) -> Option<String> {
        let (peer, row) = self.machine(name)?;
        (row.name == name && self.brain.members().state(&peer) <= State::Suspect)
            .then(|| self.named_address(&peer))
            .flatten()
    }

    /// The SRV records of tasks on the host network point to their machine's name. Its gateway is closed without them.
    fn named_address(&self, peer: &PeerId) -> Option<String> {
        let gateway = self.brain.index().encrypted_gateway(&self.brain.me(), peer);
        let (advertised, for_tasks) = (self.brain.state().address_of(peer), gateway.map(|gateway| gateway.to_string()));
        let for_tasks = for_tasks.or_else(|| self.plain_host(peer));
        if for_tasks != advertised && self.runs_on_host_network(peer) { for_tasks } else { advertised }
    }

    /// The DNS name of an address, without the zone: `1.web.shop` or `web-1.shop` for a task, `web.shop` for a service,
    /// or `m1.machine` for a machine. Tasks and services of other namespaces have no name.
    pub fn whose(&self, address: IpAddr) -> Option<String> {
        self.whose_among(address, |app| app.namespace == self.namespace).map(|(name, _)| name)
    }

    /// Like [`View::whose`] for all namespaces. It also returns the namespace of a task or a service.
    pub fn whose_anywhere(&self, address: IpAddr) -> Option<(String, Option<&str>)> {
        self.whose_among(address, |_| true)
    }

    fn whose_among(&self, address: IpAddr, is_visible: impl Fn(&AppId) -> bool) -> Option<(String, Option<&str>)> {
        if let IpAddr::V4(own) = address {
            for (app, document) in self.living().filter(|(app, _)| is_visible(app)) {
                if let Some((name, _)) = document.spec.services.iter().find(|(_, spec)| spec.address == Some(own)) {
                    return Some((format!("{name}.{}", app.name), Some(app.namespace.as_str())));
                }
                let services = document.spec.services.iter();
                let mut stable = services.flat_map(|(name, spec)| self.stable_addresses(app, name, spec));
                if let Some((_, entry)) = stable.find(|(address, _)| *address == own) {
                    return Some((self.reverse_name(entry), Some(app.namespace.as_str())));
                }
            }
            let is_placed = |entry: &&ClaimEntry| {
                entry.claim.address == Some(own)
                    && is_visible(&entry.claim.task.app)
                    && !entry.claim.state.has_ended()
                    && self.absence(entry).is_none()
            };
            if let Some(entry) = self.brain.index().all_claims().find(is_placed) {
                return Some((self.reverse_name(entry), Some(entry.claim.task.app.namespace.as_str())));
            }
        }
        let at = |peer: &&PeerId| {
            self.brain.members().state(peer) <= State::Suspect
                && self.named_address(peer).and_then(|text| text.parse().ok()) == Some(address)
        };
        let peer = self.brain.index().machines.keys().find(at)?;
        Some((format!("{}.machine", self.brain.state().machine_name(peer)), None))
    }
}

//! The part of the task network's desired state that separates namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::View;
use super::network::selected;
use crate::membership::State;
use crate::model::ClaimState;
pub use crate::model::desired_network::{HostPort, NamespaceNet, Tenancy};
use crate::model::namespace::{Namespace, qualify};
use crate::model::policy::MACHINE_ADDRESSES;

impl View<'_> {
    /// Whether the task network must tell namespaces apart. A removed namespace counts, because a machine that was cut
    /// off may still run its tasks.
    pub fn separates_namespaces(&self) -> bool {
        self.brain.state().separates_namespaces()
    }

    /// The state for separating namespaces, or `None` if that is not needed.
    pub fn network_tenancy(&self) -> Option<Tenancy> {
        if !self.separates_namespaces() {
            return None;
        }
        let namespaces = self.namespaces().map(|namespace| {
            let net = build!(NamespaceNet {
                incarnation: namespace.incarnation,
                reaches_machines: reaches_machines(namespace)
            });
            (namespace.name.clone(), net)
        });
        let index = self.brain.index();
        let others = index.machines.iter().filter(|(peer, _)| **peer != self.brain.me() && !self.has_departed(peer));
        let machines = others.map(|(peer, machine)| {
            let mut listeners = index.listeners.get(peer).cloned().unwrap_or_default();
            listeners.addresses.extend(machine.addresses.iter().filter_map(|address| match address.parse() {
                Ok(SocketAddr::V4(address)) => Some(*address.ip()),
                _ => None,
            }));
            listeners.addresses.sort_unstable();
            listeners.addresses.dedup();
            (*peer, listeners)
        });
        let floating = self.floating_addresses();
        let holders = floating.iter().filter_map(|address| {
            let holder = self.floating_holder(*address)?;
            Some((*address, (holder != self.brain.me()).then_some(holder)))
        });
        let holders = holders.collect();
        Some(build!(Tenancy { namespaces: namespaces.collect(), machines: machines.collect(), floating, holders }))
    }

    /// The host ports of the named apps, or of all apps, with the keys of [`View::network_apps`]. It is empty unless
    /// the network separates namespaces.
    pub fn network_host_ports(&self, only: Option<&BTreeSet<String>>) -> BTreeMap<String, Vec<HostPort>> {
        let mut found: BTreeMap<String, Vec<HostPort>> = BTreeMap::new();
        if !self.separates_namespaces() {
            return found;
        }
        for (app, services) in selected(&self.brain.index().claims, only) {
            for entry in services.values().flat_map(|slots| slots.values()).flatten() {
                let claim = &entry.claim;
                if claim.state != ClaimState::Running || self.brain.members().state(&entry.owner) > State::Suspect {
                    continue;
                }
                for port in claim.ports.iter().filter(|port| !port.ingress || claim.address.is_none()) {
                    found.entry(qualify(&app.namespace, &app.name)).or_default().push(build!(HostPort {
                        machine: Some(entry.owner).filter(|owner| *owner != self.brain.me()),
                        port: port.host,
                        protocol: port.protocol.clone(),
                        backend: claim.address.map(|address| (address, port.container)),
                        ip: port.host_ip.filter(|_| claim.address.is_some()),
                        following: port.following,
                    }));
                }
            }
        }
        found
    }
}

fn reaches_machines(namespace: &Namespace) -> bool {
    namespace.policy.allows(MACHINE_ADDRESSES)
}

//! Lists what ties work to particular machines, as far as the ledger shows it without a simulation.
//!
//! `docs/design/operations.md` has the whole list, including the ties that only a simulation finds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::findings::is_lasting;
use super::{Reach, View};
use crate::api::findings::{local_data, local_writes, only_machine};
use crate::api::listed;
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::brain::{revision_of, steward, volumes};
use crate::ledger::Document;
use crate::model::namespace::unqualify;
use crate::model::place::{self, Place};
use crate::model::{Machine, Mode, ServiceSpec};

/// Something that is lost together with some machines.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tie {
    /// `None` for a part of the cluster itself.
    pub service: Option<(AppId, String)>,
    pub kind: TieKind,
    /// It takes the loss of all of these.
    pub machines: Vec<PeerId>,
    /// Whether other tasks of the service would still work.
    pub is_partial: bool,
    /// The name of the volume, or a description of the data, the address or the sites.
    pub object: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TieKind {
    Volume,
    Constraint,
    LocalData,
    Address,
    Relay,
}

impl View<'_> {
    /// The ties of all namespaces. `image_volumes` returns the paths that a service's image declares as volumes.
    #[doc(hidden)]
    pub fn machine_ties(&self, image_volumes: &dyn Fn(&AppId, &str) -> Vec<String>) -> Vec<Tie> {
        let mut all = self.cluster_ties();
        for (document, name) in self.services_within(Reach::Cluster) {
            if is_lasting(document) {
                all.extend(self.service_ties(document, name, &image_volumes(&document.app, name)));
            }
        }
        all.retain(|tie| !tie.machines.is_empty() && tie.machines.iter().all(|peer| self.is_up_now(peer)));
        all
    }

    /// The apps of all namespaces that are meant to last.
    #[doc(hidden)]
    pub fn lasting_apps(&self) -> impl Iterator<Item = (&AppId, &crate::model::AppSpec)> {
        self.living().filter(|(_, document)| is_lasting(document)).map(|(app, document)| (app, &*document.spec))
    }

    /// The rack of these machines, if they share one and other machines are up outside it.
    #[doc(hidden)]
    pub fn common_rack(&self, machines: &[PeerId]) -> Option<String> {
        let rack_of = |peer: &PeerId| {
            let machine = self.brain.index().machines.get(peer)?;
            Some((machine.site(), machine.labels.get("rack")?))
        };
        let rack = rack_of(machines.first()?)?;
        let is_inside = |peer: &PeerId| rack_of(peer) == Some(rack);
        let is_common = machines.iter().all(is_inside) && !self.members_by_state().0.iter().all(is_inside);
        is_common
            .then(|| if rack.0 == Machine::DEFAULT_SITE { rack.1.clone() } else { format!("{}/{}", rack.0, rack.1) })
    }

    /// Whether a service has work left that should outlast a machine.
    pub(super) fn must_outlast(&self, document: &Document, name: &str) -> bool {
        let spec = &document.spec.services[name];
        let has_work = || {
            let revision = revision_of(document, name, spec);
            let slots = steward::shown_slots(&self.brain.env, &document.app, document, name, spec);
            slots.iter().any(|slot| !self.is_finished(document, name, revision, slot))
        };
        is_lasting(document)
            && spec.replicas > 0
            && !spec.is_spare()
            && (!spec.is_batch() || spec.schedule.is_some() || has_work())
    }

    /// The stored names of the volumes that a service's tasks take along, each with whether it is that of one replica.
    pub(super) fn volumes_of_service(&self, document: &Document, name: &str) -> Vec<(String, bool)> {
        let app = &document.app;
        let spec = &document.spec.services[name];
        let mounts = &spec.container.mounts;
        let mut names: Vec<_> = mounts.names(app).map(|(stored, _)| (stored, false)).collect();
        if mounts.has_per_replica() {
            for slot in steward::shown_slots(&self.brain.env, app, document, name, spec) {
                let task = TaskId { app: app.clone(), service: name.into(), slot };
                names.extend(mounts.replica_names(&task, None).into_iter().map(|(stored, _)| (stored, true)));
            }
        }
        names
    }

    /// The machines that are up and have a task of a service. Without one, the machine of its latest task.
    pub(super) fn hosts_of_service(&self, app: &AppId, name: &str) -> BTreeSet<PeerId> {
        let entries = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten();
        let entries = entries.filter(|entry| self.is_up_now(&entry.owner));
        let live: BTreeSet<_> =
            entries.clone().filter(|one| !one.claim.state.has_ended()).map(|one| one.owner).collect();
        if !live.is_empty() {
            return live;
        }
        entries.max_by_key(|entry| entry.claim.accepted_at).map(|entry| entry.owner).into_iter().collect()
    }

    fn service_ties(&self, document: &Document, name: &str, declared: &[String]) -> Vec<Tie> {
        let app = &document.app;
        let spec = &document.spec.services[name];
        let mut all = Vec::new();
        let mut add = |kind, machines: Vec<PeerId>, is_partial, object: String| {
            all.push(Tie { service: Some((app.clone(), name.into())), kind, machines, is_partial, object });
        };
        // A service that is stopped, finished or spare needs no other machine, but its data is lost all the same.
        let must_outlast = self.must_outlast(document, name);

        for (stored, is_own) in self.volumes_of_service(document, name) {
            let Some((holder, volume)) = volumes::holder(&self.brain.env, &stored) else { continue };
            let block = self.brain.index().volumes.copies.get(&volume.id);
            let is_able = |peer: &PeerId| self.is_up_now(peer) && self.mount_obstacle(peer).is_none();
            let has_second = block.is_some_and(|block| {
                block.copies().any(|(peer, _)| peer != holder && block.is_usable(&peer) && is_able(&peer))
            });
            if !has_second {
                let mut object = unqualify(&stored).1.to_string();
                if let Some((machine, reason)) = block.and_then(|block| self.unmountable_secondary(block)) {
                    object += &format!(" that can be mounted; {machine} cannot, because {reason}");
                }
                add(TieKind::Volume, vec![holder], is_own && spec.replicas > 1, object);
            }
        }
        if must_outlast && let Some(machine) = only_machine(spec) {
            add(TieKind::Constraint, self.live_machines_where(|_, one| one.name == machine), false, String::new());
        }
        let hosts = self.hosts_of_service(app, name);
        let places = if must_outlast { local_data(spec, declared) } else { local_writes(spec, declared) };
        if let Some(places) = places {
            // Nobody knows where a service that has no recent task has left its data.
            let possible = if hosts.is_empty() { self.members_by_state().0 } else { Vec::from_iter(hosts.clone()) };
            for host in possible {
                add(TieKind::LocalData, vec![host], hosts.len() > 1, places.clone());
            }
        }
        if !must_outlast {
            return all;
        }

        for (server, device) in file_servers(spec) {
            add(TieKind::LocalData, self.machines_at(server), false, format!("the file server of {device}"));
        }
        for port in spec.ports.iter().filter(|_| spec.mode != Mode::Global) {
            let Some(number) = port.host else { continue };
            match port.host_ip.filter(|ip| !ip.is_unspecified()) {
                Some(ip) => {
                    add(TieKind::Address, self.machines_at(&ip.to_string()), false, format!("port {number} of {ip}"))
                }
                None if spec.takes(port) => {
                    add(TieKind::Address, Vec::from_iter(hosts.clone()), false, format!("port {number}"));
                }
                None => {}
            }
        }
        all
    }

    fn cluster_ties(&self) -> Vec<Tie> {
        let index = self.brain.index();
        let tie = |kind, machines, object| Tie { service: None, kind, machines, is_partial: false, object };
        let mut all = Vec::new();
        for address in self.floating_addresses() {
            let candidates = self.floating_candidates(address).map(|(peer, _)| peer).collect();
            all.push(tie(TieKind::Address, candidates, format!("the floating address {address}")));
        }
        if !self.brain.state().routed_apps().is_empty() {
            let serves = |peer: &PeerId| index.listeners.get(peer).is_some_and(|one| !one.proxy.listening.is_empty());
            all.push(tie(TieKind::Address, self.live_machines_where(|peer, _| serves(peer)), "every route".into()));
        }
        // Machines behind different routers need a relay, if only to find a direct path again.
        let mut networks: BTreeMap<(&str, Option<IpAddr>), &str> = BTreeMap::new();
        for (peer, machine) in index.machines.iter().filter(|(peer, _)| self.is_up_now(peer)) {
            let hidden = self.place(peer).filter(|place| place.reach == place::Reach::Local);
            let Some(tunnel) = hidden.and_then(|place| place.tunnel.as_ref()) else { continue };
            networks.insert((machine.site(), tunnel.observed.iter().map(|one| one.ip()).min()), &machine.name);
        }
        if networks.len() > 1 {
            let relays = self.live_machines_where(|peer, _| self.place(peer).is_some_and(Place::is_relay));
            all.push(tie(TieKind::Relay, relays, listed(networks.into_values().map(String::from))));
        }
        all
    }

    fn live_machines_where(&self, test: impl Fn(&PeerId, &Machine) -> bool) -> Vec<PeerId> {
        let machines = self.brain.index().machines.iter();
        machines.filter(|(peer, machine)| self.is_up_now(peer) && test(peer, machine)).map(|(peer, _)| *peer).collect()
    }

    /// The machines with this name or fixed address.
    fn machines_at(&self, host: &str) -> Vec<PeerId> {
        let address = host.parse().ok().filter(|ip| !self.floating_addresses().contains(ip));
        let address = address.filter(|ip: &std::net::Ipv4Addr| !ip.is_loopback());
        self.live_machines_where(|peer, machine| {
            let listeners = self.brain.index().listeners.get(peer);
            machine.name == host || listeners.zip(address).is_some_and(|(one, ip)| one.addresses.contains(&ip))
        })
    }
}

/// The host and the device of each NFS export and SMB share that a service mounts.
fn file_servers(spec: &ServiceSpec) -> impl Iterator<Item = (&str, &str)> {
    spec.container.mounts.filesystems.iter().filter_map(|one| {
        let stated = one.options.iter().find_map(|option| option.strip_prefix("addr="));
        let server = stated.or_else(|| one.device.trim_start_matches("//").split([':', '/']).next())?;
        Some((server, one.device.as_str()))
    })
}

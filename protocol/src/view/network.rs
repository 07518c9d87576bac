//! The desired state of the task network: subnets, service backends and network membership. The node's reconciler
//! applies it to the kernel.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::base::table::Table;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
pub use crate::model::desired_network::{AppNet, MachineNet, Machines, ServiceNet, TaskNet};
use crate::model::namespace::{qualify, unqualify};
use crate::model::{ClaimState, PortSpec, Range};
use crate::view::View;
use crate::view::ingress::{former_nets, publish};
use crate::view::network_members::INTERNAL;
use crate::view::outgoing::addresses;

impl View<'_> {
    /// The machines of the task network.
    pub fn network_machines(&self) -> Machines {
        let readings = self.brain.index();
        let own = readings.machines.get(&self.brain.me()).and_then(|own| own.network);
        // Without a route, a connection to a task would end with an error before the tolerance does.
        let is_routed = |peer: &PeerId| self.is_up_now(peer) || self.brain.env.tolerates_any(self.now.ms, peer);
        let others = self.subnets_of(is_routed).into_iter().map(|(_, machine)| machine);
        let members = readings.listeners.iter().filter(|(peer, _)| !self.has_departed(peer));
        let addresses = members.map(|(peer, listeners)| (*peer, listeners.addresses.clone())).collect();
        let overflow = own.and_then(|own| readings.overflow_in_use(&self.brain.me(), own.range));
        let overflow = overflow.filter(|_| !self.brain.has_bug(InjectedBug::IgnoreOverflow));
        Machines {
            own: own.and_then(|own| Some((own.range, own.subnet?))),
            overflow,
            others: others.filter(|machine| machine.peer != self.brain.me()).collect(),
            addresses,
        }
    }

    /// The machines that have a subnet and are not down, each with its task range. They are sorted by id.
    pub fn subnet_owners(&self) -> Vec<(Range, MachineNet)> {
        self.subnets_of(|peer| self.is_up_now(peer))
    }

    fn subnets_of(&self, is_there: impl Fn(&PeerId) -> bool) -> Vec<(Range, MachineNet)> {
        let readings = self.brain.index();
        let owners = readings.machines.iter().filter_map(|(peer, machine)| {
            let (range, subnet) = (machine.network?.range, machine.network?.subnet?);
            let is_its_own = readings.owner_of(subnet) == Some(*peer);
            let net =
                || MachineNet { peer: *peer, name: machine.name.clone(), subnet, addresses: machine.addresses.clone() };
            (is_its_own && is_there(peer)).then(|| (range, net()))
        });
        owners.collect()
    }

    /// The network state of the named apps, or of all apps. Apps that do not exist are omitted. The names in `only` and
    /// in the result come from [`qualify`].
    pub fn network_apps(&self, only: Option<&BTreeSet<String>>) -> BTreeMap<String, AppNet> {
        let mut apps: BTreeMap<String, AppNet> = BTreeMap::new();
        let key = |app: &AppId| qualify(&app.namespace, &app.name);
        // A change to a driver's app can change the networks of its framework.
        let has_wanted_driver = |app: &AppId| self.driver_of(app).is_some_and(|driver| is_selected(only, &driver.app));
        let claims = &self.brain.index().claims;
        let driven = self.brain.state().journals().keys();
        let driven = driven.filter(|app| !is_selected(only, app) && has_wanted_driver(app) && claims.contains_key(app));
        for app in selected(claims, only).map(|(app, _)| app).chain(driven) {
            self.add_members(app, apps.entry(key(app)).or_default());
        }
        for (app, document) in selected(self.brain.documents(), only).filter(|(_, one)| !one.deleted && !one.is_empty())
        {
            for (name, service) in &document.spec.services {
                // Most single runs have no address and no published port.
                if service.address.is_none() && service.ingress().next().is_none() {
                    continue;
                }
                let predecessors = self.predecessors(app, name, service);
                let is_lent =
                    |port: &PortSpec| predecessors.iter().any(|(_, old)| port.host_ports() == Some(old.host_ports()));
                let published = service.ports.iter().filter(|port| !service.takes(port) && !is_lent(port));
                let published = published.filter_map(|port| Some(port.bind(port.host?, true))).collect();
                let backends = self.backend_claims(app, name);
                let tasks = addresses(&backends);
                // A finished run is kept for a while, but its ports are released.
                if document.spec.single_run && tasks.is_empty() {
                    continue;
                }
                let (ingress, other_ingress) = (Vec::new(), Vec::new());
                let mut whole =
                    ServiceNet { name: name.clone(), address: service.address, tasks, ingress, other_ingress };
                let parts = publish(&mut whole, published, &backends);
                let revision = document.revisions.get(name).copied().unwrap_or_default();

                let net = apps.entry(key(app)).or_default();
                net.services.push(whole);
                net.services.extend(parts);
                net.services.extend(former_nets(&document.spec, name, revision, &backends));
                net.services.extend(self.replica_nets(app, name, service));
                net.services.extend(self.far_net(app, name));
                net.services.extend(predecessors.iter().flat_map(|(old, port)| self.predecessor_nets(app, old, port)));
            }
        }
        // These come last, because the first service with an address gets it.
        for document in selected(claims, only).filter_map(|(app, _)| self.brain.documents().get(app)) {
            let outgoing = self.outgoing_nets(document);
            apps.entry(key(&document.app)).or_default().services.extend(outgoing);
        }
        apps
    }

    /// The stopping tasks of the named apps, or of all apps, whose machines wait until this one's rules follow
    /// [`View::network_apps`].
    pub fn withdrawals(&self, only: Option<&BTreeSet<String>>) -> Vec<(PeerId, ClaimId)> {
        let wanted = self.brain.agent.withdrawals().filter(|(_, _, app)| is_selected(only, app));
        wanted.map(|(owner, claim, _)| (owner, claim)).collect()
    }

    fn add_members(&self, app: &AppId, net: &mut AppNet) {
        let services = self.brain.index().claims.get(app);
        let claims = services.into_iter().flat_map(|services| services.values()).flat_map(|slots| slots.values());
        for entry in claims.flatten() {
            let claim = &entry.claim;
            let Some(address) = claim.address.filter(|_| !claim.state.has_ended()) else { continue };
            if !self.is_up_now(&entry.owner) && !self.brain.env.tolerates(self.now.ms, &entry.owner, claim) {
                continue;
            }
            let mut networks = self.networks_of(&claim.task);
            if networks.is_empty() {
                // Every task is a member of some network. Other machines reset the connections to all other addresses.
                networks.push(format!("alone {address}"));
            }
            for network in &networks {
                net.members.entry(network.clone()).or_default().insert(address);
            }
            if entry.owner == self.brain.me() {
                networks.extend(self.is_internal(&claim.id).then(|| INTERNAL.into()));
                let lent = claim.ports.iter().filter(|port| !port.ingress && runs(entry)).cloned().collect();
                net.here.push(TaskNet { claim: claim.id, address, networks, lent });
            }
        }
        net.here.order_by_key(|task| task.address);
    }

    /// The claims of a service that may receive requests. Unhealthy claims and claims on suspect machines are returned
    /// only if there are no others.
    pub(crate) fn answering(&self, app: &AppId, service: &str) -> Vec<&ClaimEntry> {
        let (mut sure, mut doubtful) = (Vec::new(), Vec::new());
        let slots = self.brain.index().slots(app, service);
        for entry in slots.into_iter().flat_map(|slots| slots.values()).flatten().filter(|entry| runs(entry)) {
            match self.brain.members().state(&entry.owner) {
                State::Alive if entry.claim.health.serves() => sure.push(entry),
                // An unhealthy task and a task on a suspect machine are equally uncertain.
                State::Alive | State::Suspect => doubtful.push(entry),
                State::Down | State::Left => {}
            }
        }
        if sure.is_empty() { doubtful } else { sure }
    }
}

/// Whether `only` is absent or has the app's name.
pub(super) fn is_selected(only: Option<&BTreeSet<String>>, app: &AppId) -> bool {
    only.is_none_or(|only| only.contains(&qualify(&app.namespace, &app.name)))
}

/// The entries of the named apps, or all entries. Finding a few does not depend on the number of apps.
pub(super) fn selected<'t, V>(
    table: &'t Table<AppId, V>,
    only: Option<&'t BTreeSet<String>>,
) -> impl Iterator<Item = (&'t AppId, &'t V)> {
    let named = only.into_iter().flatten().flat_map(move |stored| {
        let (namespace, name) = unqualify(stored);
        let id = |generation| AppId { namespace: namespace.into(), name: name.into(), generation };
        table.range(id(0)..=id(u32::MAX))
    });
    named.chain(only.is_none().then(|| table.iter()).into_iter().flatten())
}

fn runs(entry: &ClaimEntry) -> bool {
    entry.claim.state == ClaimState::Running
}

//! Decides which of its published ports this machine reports on, for the judge of deploys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::View;
use super::network::selected;
use crate::base::codec::encode;
use crate::brain::steward::port_witnesses;
use crate::model::port_report::{PortReport, PortState, name_of};
use crate::model::ports::HostPorts;
use crate::model::setting::{CLUSTER, SettingChange, Topic, key, scope_and_name};

impl View<'_> {
    /// The changes that bring this machine's reports up to date. `found` has the state of all its published ports, and
    /// `local` the qualified app of each port that leads only to a local task.
    pub fn port_report_changes(
        &self,
        found: BTreeMap<HostPorts, PortReport>,
        local: &BTreeMap<HostPorts, String>,
    ) -> Vec<SettingChange> {
        let mut wanted = BTreeMap::new();
        for (ports, mut report) in found {
            if report.state == PortState::Bound && ports.following == 0 && self.advertises_only(&report.ceded) {
                report.state = PortState::Blocked;
                report.missing = vec![ports.first];
            }
            let is_reported = match local.get(&ports) {
                Some(app) => self.is_fixed_port(app, &ports),
                None => self.reports_ingress(&ports, report.state),
            };
            if is_reported {
                wanted.insert(name_of(&ports), report);
            }
        }

        let mut changes = Vec::new();
        let me = self.brain.me();
        for (key, owners) in self.brain.index().reports.below(&key(PortReport::NAME, CLUSTER, "")) {
            let Some((own, (_, name))) = owners.get(&me).zip(scope_and_name(key)) else { continue };
            let report = wanted.remove(name);
            if own.value != report.as_ref().map(encode) {
                changes.push(SettingChange::report(CLUSTER, name, report.as_ref()));
            }
        }
        changes.extend(wanted.iter().map(|(name, report)| SettingChange::report(CLUSTER, name, Some(report))));
        changes
    }

    fn reports_ingress(&self, ports: &HostPorts, state: PortState) -> bool {
        // No witness can speak for an address that only this machine has. Every machine binds a floating one.
        let is_own = |ip: IpAddr| {
            let is_floating = matches!(ip, IpAddr::V4(ip) if self.floating_addresses().contains(&ip));
            !ip.is_loopback() && !ip.is_unspecified() && !is_floating
        };
        match state {
            PortState::Blocked => true,
            PortState::Bound if ports.ip.is_some_and(is_own) => true,
            _ => port_witnesses(&self.brain.env, ports).contains(&self.brain.me()),
        }
    }

    /// Whether the app file names these ports. A port that the machine picks is not worth a record for each task.
    fn is_fixed_port(&self, app: &str, ports: &HostPorts) -> bool {
        let only = BTreeSet::from([app.to_owned()]);
        for (_, document) in selected(self.brain.documents(), Some(&only)) {
            let servers = document.spec.services.values().filter(|service| !service.is_batch());
            if servers.flat_map(|service| &service.ports).any(|port| port.host_ports().as_ref() == Some(ports)) {
                return true;
            }
        }
        false
    }

    /// Whether these addresses include every IPv4 address at which others reach this machine.
    fn advertises_only(&self, addresses: &[IpAddr]) -> bool {
        let Some(machine) = self.brain.index().machines.get(&self.brain.me()) else { return false };
        let advertised = machine.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
        let advertised: Vec<IpAddr> = advertised.map(|address| address.ip()).filter(IpAddr::is_ipv4).collect();
        !advertised.is_empty() && advertised.iter().all(|ip| addresses.contains(ip))
    }
}

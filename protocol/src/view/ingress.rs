//! Leads each published port to the container port that each task's own revision has for it.
//!
//! A claim records its ports, so no history is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::network::ServiceNet;
use crate::ledger::index::ClaimEntry;
use crate::model::ports::HostPorts;
use crate::model::{AppSpec, Claim, PortBinding, PortSpec};

/// The sorted tasks behind a published port, by their container port.
type Targets = BTreeMap<u16, Vec<Ipv4Addr>>;

/// Publishes ports for the tasks of `net`, which are `backends`.
///
/// A port at which all of them listen alike is added to `net`. For any other, the result has one entry for each container
/// port.
pub(super) fn publish(net: &mut ServiceNet, ports: Vec<PortBinding>, backends: &[&ClaimEntry]) -> Vec<ServiceNet> {
    let mut parts = Vec::new();
    for port in ports {
        let targets = targets(&port, backends, |claim| own_target(claim, &port).or_else(|| same_target(claim, &port)));
        match targets.first_key_value() {
            None if net.tasks.is_empty() => add_port(net, port),
            // The port stays reserved, and refuses connections.
            None => parts.push(part(net.name.clone(), port, Vec::new())),
            Some((container, tasks)) if *tasks == net.tasks => {
                add_port(net, PortBinding { container: *container, ..port });
            }
            Some(_) => parts.extend(split(&net.name, &port, targets)),
        }
    }
    parts
}

/// The ports that only earlier revisions of a service publish. They stay open for as long as such tasks get traffic.
pub(super) fn former_nets(spec: &AppSpec, name: &str, revision: u64, backends: &[&ClaimEntry]) -> Vec<ServiceNet> {
    let is_wanted = |ports: &HostPorts| {
        let wanted = spec.services.values().flat_map(|service| &service.ports);
        wanted.filter_map(PortSpec::host_ports).any(|wanted| wanted.overlaps(ports))
    };

    let (mut nets, mut seen) = (Vec::new(), BTreeSet::new());
    let outdated = backends.iter().filter(|entry| entry.claim.revision != revision);
    for port in outdated.flat_map(|entry| &entry.claim.ports).filter(|port| port.ingress) {
        if seen.insert(port.host_ports()) && !is_wanted(&port.host_ports()) {
            let targets = targets(port, backends, |claim| own_target(claim, port));
            nets.extend(split(&ServiceNet::former_name(name), port, targets));
        }
    }
    nets
}

/// The container port to which a task's revision leads a published port.
fn own_target(claim: &Claim, port: &PortBinding) -> Option<u16> {
    let is_it = |own: &&PortBinding| own.host == port.host && own.host_ports() == port.host_ports();
    claim.ports.iter().filter(|own| own.ingress).find(is_it).map(|own| own.container)
}

/// The container port of `port`, if a task's revision publishes it in another way.
fn same_target(claim: &Claim, port: &PortBinding) -> Option<u16> {
    let is_it = |own: &PortBinding| {
        own.container == port.container && own.protocol == port.protocol && own.following >= port.following
    };
    claim.ports.iter().any(is_it).then_some(port.container)
}

fn targets(port: &PortBinding, backends: &[&ClaimEntry], target_of: impl Fn(&Claim) -> Option<u16>) -> Targets {
    let mut targets = Targets::new();
    for entry in backends {
        if let Some((container, address)) = target_of(&entry.claim).zip(entry.claim.address) {
            targets.entry(container).or_default().push(address);
        }
    }
    for tasks in targets.values_mut() {
        tasks.sort_unstable();
        tasks.dedup();
    }

    // The kernel moves a range by one offset for all tasks, so the largest group gets it.
    if port.following > 0 {
        return targets.into_iter().max_by_key(|(_, tasks)| tasks.len()).into_iter().collect();
    }
    targets
}

fn split(name: &str, port: &PortBinding, targets: Targets) -> Vec<ServiceNet> {
    let parts = targets.into_iter();
    parts.map(|(container, tasks)| part(name.into(), PortBinding { container, ..port.clone() }, tasks)).collect()
}

fn part(name: String, port: PortBinding, tasks: Vec<Ipv4Addr>) -> ServiceNet {
    let mut net = ServiceNet { name, address: None, tasks, ingress: Vec::new(), other_ingress: Vec::new() };
    add_port(&mut net, port);
    net
}

fn add_port(net: &mut ServiceNet, port: PortBinding) {
    match port.host_ip.is_none() && port.following == 0 {
        true => net.ingress.push((port.host, port.protocol, port.container)),
        false => net.other_ingress.push(port),
    }
}

//! Generates the nftables rules for published ports.
//!
//! A map finds the single ports that are published on all addresses. Ranges and ports at one address are rare, and get
//! one rule each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use rialto_data::model::PortBinding;
use rialto_data::model::desired_network::{AppNet, ServiceNet};
use rialto_data::model::namespace::unqualify;
use rialto_data::model::ports::{Holders, HostPorts, numbers_text};

use super::rules::{Desired, PUBLISHED_MARK, digest, to_one_of};
use super::ruleset::Ruleset;

/// The chain that translates ranges and ports at one address.
pub const OTHER_PORTS: &str = "other_ports";
/// The chain that rejects datagrams to ports without a task. A TCP port refuses connections by not listening.
pub const IDLE_PORTS: &str = "idle_ports";

/// The backends of a published port: the address and port of each task. For a range, the port is the first one.
pub type Tasks = Vec<(Ipv4Addr, u16)>;
/// The published ports of this machine and the backends of each.
pub type PortMap = BTreeMap<HostPorts, Tasks>;

/// A wish for ports: its rank, the app and the service of an ingress port, the ports, and their backends.
type Wish<'a> = (u8, Option<(&'a str, &'a str)>, HostPorts, Tasks);

/// Returns the ingress ports of a service, each with its first task port.
pub fn of_service(service: &ServiceNet) -> impl Iterator<Item = (HostPorts, u16)> {
    let single = service.ingress.iter().map(|(port, protocol, target)| (HostPorts::one(*port, protocol), *target));
    single.chain(service.other_ingress.iter().map(|port: &PortBinding| (port.host_ports(), port.container)))
}

/// Returns the ports published on this machine: ingress ports, and the host ports of local tasks.
///
/// If two apps want the same port, the first by namespace and name gets it. A peer that knew of the first app would
/// have rejected the second. A port that only earlier revisions publish yields to all others.
pub fn published_ports(apps: &BTreeMap<String, AppNet>) -> PortMap {
    let mut apps: Vec<(&String, &AppNet)> = apps.iter().collect();
    apps.sort_by_key(|(key, _)| unqualify(key));

    let mut wishes: Vec<Wish<'_>> = Vec::new();
    for (key, app) in apps {
        for service in &app.services {
            let rank = if service.is_former() { 2 } else { 0 };
            for (ports, target) in of_service(service) {
                let tasks = service.tasks.iter().map(|task| (*task, target)).collect();
                wishes.push((rank, Some((key.as_str(), service.name.as_str())), ports, tasks));
            }
        }
        for task in &app.here {
            for port in &task.lent {
                wishes.push((1, None, port.host_ports(), vec![(task.address, port.container)]));
            }
        }
    }
    wishes.sort_by_key(|(rank, ..)| *rank);

    let (mut published_ports, mut taken) = (PortMap::new(), Holders::<Option<(&str, &str)>>::default());
    for (_, service, ports, tasks) in wishes {
        match taken.of(&ports).copied() {
            None => {
                taken.add(ports.clone(), service);
                published_ports.insert(ports, tasks);
            }
            // The tasks of another revision listen on another container port.
            Some(Some(holder)) if Some(holder) == service => {
                published_ports.entry(ports).and_modify(|known| known.extend(tasks));
            }
            Some(_) => {}
        }
    }
    published_ports
}

/// Returns the tasks that a service address or a published port forwards to.
pub fn behind(apps: &BTreeMap<String, AppNet>, published_ports: &PortMap) -> BTreeSet<Ipv4Addr> {
    let services = apps.values().flat_map(|app| &app.services).flat_map(|service| &service.tasks);
    services.chain(published_ports.values().flatten().map(|(task, _)| task)).copied().collect()
}

/// Whether the kernel translates traffic to these ports. The peer proxies loopback and IPv6 addresses.
pub fn is_translated(ports: &HostPorts) -> bool {
    ports.ip.is_none_or(|ip| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback()))
}

/// Adds the rules for published ports. A port that another program has bound stays with that program.
pub fn add(desired: &Desired<'_>, rules: &mut Ruleset) {
    let (mut map, mut others, mut idle) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (ports, tasks) in published_ports(desired.apps).iter().filter(|(ports, _)| is_translated(ports)) {
        let held: Vec<&HostPorts> = match ports.following {
            0 => desired.held.get(ports).into_iter().collect(),
            _ => desired.held.iter().filter(|held| held.overlaps(ports)).collect(),
        };
        let matched = (!held.is_empty()).then(|| matching(ports, &held));
        if tasks.is_empty() {
            idle.extend(matched.filter(|_| ports.protocol == "udp").map(|matched| format!("{matched} reject")));
            continue;
        }
        let chain = chain_of(ports);
        if ports.ip.is_some() || ports.following > 0 {
            others.extend(matched.map(|matched| format!("{matched} goto {chain}")));
        } else if matched.is_some() {
            map.insert(format!("{} . {}", ports.protocol, ports.first), format!("goto {chain}"));
        } else {
            continue;
        }
        rules.chains.insert(chain, to_published(ports, tasks));
    }
    rules.maps.insert("doors", map);
    rules.chains.insert(OTHER_PORTS.into(), others);
    rules.chains.insert(IDLE_PORTS.into(), idle);
}

/// Returns the name of the chain that translates these ports.
pub fn chain_of(ports: &HostPorts) -> String {
    match (ports.ip, ports.following) {
        (None, 0) => format!("door_{}_{}", ports.protocol, ports.first),
        _ => format!("ports_{}", digest(&ports.to_string())),
    }
}

/// Returns the expression that matches the packets for some `parts` of `ports`.
pub fn matching(ports: &HostPorts, parts: &[&HostPorts]) -> String {
    let address = ports.ip.map(|ip| format!("ip daddr {ip} ")).unwrap_or_default();
    let numbers: Vec<String> = parts.iter().map(|part| numbers_text(part.first, part.following)).collect();
    format!("{address}{} dport {{ {} }}", ports.protocol, numbers.join(", "))
}

/// Returns the rules that mark a connection to a published port and send it to one of its backends.
pub fn to_published(ports: &HostPorts, tasks: &[(Ipv4Addr, u16)]) -> Vec<String> {
    let translation = match tasks.first().filter(|_| ports.following > 0) {
        None => to_one_of(&tasks.iter().map(|(task, target)| format!("{task} . {target}")).collect::<Vec<_>>()),
        Some((_, target)) => {
            let to_task = to_one_of(&tasks.iter().map(|(task, _)| task.to_string()).collect::<Vec<_>>());
            if *target == ports.first {
                to_task
            } else {
                // `nft` cannot add an offset to a port.
                let pairs = ports.numbers().zip(*target..=u16::MAX).map(|(from, to)| format!("{from} : {to}"));
                format!("{to_task} : th dport map {{ {} }}", pairs.collect::<Vec<_>>().join(", "))
            }
        }
    };
    vec![format!("ct mark set ct mark or {PUBLISHED_MARK}"), format!("meta l4proto {} {translation}", ports.protocol)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_of_one_service_share_a_port_and_a_former_one_yields() {
        let task = |number: u8| Ipv4Addr::new(10, 208, 0, number);
        let entry = |name: &str, number: u8, target: u16| ServiceNet {
            name: name.into(),
            address: None,
            tasks: vec![task(number)],
            ingress: vec![(8080, "tcp".into(), target)],
            other_ingress: Vec::new(),
        };
        let app = |services| AppNet { services, ..AppNet::default() };
        let apps = BTreeMap::from([
            ("a".to_owned(), app(vec![entry(&ServiceNet::former_name("web"), 1, 80)])),
            ("b".to_owned(), app(vec![entry("web", 2, 3000), entry("web", 3, 8000), entry("other", 4, 80)])),
            ("c".to_owned(), app(vec![entry("web", 5, 80)])),
        ]);
        assert_eq!(published_ports(&apps)[&HostPorts::one(8080, "tcp")], [(task(2), 3000), (task(3), 8000)]);
    }
}

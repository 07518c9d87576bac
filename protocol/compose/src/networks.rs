//! Parses `networks` and `network_mode`. A network with a `name`, or an external one, is shared between apps by that
//! name. Any other is private to the app.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Position, Value};
use super::{container, hosts, keys};
use crate::model::attachment::{Alias, DEFAULT_NETWORK};
use crate::model::names::is_network_name;
use crate::model::{AppSpec, Condition, NetworkMode, PortSpec, ServiceSpec};

/// The maximum number of networks of an app.
pub const NETWORKS_MAX: usize = 1_000;

/// An entry of the top-level `networks`.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// The namespace-wide name of a shared network.
    shared: Option<String>,
    is_external: bool,
    internal: bool,
}

/// Parses the top-level `networks`.
pub fn top(reader: &mut Reader, node: Node) -> BTreeMap<String, Network> {
    let place = node.place;
    let mut networks = BTreeMap::new();
    let Some(entries) = reader.map(node, "networks") else { return networks };
    if entries.len() > NETWORKS_MAX {
        reader.error(place, "networks", format!("an app may have at most {NETWORKS_MAX} networks"));
        return networks;
    }
    for Entry { key, at, value } in entries {
        let path = join("networks", &key);
        let Some(network) = declared(reader, &key, value, &path) else { continue };
        let name = network.shared.as_ref().unwrap_or(&key);
        if !is_network_name(name) {
            let message = format!("invalid network name '{}'; use letters, digits, '.', '_' and '-'", shown(name));
            reader.error(at, &path, message);
            // Each alias on the network would copy the name, which may be of any length.
            networks.insert(shown(&key), Network::default());
            continue;
        }
        networks.insert(key, network);
    }
    networks
}

fn declared(reader: &mut Reader, key: &str, node: Node, path: &str) -> Option<Network> {
    if matches!(node.value, Value::Null) {
        return Some(Network::default());
    }
    let mut level = reader.level(node, path, &keys::NETWORK)?;
    // The legacy syntax is `external: {name: shared}`.
    let (is_external, inner) = match level.remove("external") {
        Some(Entry { value, .. }) if matches!(value.value, Value::Map(_)) => {
            let inner = reader.level(value, &join(path, "external"), &keys::EXTERNAL);
            (true, inner.and_then(|mut inner| inner.remove("name")))
        }
        Some(Entry { value, .. }) => {
            (reader.value(&value, &join(path, "external"), container::switch) == Some(true), None)
        }
        None => (false, None),
    };
    let name = level.remove("name").or(inner).and_then(|entry| reader.text(&entry.value, &join(path, "name")));
    for (key, unsupported) in [("enable_ipv6", true), ("enable_ipv4", false)] {
        let path = join(path, key);
        if let Some(entry) = level.remove(key)
            && reader.value(&entry.value, &path, container::switch) == Some(unsupported)
        {
            let message = "ignored: tasks have only IPv4 addresses; published ports accept IPv6 clients, and \
                 network_mode: host gives a task its machine's IPv6 addresses";
            reader.warn(entry.at, &path, message);
        }
    }
    let internal = level.remove("internal");
    let internal = internal.and_then(|entry| reader.value(&entry.value, &join(path, "internal"), container::switch));
    let shared = name.filter(|name| !name.is_empty()).or_else(|| is_external.then(|| key.to_string()));
    Some(Network { shared, is_external, internal: internal == Some(true) })
}

/// Parses a service's `network_mode` and `networks`. Call it after its ports and dependencies are parsed.
pub fn read(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    at: Position,
    path: &str,
    service: &mut ServiceSpec,
) {
    if let Some(entry) = level.remove("network_mode") {
        read_mode(reader, &entry, path, service);
    }
    let networks_path = join(path, "networks");
    let listed = level.remove("networks").map(|entry| (entry.at, listed(reader, entry.value, &networks_path)));
    let (place, mut joined) = listed.unwrap_or((at, Vec::new()));
    let is_unattached = service.container.network.is_unattached();
    if is_unattached || service.network_mode == NetworkMode::Host {
        if joined.iter().any(|joined| is_unattached || joined.network.is_external) {
            reader.error(place, &networks_path, "a service with this network_mode cannot join networks");
        }
    } else {
        if joined.is_empty() {
            let network = reader.networks.get(DEFAULT_NETWORK).cloned().unwrap_or_default();
            joined.push(Joined { key: DEFAULT_NETWORK.into(), network, aliases: Vec::new() });
        }
        attach(service, joined);
    }
    check_ports(reader, at, &join(path, "ports"), service);
}

fn read_mode(reader: &mut Reader, entry: &Entry, service_path: &str, service: &mut ServiceSpec) {
    let path = join(service_path, "network_mode");
    let Some(text) = reader.text(&entry.value, &path) else { return };
    match (text.as_str(), text.strip_prefix("service:")) {
        ("", _) => {}
        ("none", _) => service.container.network.disabled = true,
        (_, Some(owner)) => {
            service.container.network.shared_with = Some(owner.into());
            service.depends_on.entry(owner.into()).or_insert(Condition::ServiceStarted);
            let dependency = join(&join(service_path, "depends_on"), owner);
            reader.optional.remove(&dependency);
            reader.awaited.entry(dependency).or_insert(entry.value.place);
        }
        (other, None) => match mode(other) {
            Ok(mode) => service.network_mode = mode,
            Err(_) => {
                let message = format!("unsupported network mode '{}'", shown(other));
                let hint = "use bridge, host, none, or service:NAME with a service of this app";
                reader.error_with_hint(entry.value.place, &path, message, Some(hint.into()));
            }
        },
    }
}

/// An entry of a service's `networks`.
struct Joined {
    key: String,
    network: Network,
    aliases: Vec<String>,
}

/// Parses a service's `networks`, as a list or a mapping.
fn listed(reader: &mut Reader, node: Node, path: &str) -> Vec<Joined> {
    let mut named: Vec<(Node, Vec<String>)> = Vec::new();
    match node.value {
        Value::List(items) => {
            reader.each_once(&items, path);
            named.extend(items.into_iter().map(|item| (item, Vec::new())));
        }
        Value::Map(entries) => {
            for Entry { key, at, value } in entries {
                let aliases = aliases(reader, value, &join(path, &key));
                named.push((Node { value: Value::Scalar(key), place: at }, aliases));
            }
        }
        other => reader.error(node.place, path, format!("expected a list of networks, found {}", other.kind())),
    }
    let known = std::mem::take(&mut reader.networks);
    let find = |key: &str| match known.get(key) {
        Some(network) => Ok((key.to_string(), network.clone())),
        None if key == DEFAULT_NETWORK => Ok((key.to_string(), Network::default())),
        None => Err(format!("the network '{}' is not defined in the top-level networks", shown(key))),
    };
    let mut joined = Vec::new();
    for (item, aliases) in named {
        joined.extend(reader.value(&item, path, find).map(|(key, network)| Joined { key, network, aliases }));
    }
    reader.networks = known;
    joined
}

/// Parses the settings of one of a service's networks, and returns the aliases.
fn aliases(reader: &mut Reader, node: Node, path: &str) -> Vec<String> {
    if matches!(node.value, Value::Null) {
        return Vec::new();
    }
    let entry = reader.level(node, path, &keys::NETWORK_OF_SERVICE).and_then(|mut level| level.remove("aliases"));
    entry.map(|entry| hosts::names(reader, entry.value, &join(path, "aliases"))).unwrap_or_default()
}

fn attach(service: &mut ServiceSpec, joined: Vec<Joined>) {
    service.container.network.internal = joined.iter().all(|joined| joined.network.internal);
    let mut private = Vec::new();
    for Joined { key, network, aliases } in joined {
        let list = if network.shared.is_some() { &mut service.networks } else { &mut private };
        let name = network.shared.unwrap_or(key);
        let aliases = aliases.into_iter().map(|alias| build!(Alias { name: alias, network: Some(name.clone()) }));
        service.membership.aliases.extend(aliases);
        if !list.contains(&name) {
            list.push(name);
        }
    }
    private.sort();
    service.membership.private = (private != [DEFAULT_NETWORK]).then_some(private);
}

/// Handles the ports of a service that cannot publish any.
fn check_ports(reader: &mut Reader, at: Position, path: &str, service: &mut ServiceSpec) {
    let options = &service.container.network;
    if service.ports.iter().all(|port| port.container == 0) {
        return;
    }
    if let Some(owner) = &options.shared_with {
        let hint = format!("list them in the ports of {}", shown(owner));
        let message = "a service that uses the network of another cannot publish ports";
        reader.error_with_hint(at, path, message, Some(hint));
    } else if options.disabled || options.internal {
        let reason = if options.disabled { "has no network" } else { "has only internal networks" };
        reader.warn(at, path, format!("ignored, as in Docker: the service {reason}"));
        service.ports = vec![PortSpec { protocol: "tcp".into(), ..PortSpec::default() }];
    }
}

/// Completes the settings that refer to other services. Call it after the dependencies are checked.
pub fn connect(services: &mut BTreeMap<String, ServiceSpec>) {
    // A chain of `network_mode: service:NAME` leads to one namespace. A cycle has been reported as one of dependencies.
    let root = |service: &ServiceSpec| {
        let mut owner = service.container.network.shared_with.clone()?;
        for _ in 0..services.len() {
            match services.get(&owner).and_then(|next| next.container.network.shared_with.as_ref()) {
                Some(next) => owner.clone_from(next),
                None => break,
            }
        }
        Some(owner)
    };
    let roots: Vec<Option<String>> = services.values().map(root).collect();
    for (service, root) in services.values_mut().zip(roots) {
        service.container.network.shared_with = root;
    }
    depend_on_links(services);
    for service in services.values_mut() {
        service.membership.links.retain(|link| link.alias != link.target);
    }
}

/// Makes each service wait for the services that it links, unless that would leave a dependency unsatisfiable.
fn depend_on_links(services: &mut BTreeMap<String, ServiceSpec>) {
    if services.values().all(|service| service.membership.links.is_empty()) {
        return;
    }
    let mut linked = AppSpec { services: services.clone(), ..AppSpec::default() };
    for service in linked.services.values_mut() {
        for link in service.membership.links.iter().filter(|link| services.contains_key(&link.target)) {
            service.depends_on.entry(link.target.clone()).or_insert(Condition::ServiceStarted);
        }
    }
    if linked.dependency_fault().is_none() {
        *services = linked.services;
    }
}

/// Parses a network mode that gives a task an address: its own or its machine's.
///
/// # Errors
///
/// Returns a message that lists the supported values.
pub fn mode(text: &str) -> Result<NetworkMode, String> {
    match text {
        "host" => Ok(NetworkMode::Host),
        "bridge" | "default" => Ok(NetworkMode::Task),
        other => Err(format!("unsupported network mode '{}'; supported values: bridge, host", shown(other))),
    }
}

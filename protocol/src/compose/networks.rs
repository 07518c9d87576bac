//! Parses `networks` and `network_mode`. All services of an app share its private network `default`. External networks
//! are shared between apps by name.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};
use super::{container, keys};
use crate::model::NetworkMode;
use crate::model::app::is_dns_label;

/// The maximum number of networks of an app.
pub const NETWORKS_MAX: usize = 32;
/// The name of the app's private network.
const OWN: &str = "default";

/// Parses the top-level `networks`. Maps each name in the file to its namespace-wide name, or to `None` for the app's
/// private network.
pub fn top(reader: &mut Reader, node: Node) -> BTreeMap<String, Option<String>> {
    let place = node.place;
    let mut networks = BTreeMap::new();
    let Some(entries) = reader.map(node, "networks") else { return networks };
    if entries.len() > NETWORKS_MAX {
        reader.error(place, "networks", format!("an app may have at most {NETWORKS_MAX} networks"));
        return networks;
    }
    let mut own = Vec::new();
    for Entry { key, at, value } in entries {
        let path = join("networks", &key);
        let mut level = match value.value {
            Value::Null => BTreeMap::new(),
            _ => match reader.level(value, &path, &keys::NETWORK) {
                Some(level) => level,
                None => continue,
            },
        };
        // The legacy syntax is `external: {name: shared}`.
        let (is_external, inner) = match level.remove("external") {
            Some(Entry { value, .. }) if matches!(value.value, Value::Map(_)) => {
                let inner = reader.level(value, &join(&path, "external"), &keys::EXTERNAL);
                (true, inner.and_then(|mut inner| inner.remove("name")))
            }
            Some(Entry { value, .. }) => {
                (reader.value(&value, &join(&path, "external"), container::switch) == Some(true), None)
            }
            None => (false, None),
        };
        let name = level.remove("name").or(inner);
        let name = name.and_then(|entry| reader.text(&entry.value, &join(&path, "name")));
        if !is_external {
            if name.is_some() {
                let message = "the name is ignored; set 'external: true' to share the network between apps";
                reader.warn(at, &join(&path, "name"), message);
            }
            own.push((at, path));
            networks.insert(key, None);
            continue;
        }
        let name = name.unwrap_or_else(|| key.clone());
        if is_dns_label(&name) {
            networks.insert(key, Some(name));
        } else {
            reader.error(at, &path, format!("invalid network name '{}'; it must be a DNS label", shown(&name)));
        }
    }
    if own.len() > 1 {
        let (at, path) = own.swap_remove(1);
        reader.warn(at, &path, "all services of an app share one network, so separate networks do not isolate them");
    }
    networks
}

/// Parses a service's `networks`, as a list or a mapping. Returns the namespace-wide names of the external ones.
pub fn of_service(reader: &mut Reader, node: Node, path: &str) -> Vec<String> {
    let items: Vec<Node> = match node.value {
        Value::List(items) => items,
        Value::Map(entries) => {
            let mut items = Vec::new();
            for Entry { key, at, value } in entries {
                if !matches!(value.value, Value::Null) {
                    reader.level(value, &join(path, &key), &keys::NETWORK_OF_SERVICE);
                }
                items.push(Node { value: Value::Scalar(key), place: at });
            }
            items
        }
        other => {
            reader.error(node.place, path, format!("expected a list of networks, found {}", other.kind()));
            Vec::new()
        }
    };
    reader.each_once(&items, path);
    let known = reader.networks.clone();
    let mut networks: Vec<String> = Vec::new();
    for item in items {
        let read = |name: &str| match known.get(name) {
            Some(name) => Ok(name.clone()),
            None if name == OWN => Ok(None),
            None => Err(format!("the network '{}' is not defined in the top-level networks", shown(name))),
        };
        if let Some(Some(name)) = reader.value(&item, path, read)
            && !networks.contains(&name)
        {
            networks.push(name);
        }
    }
    networks
}

/// Warns if a service refers to another by its `container_name`. Docker resolves that name, but Rialto does not.
pub fn container_names(reader: &mut Reader, services: &[Entry]) {
    let mut names: BTreeMap<&str, &String> = BTreeMap::new();
    for entry in services {
        let name = entry.value.get("container_name").and_then(Node::scalar);
        names.extend(name.filter(|name| !name.is_empty()).map(|name| (name, &entry.key)));
    }
    names.retain(|name, _| services.iter().all(|entry| entry.key != *name));
    for entry in services {
        for key in ["environment", "command", "healthcheck"] {
            if let Some(node) = entry.value.get(key) {
                // A service's own container name is not treated as a reference.
                let others = names.iter().filter(|(_, service)| **service != &entry.key);
                let others = others.map(|(name, service)| (*name, *service)).collect();
                hosts(reader, node, &join(&join("services", &entry.key), key), &others);
            }
        }
    }
}

fn hosts(reader: &mut Reader, node: &Node, path: &str, names: &BTreeMap<&str, &String>) {
    match &node.value {
        Value::Scalar(text) => {
            for word in text.split(|c: char| !c.is_ascii_alphanumeric() && !"_.-/".contains(c)) {
                // `http://db/x` contains a host name, but `/db/x` does not.
                let host = word.trim_start_matches("//").split('/').next().unwrap_or_default();
                if let Some(service) = names.get(host) {
                    let message = format!(
                        "the container name '{}' does not resolve; use the service name '{}'",
                        shown(host),
                        shown(service)
                    );
                    reader.warn(node.place, path, message);
                }
            }
        }
        Value::List(items) => items.iter().for_each(|item| hosts(reader, item, path, names)),
        Value::Map(entries) => {
            entries.iter().for_each(|entry| hosts(reader, &entry.value, &join(path, &entry.key), names));
        }
        _ => {}
    }
}

/// The external networks of a service without a `networks` key. The file may declare `default` as external.
pub fn of_default(reader: &Reader) -> Vec<String> {
    reader.networks.get(OWN).cloned().flatten().into_iter().collect()
}

/// Parses a `network_mode`.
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

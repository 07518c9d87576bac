//! Turns the names that Compose allows for projects and services into those of apps and services.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};
use crate::model::ServiceSpec;
use crate::model::attachment::Alias;
use crate::model::names::{is_app_name, is_host_name, is_service_name};

/// Parses the top-level `name`. Like Compose, it converts the name to lower case and drops the characters that a
/// project name cannot have.
pub fn app(reader: &mut Reader, node: &Node) -> Option<String> {
    let given = reader.text(node, "name")?;
    let kept: String = given.chars().filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).collect();
    let name = kept.trim_start_matches(['-', '_']).trim_end_matches('-').to_ascii_lowercase();
    if name == "machine" {
        reader.error(node.place, "name", "the app name 'machine' is reserved for NAME.machine.rialto.internal");
        return None;
    }
    if !is_app_name(&name) {
        let hint = "use 1 to 63 lower-case letters, digits, hyphens and underscores";
        reader.error_with_hint(node.place, "name", format!("invalid app name '{}'", shown(&given)), Some(hint.into()));
        return None;
    }
    Some(name)
}

/// The services that got another name, by their names in the file.
pub struct Renamed(BTreeMap<String, String>);

impl Renamed {
    /// Keeps each renamed service resolvable by its name in the file.
    pub fn add_aliases(self, services: &mut BTreeMap<String, ServiceSpec>) {
        for (given, name) in self.0.into_iter().filter(|(given, _)| is_host_name(given)) {
            if let Some(service) = services.get_mut(&name) {
                service.membership.aliases.push(build!(Alias { name: given, network: None }));
            }
        }
    }

    fn replace(&self, name: &mut String) {
        if let Some(new) = self.0.get(name.as_str()) {
            name.clone_from(new);
        }
    }
}

/// Validates the services' names. Replaces the dots in them with hyphens, also where other services refer to them.
pub fn services(reader: &mut Reader, entries: &mut [Entry]) -> Renamed {
    let mut renamed = Renamed(BTreeMap::new());
    let mut taken: BTreeMap<String, String> = BTreeMap::new();
    for Entry { key, at, .. } in entries.iter_mut() {
        let (path, name) = (join("services", key), key.replace('.', "-"));
        if !is_service_name(&name) {
            let hint = "use 1 to 63 letters, digits, '.', '_' and '-', starting with a letter, a digit or '_'";
            reader.error_with_hint(*at, &path, format!("invalid service name '{}'", shown(key)), Some(hint.into()));
        } else if let Some(other) = taken.insert(name.to_ascii_lowercase(), key.clone()) {
            reader.error(*at, &path, format!("the service '{other}' has the same DNS name; rename one of them"));
        } else if name != *key {
            reader.warn(*at, &path, format!("commands name this service '{name}'; other tasks resolve both names"));
            renamed.0.insert(std::mem::replace(key, name.clone()), name);
        }
    }
    let container_of = |entry: &Entry| Some((entry.value.get("container_name")?.scalar()?.into(), entry.key.clone()));
    let containers: BTreeMap<String, String> = entries.iter().filter_map(container_of).collect();
    for entry in entries {
        let Value::Map(keys) = &mut entry.value.value else { continue };
        keys.iter_mut().for_each(|key| replace_references(key, &renamed, &containers));
    }
    renamed
}

/// Updates the service names in one key of a service. `containers` maps container names to services.
fn replace_references(entry: &mut Entry, renamed: &Renamed, containers: &BTreeMap<String, String>) {
    match (entry.key.as_str(), &mut entry.value.value) {
        ("depends_on", Value::Map(dependencies)) => {
            dependencies.iter_mut().for_each(|dependency| renamed.replace(&mut dependency.key));
        }
        ("depends_on" | "links" | "volumes_from" | "apart_from", Value::List(items)) => {
            for item in items {
                let Value::Scalar(text) = &mut item.value else { continue };
                // A link's alias or a mount's mode follows the name.
                let rest = text.split_off(text.find(':').unwrap_or(text.len()));
                renamed.replace(text);
                text.push_str(&rest);
            }
        }
        ("sidecar_of", Value::Scalar(owner)) => renamed.replace(owner),
        ("x-rialto", Value::Map(keys)) => keys.iter_mut().for_each(|key| replace_references(key, renamed, containers)),
        ("network_mode", Value::Scalar(mode)) => {
            let owner = match mode.split_once(':') {
                Some(("service", name)) => renamed.0.get(name),
                Some(("container", name)) => containers.get(name),
                _ => None,
            };
            if let Some(owner) = owner {
                *mode = format!("service:{owner}");
            }
        }
        _ => {}
    }
}

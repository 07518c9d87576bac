//! Parses `deploy.placement` and `platform`.

use super::keys;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::Node;
use crate::model::ServiceSpec;
use crate::model::constraint::{Constraint, ROLE, oci_architecture};
use crate::model::limits::{CONSTRAINTS_MAX, REPLICAS_MAX};
use crate::model::placement::{ENTRIES_MAX, is_architecture};

const LABELS: &str = "node.labels.";

/// Parses `constraints`, `preferences` and `max_replicas_per_node`.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let Some(mut level) = reader.level(node, path, &keys::PLACEMENT) else { return };
    if let Some(entry) = level.remove("constraints") {
        let path = join(path, "constraints");
        let read = |text: &str| text.parse::<Constraint>().map_err(|error| error.to_string());
        let items = reader.items(entry.value, &path, CONSTRAINTS_MAX);
        service.constraints = items.iter().filter_map(|item| reader.value(item, &path, read)).collect();
        if service.constraints.iter().any(|constraint| constraint.built_in_key() == Some(ROLE)) {
            let message = "a machine is both manager and worker unless it has the label node.role";
            reader.depends(entry.at, &path, message);
        }
    }
    if let Some(entry) = level.remove("preferences") {
        let path = join(path, "preferences");
        for item in reader.items(entry.value, &path, ENTRIES_MAX) {
            let place = item.place;
            let Some(mut level) = reader.level(item, &path, &keys::PREFERENCE) else { continue };
            let Some(spread) = level.remove("spread") else {
                reader.error(place, &path, "spread is required; use spread: node.labels.NAME");
                continue;
            };
            let label = reader.value(&spread.value, &join(&path, "spread"), label);
            service.placement.spread.extend(label);
        }
    }
    if let Some(entry) = level.remove("max_replicas_per_node") {
        let read = |text: &str| match text.parse::<u32>() {
            Ok(most) if most <= REPLICAS_MAX => Ok(most),
            _ => Err(format!("invalid number of replicas '{}'; expected 0 (unlimited) to {REPLICAS_MAX}", shown(text))),
        };
        let most = reader.value(&entry.value, &join(path, "max_replicas_per_node"), read);
        service.placement.max_per_machine = most.unwrap_or(0);
    }
}

/// Parses `OS[/ARCHITECTURE[/VARIANT]]` or a bare architecture. Returns the architecture, if it names one.
pub fn platform(text: &str) -> Result<Option<String>, String> {
    const BARE: [&str; 7] = ["amd64", "arm64", "arm", "386", "ppc64le", "riscv64", "s390x"];
    let lower = text.to_ascii_lowercase();
    match lower.split('/').map(oci_architecture).collect::<Vec<_>>()[..] {
        ["linux"] => Ok(None),
        ["linux", architecture] | ["linux", architecture, _] if is_architecture(architecture) => {
            Ok(Some(architecture.into()))
        }
        [architecture] if BARE.contains(&architecture) => Ok(Some(architecture.into())),
        _ => Err(format!("unsupported platform '{}'; Rialto runs Linux containers, such as linux/amd64", shown(text))),
    }
}

fn label(text: &str) -> Result<String, String> {
    match text.strip_prefix(LABELS) {
        Some(label) if !label.is_empty() => Ok(label.to_string()),
        _ => Err(format!("cannot spread over '{}'; use node.labels.NAME", shown(text))),
    }
}

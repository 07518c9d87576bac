//! Parses what tells the replicas of a service apart: `x-rialto.per_replica` of a volume, and Swarm's placeholders.

use super::container::switch;
use super::local_paths::is_local;
use super::parse::{Reader, join};
use super::tree::{Entry, Position};
use crate::model::ServiceSpec;
use crate::model::template::{self, Placeholder};
use crate::model::volume::Named;

/// Applies `x-rialto.per_replica` of the volume `key`, after its `driver_opts` were read.
pub fn of_volume(reader: &mut Reader, entry: Option<Entry>, key: &str, path: &str, named: Named) -> Named {
    let path = join(path, "per_replica");
    let Some(entry) = entry.filter(|entry| reader.value(&entry.value, &path, switch) == Some(true)) else {
        return named;
    };
    if reader.backings.contains_key(key) {
        reader.error(entry.at, &path, format!("conflicts with driver_opts; put {} in the device", template::SLOT));
    }
    match template::has(named.name(), Placeholder::Slot) {
        true => named,
        false => named.renamed(format!("{}-{}", named.name(), template::SLOT)),
    }
}

/// Marks a service whose variables or mounts have placeholders, and reports those that are not filled in.
pub fn find_templates(reader: &mut Reader, at: Position, path: &str, service: &mut ServiceSpec) {
    let mounts = &mut service.container.mounts;
    if mounts.binds.iter().any(|bind| is_local(&bind.host) && template::is_template(&bind.host)) {
        let message = "a relative path cannot have a placeholder; use a volume with x-rialto: {per_replica: true}";
        reader.error(at, &join(path, "volumes"), message);
    }
    let variables = service.environment.iter().map(|(name, value)| (format!("environment.{name}"), value));
    let mut has_any = false;
    for (key, text) in variables.chain(mounts.sources_mut().map(|source| ("volumes".to_string(), &*source))) {
        has_any |= template::is_template(text);
        if template::has_unsupported(text) {
            let message = format!("a placeholder stays as it is; Rialto fills in only {}", template::SUPPORTED);
            reader.warn(at, &join(path, &key), message);
        }
    }
    service.container.templates = has_any;
}

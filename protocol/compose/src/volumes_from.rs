//! Resolves `volumes_from` by copying mounts between the services of the merged tree.

use std::collections::{BTreeMap, BTreeSet};

use super::mount_options::Parts;
use super::parse::{Reader, label_like};
use super::quantity::shown;
use super::tree::{Entry, Node, Position, Value};
use super::{merge, normalize, sidecar};
use crate::model::container::OPTIONS_MAX;

/// One entry of `volumes_from`.
struct Source {
    /// The index of the service.
    service: usize,
    read_only: bool,
    /// Whether the source must start first. A sidecar waits only for its own task of the source.
    is_awaited: bool,
    place: Position,
}

/// Replaces each `volumes_from` with mounts and dependencies, and gives each sidecar the mounts of its owner.
pub fn resolve(reader: &mut Reader, root: &mut Node) {
    let mut shared = Vec::new();
    normalize::each(root, "services", &mut |services| {
        let Value::Map(services) = &mut services.value else { return };
        let (mut waiting, mut owners) = (BTreeMap::new(), BTreeSet::new());
        for index in 0..services.len() {
            if let Some(entry) = services[index].value.take("volumes_from") {
                waiting.insert(index, sources(reader, services, index, entry.value));
            }
            if let Some(owner) = owner_of(services, index) {
                owners.insert(owner.service);
                waiting.entry(index).or_insert_with(Vec::new).insert(0, owner);
            }
        }
        while !waiting.is_empty() {
            // A source gets its own mounts first. The services of a cycle are reported later, as a dependency cycle.
            let is_ready = |all: &[Source]| all.iter().all(|source| !waiting.contains_key(&source.service));
            let ready = waiting.iter().find(|(_, all)| is_ready(all)).or(waiting.first_key_value());
            let Some(index) = ready.map(|(index, _)| *index) else { break };
            // Of two sources with the same mount point, the later one wins.
            for source in waiting.remove(&index).unwrap_or_default().iter().rev() {
                shared.extend(name_anonymous_volumes(&mut services[source.service], owners.contains(&source.service)));
                inherit(reader, services, index, source);
            }
        }
    });
    if !shared.is_empty() {
        let declared = Node { place: root.place, value: Value::Map(shared) };
        overlay(root, Node::mapping(root.place, [("volumes", declared)]), Vec::new());
    }
}

/// The owner of a sidecar, as a source of mounts. An unknown owner is reported later.
fn owner_of(services: &[Entry], index: usize) -> Option<Source> {
    let owner = sidecar::owner_in(services[index].value.get("x-rialto"))?;
    let service = services.iter().position(|service| Some(service.key.as_str()) == owner.scalar())?;
    Some(Source { service, read_only: false, is_awaited: false, place: owner.place })
}

/// Adds what `node` lacks from `defaults`.
fn overlay(node: &mut Node, defaults: Node, mut path: Vec<String>) {
    let own = std::mem::replace(node, Node { place: defaults.place, value: Value::Null });
    *node = merge::merge(defaults, own, &mut path);
}

/// Parses `SERVICE[:ro|rw]` and `container:NAME[:ro|rw]`.
fn sources(reader: &mut Reader, services: &[Entry], index: usize, node: Node) -> Vec<Source> {
    let path = format!("services.{}.volumes_from", services[index].key);
    let find = |text: &str| {
        let read_only = text.ends_with(":ro");
        let name = text.strip_suffix(":ro").or_else(|| text.strip_suffix(":rw")).unwrap_or(text);
        let is_named = |service: &Entry| match name.strip_prefix("container:") {
            Some(container) => service.value.get("container_name").and_then(Node::scalar) == Some(container),
            None => service.key == name,
        };
        let missing = || format!("'{}' is not part of this app; share a volume with a name instead", shown(name));
        Ok((services.iter().position(is_named).ok_or_else(missing)?, read_only))
    };
    let items = reader.items(node, &path, OPTIONS_MAX);
    reader.each_once(&items, &path);
    let source = |item: &Node| {
        let (service, read_only) = reader.value(item, &path, find)?;
        let message = format!(
            "only the volumes in the file are shared; add any that only the image of {} declares to its volumes",
            shown(&services[service].key)
        );
        reader.warn(item.place, &path, message);
        Some(Source { service, read_only, is_awaited: true, place: item.place })
    };
    items.iter().filter_map(source).collect()
}

/// Names the anonymous volumes of a service, so that other tasks can mount them. Returns their declarations.
/// With `per_replica`, each replica keeps a volume of its own.
fn name_anonymous_volumes(service: &mut Entry, per_replica: bool) -> Vec<Entry> {
    let mut declared = Vec::new();
    normalize::each(&mut service.value, "volumes", &mut |list| {
        let Value::List(items) = &mut list.value else { return };
        for item in items {
            let anonymous = Parts::of(item).filter(|parts| parts.is_volume && parts.source.is_none());
            let Some(target) = anonymous.map(|parts| parts.target.to_string()) else { continue };
            // The hash keeps long or similar paths apart.
            let hash = blake3::hash(format!("{}:{target}", service.key).as_bytes()).to_hex();
            let name = format!("{:.50}-{}", label_like(&format!("{}-{target}", service.key)), &hash[..6]);
            match item.value {
                Value::Scalar(_) => *item = Node::text(item.place, format!("{name}:{target}")),
                _ => item.set("source", name.clone()),
            }
            let place = item.place;
            let value = match per_replica {
                true => {
                    let extension = Node::mapping(place, [("per_replica", Node::text(place, "true"))]);
                    Node::mapping(place, [("x-rialto", extension)])
                }
                false => Node { place, value: Value::Null },
            };
            declared.push(Entry { key: name, at: place, value });
        }
    });
    declared
}

/// Gives a service the mounts of `source` whose mount points it does not use itself, and makes it wait for `source`.
fn inherit(reader: &mut Reader, services: &mut [Entry], index: usize, source: &Source) {
    let mounts = |service: &Entry| match service.value.get("volumes").map(|list| &list.value) {
        Some(Value::List(items)) => items.iter().take(OPTIONS_MAX + 1).cloned().collect(),
        _ => Vec::new(),
    };
    let taken: BTreeSet<String> = mounts(&services[index]).iter().filter_map(merge::target).collect();
    let mut copies: Vec<Node> = mounts(&services[source.service]);
    let (name, place) = (services[index].key.clone(), source.place);
    let weight: usize = copies.iter().map(|item| item.value.weight()).sum();
    let Some(left) = reader.copies.checked_sub(weight) else {
        return reader.error(place, &format!("services.{name}.volumes_from"), "the mounts are too many in total");
    };
    reader.copies = left;
    copies.retain(|item| {
        let is_tmpfs = item.get("type").and_then(Node::scalar) == Some("tmpfs");
        !is_tmpfs && merge::target(item).is_some_and(|target| !taken.contains(&target))
    });
    for item in copies.iter_mut().filter(|_| source.read_only) {
        match &mut item.value {
            Value::Scalar(text) => text.push_str(if text.matches(':').count() > 1 { ",ro" } else { ":ro" }),
            _ => item.set("read_only", "true"),
        }
    }
    let started = Node::mapping(place, [("condition", Node::text(place, "service_started"))]);
    let mut inherited = vec![("volumes", Node { place, value: Value::List(copies) })];
    if source.is_awaited {
        inherited.push(("depends_on", Node::mapping(place, [(services[source.service].key.as_str(), started)])));
    }
    overlay(&mut services[index].value, Node::mapping(place, inherited), vec!["services".into(), name]);
}

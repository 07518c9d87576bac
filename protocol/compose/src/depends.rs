//! Parses and validates `depends_on`: the conditions that other services must meet before a service starts.

use std::collections::BTreeMap;

use super::parse::{Reader, join};
use super::tree::{Node, Position, Value};
use super::{keys, suggest};
use crate::model::app::DependencyFault;
use crate::model::{Condition, Dependencies, Restart, ServiceSpec};

/// The maximum number of dependencies of one service.
const DEPENDENCIES_MAX: usize = 1_000;

/// Parses the short or long syntax. Dependencies with `required: false` are recorded in [`Reader::optional`].
pub fn read(reader: &mut Reader, node: Node, path: &str) -> Dependencies {
    let place = node.place;
    let mut all = Dependencies::new();
    match node.value {
        Value::List(items) => {
            reader.each_once(&items, path);
            for item in items {
                if let Some(name) = reader.text(&item, path) {
                    reader.awaited.insert(join(path, &name), item.place);
                    all.insert(name, Condition::ServiceStarted);
                }
            }
        }
        _ => {
            for entry in reader.map(node, path).unwrap_or_default() {
                let path = join(path, &entry.key);
                reader.awaited.insert(path.clone(), entry.at);
                let Some(mut level) = reader.level(entry.value, &path, &keys::DEPENDENCY) else { continue };
                let mut condition = Condition::ServiceStarted;
                if !level.contains_key("condition") {
                    reader.error(entry.at, &join(&path, "condition"), "this key is required");
                }
                if let Some(entry) = level.remove("condition") {
                    let read = |text: &str| {
                        let known = Condition::ALL.iter().find(|(word, _)| *word == text);
                        let words: Vec<&str> = Condition::ALL.iter().map(|(word, _)| *word).collect();
                        known.map(|(_, condition)| *condition).ok_or_else(|| suggest::none_of(text, &words))
                    };
                    condition = reader.value(&entry.value, &join(&path, "condition"), read).unwrap_or_default();
                }
                let optional = level.remove("required").is_some_and(|entry| {
                    reader.value(&entry.value, &join(&path, "required"), super::container::switch) == Some(false)
                });
                if optional {
                    reader.optional.insert(path);
                }
                all.insert(entry.key, condition);
            }
        }
    }
    if all.len() > DEPENDENCIES_MAX {
        reader.error(place, path, format!("a service may have at most {DEPENDENCIES_MAX} dependencies"));
    }
    all
}

/// Drops optional dependencies that do not exist, reports unknown services and cycles, and sets restart defaults.
pub fn check(reader: &mut Reader, place: Position, services: &mut BTreeMap<String, ServiceSpec>) {
    let names: Vec<String> = services.keys().cloned().collect();
    let optional = std::mem::take(&mut reader.optional);
    for (waiting, service) in services.iter_mut() {
        let path = format!("services.{waiting}.depends_on");
        service.depends_on.retain(|name, _| names.contains(name) || !optional.contains(&join(&path, name)));
    }
    // The steps of a pipeline must be jobs, so their defaults come first.
    awaited_end(reader, services);

    let spec = crate::model::AppSpec { services: std::mem::take(services), ..Default::default() };
    let awaited = std::mem::take(&mut reader.awaited);
    if let Some(DependencyFault { service, on, message }) = spec.dependency_fault() {
        let path = format!("services.{service}.depends_on");
        let place = awaited.get(&join(&path, &on)).copied().unwrap_or(place);
        let names: Vec<&str> = names.iter().map(String::as_str).filter(|name| *name != service).collect();
        let near = suggest::nearest(&on, &names).filter(|near| *near != on);
        reader.error_with_hint(place, &path, message, near.map(|near| format!("did you mean '{near}'?")));
    }
    *services = spec.services;
}

/// Defaults `restart` to `no` for a service that must complete successfully. Compose has that default for all services.
fn awaited_end(reader: &mut Reader, services: &mut BTreeMap<String, ServiceSpec>) {
    let awaits = |(waiting, service): (&String, &ServiceSpec)| {
        let to_succeed = service.depends_on.iter().filter(|(_, on)| **on == Condition::ServiceCompletedSuccessfully);
        to_succeed.map(|(name, _)| (name.clone(), waiting.clone())).collect::<Vec<_>>()
    };
    for (name, waiting) in services.iter().flat_map(awaits).collect::<BTreeMap<_, _>>() {
        let Some(service) = services.get_mut(&name).filter(|service| !service.is_batch()) else { continue };
        let path = join("services", &name);
        let Some(at) = reader.restarted.get(&path).copied() else {
            service.restart = Restart::No;
            continue;
        };
        let message = format!("{waiting} waits for this service to complete, but its restart policy keeps it running");
        let hint = "set restart: no, or condition: none in restart_policy";
        reader.error_with_hint(at, &join(&path, "restart"), message, Some(hint.into()));
    }
}

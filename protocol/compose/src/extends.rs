//! Resolves `extends`: a service that is based on another service of the same or another file.

use std::collections::BTreeMap;

use super::load::FILES_MAX;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};
use super::{keys, load, merge, suggest};

/// The maximum length of an `extends` chain.
const DEPTH_MAX: usize = 64;

/// Resolves `extends` for every service of a file. Reports an error and returns `None` if that fails.
pub fn extend(reader: &mut Reader, root: &mut Node, file: u16) -> Option<()> {
    let Value::Map(top) = &root.value else { return Some(()) };
    let Some(services) = top.iter().find(|entry| entry.key == "services") else { return Some(()) };
    let Value::Map(entries) = &services.value.value else { return Some(()) };
    if entries.iter().all(|entry| entry.value.get("extends").is_none()) {
        return Some(());
    }
    let mut files = Files { services: BTreeMap::from([(file, services_of(root))]), by_name: BTreeMap::new() };
    let mut whole = Vec::new();
    for entry in entries {
        let value = files.service(reader, file, entry, &mut Vec::new())?;
        whole.push(Entry { value, ..entry.clone() });
    }
    if let Value::Map(top) = &mut root.value
        && let Some(services) = top.iter_mut().find(|entry| entry.key == "services")
    {
        services.value.value = Value::Map(whole);
    }
    Some(())
}

/// The files that `extends` refers to. Each is read once.
struct Files {
    /// The services of each file, by name.
    services: BTreeMap<u16, BTreeMap<String, Entry>>,
    by_name: BTreeMap<String, u16>,
}

fn services_of(root: &Node) -> BTreeMap<String, Entry> {
    let Some(Value::Map(entries)) = root.get("services").map(|services| &services.value) else {
        return BTreeMap::new();
    };
    entries.iter().map(|entry| (entry.key.clone(), entry.clone())).collect()
}

impl Files {
    /// Returns a service merged with everything that it extends. `chain` holds the services that led to it.
    fn service(
        &mut self,
        reader: &mut Reader,
        file: u16,
        entry: &Entry,
        chain: &mut Vec<(u16, String)>,
    ) -> Option<Node> {
        let mut own = entry.value.clone();
        let Some(extends) = own.take("extends") else { return Some(own) };
        let path = join("services", &join(&entry.key, "extends"));
        let link = (file, entry.key.clone());
        if chain.contains(&link) || chain.len() == DEPTH_MAX {
            let names: Vec<String> = chain.iter().chain([&link]).map(|(_, name)| shown(name)).collect();
            let message = match chain.contains(&link) {
                true => format!("extends forms a cycle: {}", names.join(" -> ")),
                false => format!("the extends chain is longer than {DEPTH_MAX} services: {}", names.join(" -> ")),
            };
            reader.error(extends.at, &path, message);
            return None;
        }
        let (name, other) = meant(reader, &extends, &path)?;
        let from = match other {
            Some(other) => self.open(reader, &extends, &other, &path)?,
            None => file,
        };
        let services = self.services.get(&from)?;
        let Some(found) = services.get(&name).cloned() else {
            let names: Vec<&str> = services.keys().map(String::as_str).collect();
            let hint = suggest::nearest(&name, &names).map(|near| format!("did you mean '{near}'?"));
            reader.error_with_hint(
                extends.at,
                &path,
                format!("cannot extend the unknown service {}", shown(&name)),
                hint,
            );
            return None;
        };
        chain.push(link);
        let base = self.service(reader, from, &found, chain);
        chain.pop();
        let base = base?;
        let weight = base.value.weight();
        if weight > reader.copies {
            reader.error(extends.at, &path, "the extended services are too large in total");
            return None;
        }
        reader.copies -= weight;
        Some(merge::merge(base, own, &mut vec!["services".into(), entry.key.clone()]))
    }

    fn open(&mut self, reader: &mut Reader, extends: &Entry, other: &str, path: &str) -> Option<u16> {
        let source = reader.read_relative(extends.value.place, other, path)?;
        if let Some(known) = self.by_name.get(&source.name) {
            return Some(*known);
        }
        if reader.files() >= FILES_MAX {
            reader.error(extends.at, path, format!("an app may consist of at most {FILES_MAX} files"));
            return None;
        }
        // Paths in that file are relative to the file itself.
        let file = reader.add_file(source.name.clone(), source.name.clone());
        let root = load::read(reader, &source.text, file)?;
        self.by_name.insert(source.name, file);
        self.services.insert(file, services_of(&root));
        Some(file)
    }
}

/// Parses the service name and the optional file of an `extends` entry.
fn meant(reader: &mut Reader, extends: &Entry, path: &str) -> Option<(String, Option<String>)> {
    if let Value::Scalar(_) = extends.value.value {
        return Some((reader.text(&extends.value, path)?, None));
    }
    let mut level = reader.level(extends.value.clone(), path, &keys::EXTENDS)?;
    let file = level.remove("file").filter(|entry| !matches!(entry.value.value, Value::Null));
    let file = file.and_then(|entry| reader.text(&entry.value, &join(path, "file")));
    let Some(service) = level.remove("service") else {
        reader.error(extends.at, &join(path, "service"), "the name of the service to extend is required");
        return None;
    };
    Some((reader.text(&service.value, &join(path, "service"))?, file))
}

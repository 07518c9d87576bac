//! Parses `x-rialto.resources`.

use super::keys;
use super::parse::{Reader, join};
use super::quantity::{self, shown};
use super::tree::Node;
use crate::model::auto_resources::AutoResources;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{Resources, ServiceSpec};

type Quantity = fn(&str) -> Result<u64, String>;

/// Parses `auto` or a mapping of bounds. The service's other keys of `x-rialto` must have been parsed.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let (place, mut options) = (node.place, service.options().clone());
    options.resources = policy(reader, node, path);
    service.set_options(options.clone());
    if let Some(fault) = service.auto_resources_fault() {
        reader.error(place, path, fault);
        options.resources = None;
        service.set_options(options);
    }
}

fn policy(reader: &mut Reader, node: Node, path: &str) -> Option<AutoResources> {
    if node.scalar().is_some() {
        return reader.value(&node, path, |text| match text {
            "auto" => Ok(AutoResources::default()),
            other => Err(format!("invalid value '{}'; expected auto, or a mapping with min and max", shown(other))),
        });
    }
    let mut level = reader.level(node, path, &keys::AUTO_RESOURCES)?;
    let mut bound = |key: &str, table: &keys::Level| match level.remove(key) {
        Some(entry) => amounts(reader, entry.value, &join(path, key), table),
        None => Resources::default(),
    };
    Some(AutoResources::new(bound("min", &keys::AUTO_MIN), bound("max", &keys::AUTO_MAX)))
}

fn amounts(reader: &mut Reader, node: Node, path: &str, table: &keys::Level) -> Resources {
    let (level, mut amounts) = (reader.level(node, path, table).unwrap_or_default(), Resources::default());
    let quantities: [(&str, &str, Quantity); 2] =
        [("cpus", CPU_MILLIS, quantity::cpus), ("memory", MEMORY_BYTES, quantity::memory)];
    for (key, name, read) in quantities {
        if let Some(amount) = level.get(key).and_then(|entry| reader.value(&entry.value, &join(path, key), read)) {
            amounts.set(name, amount);
        }
    }
    amounts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    fn file(extension: &str) -> String {
        format!("services:\n  db: {{image: host}}\n  web:\n    image: host\n    x-rialto: {{{extension}}}\n")
    }

    #[test]
    fn the_first_tasks_start_within_the_bounds() {
        for (extension, need) in [
            ("resources: auto", Resources::of(100, 64 << 20)),
            ("resources: {min: {memory: 256m}, max: {cpus: 0.05, memory: 1g}}", Resources::of(50, 256 << 20)),
        ] {
            let app = parse(&file(extension), "app.yaml").unwrap();
            let web = &app.spec.services["web"];
            assert_eq!((web.auto_resources().is_some(), web.need()), (true, need), "{extension}");
        }
    }

    #[test]
    fn each_mistake_is_reported_once() {
        for (extension, message) in [
            ("resources: true", "expected auto"),
            ("resources: [auto]", "expected a mapping"),
            ("resources: {max: 1g}", "expected a mapping"),
            ("resources: {max: {memory: 0}}", "must be above 0"),
            ("resources: {min: {cpus: 2}, max: {cpus: 1}}", "(1 core) must not be less than its min (2 cores)"),
            ("resources: {max: {cpus: 1}}, autoscale: {max: 3}", "autoscales by CPU"),
            ("resources: auto, tier: spare", "a spare task"),
            ("resources: auto, sidecar_of: db", "the owner of a sidecar"),
        ] {
            let problems = parse(&file(extension), "app.yaml").unwrap_err();
            let [problem] = &problems[..] else { panic!("{extension}: {problems:?}") };
            assert!(problem.message.contains(message) && problem.line == 5, "{extension}: {problem:?}");
        }
    }
}

//! Removes the top-level definitions that no active service uses, so that they cannot cause the app to be refused.
//!
//! Compose checks only the form of such a definition. It may name a driver that Rialto lacks, or a missing file.

use std::collections::BTreeSet;

use super::keys::{self, Shape};
use super::mount_options::Parts;
use super::normalize::each;
use super::parse::{Reader, join};
use super::tree::{Node, Value};
use crate::model::attachment::DEFAULT_NETWORK;

/// Call it after the inactive services are removed.
pub fn remove(reader: &mut Reader, root: &mut Node) {
    if root.get("services").is_none() {
        return;
    }
    for (section, shape) in [
        ("networks", Shape::OrNothing(&Shape::Map(&keys::NETWORK))),
        ("volumes", Shape::OrNothing(&Shape::Map(&keys::VOLUME))),
        ("configs", Shape::Map(&keys::CONFIG)),
        ("secrets", Shape::Map(&keys::SECRET)),
        ("models", Shape::Any),
    ] {
        let used = used(root, section);
        each(root, section, &mut |definitions| {
            let Value::Map(entries) = &mut definitions.value else { return };
            for mut entry in entries.extract_if(.., |one| !used.contains(&one.key) && can_go(section, &one.value)) {
                let path = join(section, &entry.key);
                // Each driver has its own options.
                if let Some(options) = entry.value.take("driver_opts") {
                    keys::check(reader, &options.value, &join(&path, "driver_opts"), Shape::Named(&Shape::Text));
                }
                keys::check(reader, &entry.value, &path, shape);
            }
        });
    }
    if matches!(root.get("models").map(|models| &models.value), Some(Value::Map(left)) if left.is_empty()) {
        root.take("models");
    }
}

/// The names of a section that the services refer to.
fn used(root: &mut Node, section: &str) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = (section == "networks").then(|| DEFAULT_NETWORK.into()).into_iter().collect();
    let name_in = |item: &Node| match section {
        "volumes" => Parts::of(item).and_then(|parts| parts.source).map(String::from),
        _ => item.get("source").unwrap_or(item).scalar().map(String::from),
    };
    for path in [format!("services.*.{section}"), format!("services.*.build.{section}")] {
        each(root, &path, &mut |node| match &node.value {
            Value::List(items) => names.extend(items.iter().filter_map(name_in)),
            Value::Map(entries) => names.extend(entries.iter().map(|entry| entry.key.clone())),
            _ => {}
        });
    }
    if section == "secrets" {
        each(root, "services.*.x-rialto.secret_env.*", &mut |name| names.extend(name.scalar().map(String::from)));
    }
    names
}

/// Whether an unused definition may be dropped. A deploy also sets an unused secret that other apps share, and Compose
/// refuses a config without exactly one source. A volume with settings for replicas is always checked.
fn can_go(section: &str, definition: &Node) -> bool {
    let count = |keys: &[&str]| keys.iter().filter(|key| definition.get(key).is_some()).count();
    match section {
        "secrets" => count(&["driver", "template_driver"]) > 0,
        "configs" => count(&["file", "environment", "content", "external"]) == 1,
        "volumes" => {
            let name = definition.get("name").and_then(Node::scalar).unwrap_or_default();
            count(&["x-rialto"]) == 0 && !name.contains("{{")
        }
        _ => true,
    }
}

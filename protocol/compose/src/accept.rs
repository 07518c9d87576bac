//! Parses `x-rialto.accept` of a service or a volume.

use std::collections::BTreeSet;

use rialto_data::api::findings::{ACCEPTED_BY_SERVICES, ACCEPTED_BY_VOLUMES, KINDS};

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::Node;

pub fn of_service(reader: &mut Reader, node: Node, path: &str) -> BTreeSet<String> {
    read(reader, node, path, "a service", ACCEPTED_BY_SERVICES)
}

pub fn of_volume(reader: &mut Reader, node: Node, path: &str) -> BTreeSet<String> {
    read(reader, node, path, "a volume", ACCEPTED_BY_VOLUMES)
}

fn read(reader: &mut Reader, node: Node, path: &str, owner: &str, kinds: &[&str]) -> BTreeSet<String> {
    let path = join(path, "accept");
    let kind = |text: &str| match kinds.contains(&text) {
        true => Ok(text.to_string()),
        false => Err(format!("{owner} cannot accept '{}'; expected one of {}", shown(text), kinds.join(", "))),
    };
    let items = reader.items(node, &path, KINDS.len());
    items.iter().filter_map(|item| reader.value(item, &path, kind)).collect()
}

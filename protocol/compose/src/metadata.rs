//! Parses `labels`, `label_file` and `deploy.labels`.

use std::collections::BTreeMap;

use super::keys::{self, Shape};
use super::load;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};

/// Returns the labels of a service's containers. `labels` overrides the files of `label_file`.
pub fn container_labels(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    path: &str,
) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    if let Some(entry) = level.remove("label_file") {
        let (at, path) = (entry.value.place, join(path, "label_file"));
        for file in reader.one_or_more(entry.value, &path) {
            match reader.scope.read_variables(reader.base(at), &file) {
                Ok(source) => {
                    let scope = reader.scope_of(at).clone();
                    load::env_file(reader, source, false, &|name| scope.variable(name), &|_| None, &mut all);
                }
                // Release 0a461c7 accepted an app file without its label files.
                Err(error) => {
                    reader.warn(
                        at,
                        &path,
                        format!("{} is ignored: {}", shown(&file), load::describe_read_error(&error)),
                    );
                }
            }
        }
    }
    if let Some(entry) = level.remove("labels") {
        all.extend(labels(reader, &entry.value, &join(path, "labels")));
    }
    all
}

/// Parses a mapping, or a list of `KEY=VALUE`. A label without a value is empty.
pub fn labels(reader: &mut Reader, node: &Node, path: &str) -> BTreeMap<String, String> {
    keys::check(reader, node, path, Shape::Dict);
    let pairs: Vec<(&str, &str)> = match &node.value {
        Value::List(items) => {
            items.iter().filter_map(Node::scalar).map(|text| text.split_once('=').unwrap_or((text, ""))).collect()
        }
        Value::Map(entries) => {
            entries.iter().map(|entry| (entry.key.as_str(), entry.value.scalar().unwrap_or_default())).collect()
        }
        _ => Vec::new(),
    };
    pairs.into_iter().filter(|(key, _)| !key.is_empty()).map(|(key, value)| (key.into(), value.into())).collect()
}

//! Parses `environment` (a mapping or a list of `NAME=VALUE`) and `env_file`.

use std::collections::BTreeMap;

use super::container::switch;
use super::inputs::ReadError;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Position, Value};
use super::{keys, load};

/// The maximum number of `env_file` entries per service.
const FILES_MAX: usize = 1_000;

/// Returns a service's variables. `environment` overrides the files of `env_file`, and those files can refer to it.
pub fn read(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str) -> BTreeMap<String, String> {
    let own = match level.remove("environment") {
        Some(entry) => declared(reader, entry.value, &join(path, "environment")),
        None => BTreeMap::new(),
    };
    let mut variables = match level.remove("env_file") {
        Some(entry) => files(reader, entry.value, &join(path, "env_file"), &own),
        None => BTreeMap::new(),
    };
    for (name, value) in own {
        match value {
            Some(value) => drop(variables.insert(name, value)),
            // As in Compose, a variable without a value is removed.
            None => drop(variables.remove(&name)),
        }
    }
    variables
}

/// Parses `environment`. `None` means that the variable has no value in the file, the shell or `.env`.
fn declared(reader: &mut Reader, node: Node, path: &str) -> BTreeMap<String, Option<String>> {
    let mut own = BTreeMap::new();
    match node.value {
        Value::List(items) => {
            for item in &items {
                let Some(text) = reader.text(item, path) else { continue };
                let (name, value) = match text.split_once('=') {
                    Some((name, value)) => (name, Some(value.to_string())),
                    None => (text.as_str(), None),
                };
                add(reader, &mut own, item.place, path, name, value);
            }
        }
        Value::Map(entries) => {
            for entry in entries {
                let value = match entry.value.value {
                    // Clearing a variable is deliberate, so it needs no warning.
                    Value::Cleared => {
                        let value = reader.scope_of(entry.at).variable(&entry.key);
                        own.insert(entry.key, value);
                        continue;
                    }
                    Value::Null => None,
                    _ => match reader.text(&entry.value, &join(path, &entry.key)) {
                        Some(value) => Some(value),
                        None => continue,
                    },
                };
                add(reader, &mut own, entry.at, path, &entry.key, value);
            }
        }
        other => {
            reader.error(node.place, path, format!("expected a mapping or a list, found {}", other.kind()));
        }
    }
    own
}

/// Adds one variable. A name without a value takes it from the shell or `.env`.
fn add(
    reader: &mut Reader,
    variables: &mut BTreeMap<String, Option<String>>,
    at: Position,
    path: &str,
    name: &str,
    value: Option<String>,
) {
    if name.is_empty() || name.contains(['=', '\0']) || name.ends_with(char::is_whitespace) {
        reader.error(at, path, format!("invalid variable name '{}'", shown(name)));
        return;
    }
    let value = value.or_else(|| reader.scope_of(at).variable(name));
    if value.is_none() {
        let message = "the variable has no value here, in the shell or in .env, so it is not set in the task";
        reader.warn(at, &join(path, name), message);
    }
    variables.insert(name.to_string(), value);
}

/// Reads the files of `env_file`. Later files override earlier ones.
fn files(
    reader: &mut Reader,
    node: Node,
    path: &str,
    own: &BTreeMap<String, Option<String>>,
) -> BTreeMap<String, String> {
    let items = match node.value {
        Value::Scalar(_) => vec![node],
        _ => reader.items(node, path, FILES_MAX),
    };
    let mut variables = BTreeMap::new();
    for item in items {
        let Some(Named { at, file, required, raw }) = named(reader, item, path) else { continue };
        let source = match reader.scope.read_variables(reader.base(at), &file) {
            Ok(source) => source,
            Err(ReadError::Missing) if !required => continue,
            Err(error) => {
                reader.error(at, path, format!("{}: {}", shown(&file), load::describe_read_error(&error)));
                continue;
            }
        };
        // Compose never consults the `.env` of an included project here, so that file comes last.
        let (scope, included) = (reader.scope_of(reader.first).clone(), reader.scope_of(at).clone());
        let lookup = |name: &str| scope.variable(name).or_else(|| scope.expansion.copy(own.get(name)?.as_ref()?));
        load::env_file(reader, source, raw, &lookup, &|name| included.variable(name), &mut variables);
    }
    variables
}

struct Named {
    at: Position,
    file: String,
    required: bool,
    raw: bool,
}

fn named(reader: &mut Reader, item: Node, path: &str) -> Option<Named> {
    let at = item.place;
    if let Value::Scalar(_) = item.value {
        return Some(Named { at, file: reader.text(&item, path)?, required: true, raw: false });
    }
    let mut level = reader.level(item, path, &keys::ENV_FILE)?;
    let mut part = |key: &'static str| level.remove(key).map(|entry| (entry, join(path, key)));
    let Some((entry, inner)) = part("path") else {
        reader.error(at, path, "path is required");
        return None;
    };
    let file = reader.text(&entry.value, &inner)?;
    let required = match part("required") {
        Some((entry, inner)) => reader.value(&entry.value, &inner, switch)?,
        None => true,
    };
    let format = |text: &str| match text {
        "raw" => Ok(true),
        other => Err(format!("unsupported format '{}'; supported values: raw", shown(other))),
    };
    let raw = match part("format") {
        Some((entry, inner)) => reader.value(&entry.value, &inner, format)?,
        None => false,
    };
    Some(Named { at: entry.value.place, file, required, raw })
}

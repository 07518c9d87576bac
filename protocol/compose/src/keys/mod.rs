//! The table of all Compose keys and their support status. The parser and `docs/reference/compose.md` both use it.
//!
//! A key is *supported*, *ignored* with a warning, or *rejected*. A key is ignored if the app behaves the same without
//! it, and rejected if dropping it would change the app.

mod build;
mod deploy;
mod mounts;
mod resources;
mod routes;
mod service;
mod top;

use super::parse::{Reader, join};
use super::suggest;
use super::tree::{Entry, Node, Value};

pub use build::{BUILD, BUILD_SHAPE};
pub use deploy::{DEPLOY, PLACEMENT, PREFERENCE, RESTART_POLICY, UPDATE};
pub use mounts::{
    BACKUP, BACKUP_KEEP, CONFIG, DRIVER_OPTIONS, FILE, MOUNT, MOUNT_BIND, MOUNT_TMPFS, MOUNT_VOLUME, NO_PROPAGATION,
    SECRET, SECRET_FILE, SNAPSHOTS, SNAPSHOTS_KEEP, VOLUME, VOLUME_EXTENSION, VOLUME_EXTERNAL,
};
pub use resources::{AUTO_MAX, AUTO_MIN, AUTO_RESOURCES, DEVICE, DISCRETE, GENERIC, LIMITS, RESERVATIONS, RESOURCES};
pub use routes::{FORWARD_AUTH, PASSTHROUGH, REDIRECT, ROUTE};
pub use service::{
    AUTOSCALE, DEPENDENCY, DEVICE_FILE, DRILL, ENV_FILE, ERROR_LIMIT, EXTENDS, EXTENSION, HEALTHCHECK, HOOK, LOGGING,
    NETWORK_OF_SERVICE, PORT, SCHEDULE, SERVICE, STEP, ULIMIT,
};
pub use top::{EXTERNAL, INCLUDE, NETWORK, TOP};

/// The keys that one mapping of a file may contain.
pub struct Level {
    /// The name of the mapping in messages.
    pub name: &'static str,
    /// The path of the mapping, such as `services.NAME.deploy`. It is empty for the top level.
    pub path: &'static str,
    pub keys: &'static [Key],
}

/// One key of a mapping.
pub struct Key {
    pub name: &'static str,
    pub support: Support,
    /// The values that the Compose specification allows.
    pub shape: Shape,
    /// A description, the reason why the key is unsupported, or an alternative.
    pub note: &'static str,
}

/// The support status of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Supported,
    /// Supported only with these values, which match Rialto's fixed behaviour.
    Only(&'static [&'static str]),
    Ignored,
    Rejected,
}

/// The YAML types that a key accepts.
#[derive(Clone, Copy)]
pub enum Shape {
    Any,
    /// A scalar.
    Text,
    Switch,
    Integer(i64, i64),
    /// A duration such as `1h30m`.
    Duration,
    OneOf(&'static [&'static str]),
    /// A list of distinct scalars.
    Words,
    /// A scalar or a list of scalars.
    OneOrMore,
    /// A command, as a list of arguments or as one string.
    Command,
    /// A mapping to scalars, or a list of `NAME=VALUE`.
    Dict,
    Map(&'static Level),
    /// A mapping with required keys.
    Needs(&'static Level, &'static [&'static str]),
    List(&'static Shape),
    /// A mapping with user-chosen keys.
    Named(&'static Shape),
    /// The inner shape, or null.
    OrNothing(&'static Shape),
    Either(&'static [Shape]),
}

const fn key(name: &'static str, support: Support, shape: Shape, note: &'static str) -> Key {
    Key { name, support, shape, note }
}

const fn supported(name: &'static str, shape: Shape, note: &'static str) -> Key {
    key(name, Support::Supported, shape, note)
}

const fn ignored(name: &'static str, shape: Shape, note: &'static str) -> Key {
    key(name, Support::Ignored, shape, note)
}

const fn rejected(name: &'static str, note: &'static str) -> Key {
    key(name, Support::Rejected, Shape::Any, note)
}

const fn only(name: &'static str, values: &'static [&'static str], note: &'static str) -> Key {
    key(name, Support::Only(values), Shape::Text, note)
}

impl Level {
    /// Looks up a key by name.
    pub fn key(&self, name: &str) -> Option<&'static Key> {
        self.keys.iter().find(|key| key.name == name)
    }

    /// The names of the supported keys.
    pub fn supported(&self) -> Vec<&'static str> {
        let supported = |key: &&Key| matches!(key.support, Support::Supported | Support::Only(_));
        self.keys.iter().filter(supported).map(|key| key.name).collect()
    }
}

/// Checks one entry against the table. Returns `true` if the key is supported and the caller should parse it.
pub fn admit(reader: &mut Reader, level: &Level, entry: &Entry, path: &str) -> bool {
    let path = join(path, &entry.key);
    let Some(key) = level.key(&entry.key) else {
        // Extensions are allowed anywhere, but a misspelling of `x-rialto` is an error.
        let near = suggest::nearest(&entry.key, &["x-rialto"]).is_some();
        if !entry.key.starts_with("x-") || near {
            let (message, hint) = suggest::unknown(level, &entry.key);
            reader.error_with_hint(entry.at, &path, message, hint);
        }
        return false;
    };
    let hint = (!key.note.is_empty()).then(|| key.note.to_string());
    match key.support {
        Support::Supported => return true,
        Support::Only(values) => {
            if let Some(text) = reader.text(&entry.value, &path)
                && !values.contains(&text.as_str())
            {
                let message = format!("unsupported value; supported values: {}", values.join(", "));
                reader.error_with_hint(entry.at, &path, message, hint);
            }
        }
        Support::Ignored => {
            check(reader, &entry.value, &path, key.shape);
            reader.warn(entry.at, &path, format!("ignored: {}", key.note));
        }
        Support::Rejected if matches!(&entry.value.value, Value::List(items) if items.is_empty()) => {}
        Support::Rejected => reader.error_with_hint(entry.at, &path, "Rialto does not support this Compose key", hint),
    }
    false
}

/// Validates an ignored value against the specification. The recursion is bounded by the depth of the tree.
pub fn check(reader: &mut Reader, node: &Node, path: &str, shape: Shape) {
    let kind = node.value.kind();
    let mut expected = |what: &str| {
        reader.error(node.place, path, format!("expected {what}, found {kind}"));
    };
    match (shape, &node.value) {
        (Shape::Any, _) | (Shape::OrNothing(_), Value::Null) => {}
        (Shape::OrNothing(shape), _) => check(reader, node, path, *shape),
        (Shape::Either(shapes), value) => match shapes.iter().find(|shape| shape.takes(value)) {
            Some(shape) => check(reader, node, path, *shape),
            None => expected("a different type"),
        },
        (Shape::Text | Shape::OneOrMore | Shape::Command, Value::Scalar(_)) | (Shape::Command, Value::Null) => {}
        (Shape::Switch, Value::Scalar(_)) => drop(reader.value(node, path, super::container::switch)),
        (Shape::Integer(least, most), Value::Scalar(text)) => {
            if !text.parse::<i64>().is_ok_and(|number| (least..=most).contains(&number)) {
                expected(&format!("a number from {least} to {most}"));
            }
        }
        (Shape::Duration, Value::Scalar(_)) => drop(reader.value(node, path, super::extension::duration)),
        (Shape::OneOf(words), Value::Scalar(text)) => {
            if !words.contains(&text.as_str()) {
                expected(&format!("one of {}", words.join(", ")));
            }
        }
        (Shape::Words | Shape::OneOrMore | Shape::Dict, Value::List(items)) => {
            reader.each_once(items, path);
            items.iter().for_each(|item| drop(reader.text(item, path)));
        }
        (Shape::Command, Value::List(items)) => items.iter().for_each(|item| drop(reader.text(item, path))),
        (Shape::List(shape), Value::List(items)) => items.iter().for_each(|item| check(reader, item, path, *shape)),
        (Shape::Dict, Value::Map(entries)) => {
            for entry in entries.iter().filter(|entry| !matches!(entry.value.value, Value::Null)) {
                reader.text(&entry.value, &join(path, &entry.key));
            }
        }
        (Shape::Named(shape), Value::Map(entries)) => {
            entries.iter().for_each(|entry| check(reader, &entry.value, &join(path, &entry.key), *shape));
        }
        (Shape::Needs(level, keys), Value::Map(_)) => {
            for key in keys.iter().filter(|key| node.get(key).is_none()) {
                reader.error(node.place, &join(path, key), "this key is required");
            }
            check(reader, node, path, Shape::Map(level));
        }
        (Shape::Map(level), Value::Map(entries)) => {
            for entry in entries {
                let path = join(path, &entry.key);
                match level.key(&entry.key) {
                    Some(key) => check(reader, &entry.value, &path, key.shape),
                    None if entry.key.starts_with("x-") => {}
                    None => {
                        let (message, hint) = suggest::unknown(level, &entry.key);
                        reader.error_with_hint(entry.at, &path, message, hint);
                    }
                }
            }
        }
        (Shape::Text | Shape::Switch | Shape::Integer(..) | Shape::Duration | Shape::OneOf(_), _) => {
            expected("a single value");
        }
        (Shape::Words | Shape::List(_), _) => expected("a list"),
        (Shape::OneOrMore | Shape::Command, _) => expected("a single value or a list"),
        (Shape::Dict, _) => expected("a mapping or a list"),
        (Shape::Map(_) | Shape::Needs(..) | Shape::Named(_), _) => expected("a mapping"),
    }
}

impl Shape {
    /// Whether a value has the right YAML type, regardless of its content.
    fn takes(&self, value: &Value) -> bool {
        match self {
            Shape::Any => true,
            Shape::OrNothing(shape) => matches!(value, Value::Null) || shape.takes(value),
            Shape::Either(shapes) => shapes.iter().any(|shape| shape.takes(value)),
            Shape::Text | Shape::Switch | Shape::Integer(..) | Shape::Duration | Shape::OneOf(_) => {
                matches!(value, Value::Scalar(_))
            }
            Shape::Words | Shape::List(_) => matches!(value, Value::List(_)),
            Shape::OneOrMore => matches!(value, Value::Scalar(_) | Value::List(_)),
            Shape::Command => matches!(value, Value::Scalar(_) | Value::List(_) | Value::Null),
            Shape::Dict => matches!(value, Value::Map(_) | Value::List(_)),
            Shape::Map(_) | Shape::Needs(..) | Shape::Named(_) => matches!(value, Value::Map(_)),
        }
    }
}

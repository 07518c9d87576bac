//! Generates `docs/reference/compose.md` and the JSON schema of `x-rialto` from the table of keys.

use std::fmt::Write;

use serde_json::{Map, Value, json};

use super::keys::{self, Key, Level, Shape, Support};

const HEAD: &str = "\
# Compose keys

<!-- Generated from protocol/compose/src/keys. Regenerate with: RIALTO_WRITE=1 cargo test --workspace --test compose -->

This page lists every key of the [Compose specification](https://compose-spec.io) with its status in Rialto.
[The app file](../apps/app-file.md) is the guide to the supported keys.

| Status | Meaning |
|---|---|
| supported | Rialto applies the key. |
| ignored | The app runs without the key. A warning states the difference, and `--strict` makes that an error. |
| rejected | The app is unlikely to work without the key, so the deploy fails. |

Unknown keys are rejected. Extension keys (`x-…`) are allowed anywhere. A number is accepted wherever the specification
expects a string, and keeps its spelling.

";

/// The content of `docs/reference/compose.md`.
pub fn markdown() -> String {
    let mut text = String::from(HEAD);
    let mut seen = Vec::new();
    level(&keys::TOP, &mut text, &mut seen);
    text.trim_end().to_string() + "\n"
}

fn level(level: &'static Level, text: &mut String, seen: &mut Vec<&'static str>) {
    if seen.contains(&level.path) {
        return;
    }
    seen.push(level.path);
    let title = if level.path.is_empty() { "Top level".to_string() } else { format!("`{}`", level.path) };
    let _ = write!(text, "## {title}\n\n| Key | Status | Notes |\n|---|---|---|\n");
    for key in level.keys {
        let (status, note) = match key.support {
            Support::Supported => ("supported", key.note.to_string()),
            Support::Only(values) => {
                let values: Vec<String> = values.iter().map(|value| format!("`{value}`")).collect();
                let because = if key.note.is_empty() { String::new() } else { format!("; {}", key.note) };
                ("supported", format!("only {}{because}", values.join(", ")))
            }
            Support::Ignored => ("ignored", key.note.to_string()),
            Support::Rejected => ("rejected", key.note.to_string()),
        };
        let _ = writeln!(text, "| `{}` | {status} | {} |", key.name, note.replace('|', "\\|"));
    }
    text.push('\n');
    for key in level.keys.iter().filter(|key| key.support == Support::Supported) {
        within(key.shape, text, seen);
    }
}

fn within(shape: Shape, text: &mut String, seen: &mut Vec<&'static str>) {
    match shape {
        Shape::Map(inner) | Shape::Needs(inner, _) => level(inner, text, seen),
        Shape::List(shape) | Shape::Named(shape) | Shape::OrNothing(shape) => within(*shape, text, seen),
        Shape::Either(shapes) => shapes.iter().for_each(|shape| within(*shape, text, seen)),
        _ => {}
    }
}

/// The JSON schema (draft-07) of a service's `x-rialto` key: the content of `docs/x-rialto.schema.json`.
pub fn extension_schema() -> Value {
    let mut schema = object(&keys::EXTENSION);
    if let Value::Object(map) = &mut schema {
        map.insert("$schema".into(), json!("https://json-schema.org/draft-07/schema"));
        map.insert("title".into(), json!("The x-rialto key of a service in an app file"));
    }
    schema
}

fn object(level: &'static Level) -> Value {
    let property = |key: &Key| {
        let mut schema = of(key.shape);
        if let Value::Object(map) = &mut schema
            && !key.note.is_empty()
        {
            map.insert("description".into(), json!(key.note));
        }
        (key.name.to_string(), schema)
    };
    let properties: Map<String, Value> = level.keys.iter().map(property).collect();
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

fn of(shape: Shape) -> Value {
    let text = || json!({"type": "string"});
    match shape {
        Shape::Any => json!({}),
        Shape::Text => json!({"type": ["string", "number"]}),
        Shape::Switch => json!({"type": ["boolean", "string"], "enum": [true, false, "true", "false"]}),
        Shape::Integer(least, most) => json!({"type": "integer", "minimum": least, "maximum": most}),
        Shape::Duration => {
            json!({"type": "string", "pattern": r"^(0|(([0-9]+(\.[0-9]*)?|\.[0-9]+)(ns|[uµμ]s|ms|s|min|m|h|d|w))+)$"})
        }
        Shape::OneOf(words) => json!({"type": "string", "enum": words}),
        Shape::Words => json!({"type": "array", "items": text(), "uniqueItems": true}),
        Shape::OneOrMore => json!({"oneOf": [text(), {"type": "array", "items": text(), "uniqueItems": true}]}),
        Shape::Command => json!({"oneOf": [text(), {"type": "array", "items": text()}, {"type": "null"}]}),
        Shape::Dict => json!({"oneOf": [
            {"type": "object", "additionalProperties": {"type": ["string", "number", "boolean", "null"]}},
            {"type": "array", "items": text(), "uniqueItems": true},
        ]}),
        Shape::Map(level) => object(level),
        Shape::Needs(level, keys) => {
            let mut schema = object(level);
            schema["required"] = json!(keys);
            schema
        }
        Shape::List(shape) => json!({"type": "array", "items": of(*shape)}),
        Shape::Named(shape) => json!({"type": "object", "additionalProperties": of(*shape)}),
        Shape::OrNothing(shape) => json!({"oneOf": [of(*shape), {"type": "null"}]}),
        Shape::Either(shapes) => json!({"oneOf": shapes.iter().map(|shape| of(*shape)).collect::<Vec<_>>()}),
    }
}

/// Whether the table covers a key of the Compose specification. `path` omits user-chosen names, such as service names.
pub fn knows(path: &[&str]) -> bool {
    let mut here = Shape::Map(&keys::TOP);
    for (at, name) in path.iter().enumerate() {
        let Some(level) = level_of(here) else { return false };
        let Some(key) = level.key(name) else { return false };
        // A rejected key covers everything below it.
        if key.support == Support::Rejected && at + 1 < path.len() {
            return true;
        }
        here = key.shape;
    }
    true
}

fn level_of(shape: Shape) -> Option<&'static Level> {
    match shape {
        Shape::Map(level) | Shape::Needs(level, _) => Some(level),
        Shape::List(shape) | Shape::Named(shape) | Shape::OrNothing(shape) => level_of(*shape),
        Shape::Either(shapes) => shapes.iter().find_map(|shape| level_of(*shape)),
        _ => None,
    }
}

//! Turns a response into facts that do not depend on its values or on the wording of its messages.

use anyhow::Result;
use serde_json::Value;

use crate::http::{Response, text};

/// Fields whose content depends on the host or on timing. Only their own type is recorded.
const OPAQUE: [&str; 2] = ["warnings", "refused"];
/// Fields that exist only in some runs.
const OCCASIONAL: [&str; 1] = ["clock_offset_ms"];

/// Returns the status and the headers that clients rely on.
pub(super) fn of_head(response: &Response) -> Vec<String> {
    let mut facts = vec![format!("status {}", response.status)];
    for name in ["content-type", "upgrade", "www-authenticate"] {
        facts.extend(response.headers.get(name).map(|value| format!("header {name}: {value}")));
    }
    for name in ["digest", "rialto-backup"] {
        facts.extend(response.headers.contains_key(name).then(|| format!("header {name}")));
    }
    facts
}

/// Returns the facts of a whole response, and its body if that is JSON.
pub(super) fn of_response(response: &Response, bytes: &[u8]) -> Result<(Vec<String>, Value)> {
    let mut facts = of_head(response);
    let content_type = response.headers.get("content-type").map_or("", String::as_str);
    let mut body = Value::Null;
    if content_type == "application/json" {
        body = serde_json::from_slice(bytes)?;
        facts.extend(of_json(&body));
        if response.status >= 400 {
            facts.push(format!("code {}", text(&body["code"])));
        }
    } else if content_type.starts_with("application/openmetrics-text") {
        let types = str::from_utf8(bytes)?.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        facts.extend(types.map(|name_and_type| format!("metric {name_and_type}")));
    }
    Ok((facts, body))
}

/// Returns the path of every field, with its type unless it is null. A key that is a random ID appears as `{id}`.
pub(super) fn of_json(value: &Value) -> Vec<String> {
    let mut facts = Vec::new();
    walk("$", "", value, &mut facts);
    facts
}

fn walk(path: &str, name: &str, value: &Value, facts: &mut Vec<String>) {
    if OCCASIONAL.contains(&name) {
        return;
    }
    facts.push(format!("{path} present"));
    let kind = match value {
        Value::Null => return,
        // Whether an error has a hint is a matter of wording.
        Value::String(_) if name == "hint" => return,
        Value::String(_) => "string",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "float",
        Value::Number(_) => "integer",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    facts.push(format!("{path} {kind}"));
    match value {
        _ if OPAQUE.contains(&name) => {}
        Value::Array(items) => items.iter().for_each(|item| walk(&format!("{path}[]"), "", item, facts)),
        Value::Object(fields) => {
            for (name, field) in fields {
                let is_id = name.len() >= 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
                walk(&format!("{path}.{}", if is_id { "{id}" } else { name }), name, field, facts);
            }
        }
        _ => {}
    }
}

//! Adapts the schemas that are derived from Rust types to readers who know only JSON.

use serde_json::{Value, json};

/// Rewrites the descriptions in a document, and adds the bounds that integer formats imply.
pub fn tidy(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(tidy),
        Value::Object(fields) => {
            if let Some(Value::String(text)) = fields.get_mut("description") {
                *text = plain(text);
            }
            let bounds = match fields.get("format").and_then(Value::as_str) {
                Some("uint32") => Some((0, i64::from(u32::MAX))),
                Some("int32") => Some((i64::from(i32::MIN), i64::from(i32::MAX))),
                _ => None,
            };
            if let Some((minimum, maximum)) = bounds {
                fields.entry("minimum").or_insert(minimum.into());
                fields.entry("maximum").or_insert(maximum.into());
            }
            fields.values_mut().for_each(tidy);
        }
        _ => {}
    }
}

/// Converts a doc comment: it joins wrapped lines, and removes the links to Rust items.
fn plain(comment: &str) -> String {
    let paragraphs: Vec<String> = comment.split("\n\n").map(|paragraph| paragraph.replace('\n', " ")).collect();
    let joined = paragraphs.join("\n\n").replace("`None`", "`null`");
    let (mut text, mut rest) = (String::new(), joined.as_str());
    while let Some((before, link)) = rest.split_once("[`")
        && let Some((label, after)) = link.split_once("`]")
    {
        let target = after.strip_prefix('(').and_then(|after| after.split_once(')'));
        text.push_str(before);
        match target {
            Some((target, _)) if target.contains(".md") => text.push_str(&format!("[`{label}`]({target})")),
            _ => text.push_str(&format!("`{}`", label.rsplit("::").next().unwrap_or(label))),
        }
        rest = target.map_or(after, |(_, after)| after);
    }
    text + rest
}

/// States that a request must not contain unknown fields, which the body's extractor rejects at any depth.
pub fn deny_unknown_fields(schema: &mut Value) {
    let Some(keywords) = schema.as_object_mut() else { return };
    if let Some(Value::Array(variants)) = keywords.get_mut("oneOf") {
        variants.iter_mut().for_each(deny_unknown_fields);
    } else if let Some(Value::Object(fields)) = keywords.get_mut("properties") {
        fields.values_mut().for_each(deny_unknown_fields);
        keywords.entry("additionalProperties").or_insert(false.into());
    }
}

/// Removes `null` from the schema of an `Option`. A query parameter is absent instead.
pub fn without_null(schema: &Value) -> Value {
    let mut schema = schema.clone();
    let Some(fields) = schema.as_object_mut() else { return schema };
    if let Some(Value::Array(types)) = fields.get("type") {
        let first = types[0].clone();
        fields.insert("type".into(), first);
    }
    if let Some(Value::Array(choices)) = fields.get("anyOf")
        && let [Value::Object(some), null] = &choices.clone()[..]
        && *null == json!({ "type": "null" })
    {
        fields.remove("anyOf");
        fields.extend(some.clone());
    }
    if fields.get("default") == Some(&Value::Null) {
        fields.remove("default");
    }
    schema
}

//! Renders `docs/reference/api-reference.md` from the OpenAPI description.

use serde_json::Value;

use super::{REGENERATE, operations};

const INTRODUCTION: &str = "\
[HTTP API](programs/api.md) explains how to connect, and describes errors, streams and sessions. [openapi.json](openapi.json) has the
same content as this page, and every peer serves it at `/v1/openapi.json`.

*Access* is the least [role](teams/users.md#roles) that may use a route. A route for a role also takes the query parameter
`namespace`. `?` marks a field or parameter that may be absent.";

pub fn render(document: &Value) -> String {
    let tags = items(&document["tags"]);
    let contents = tags.iter().map(|tag| text(&tag["name"])).chain(["Types"]);
    let contents = contents.map(|name| format!("[{name}](#{})", name.to_lowercase().replace(' ', "-")));
    let mut blocks = vec![
        "# API reference".to_string(),
        format!("<!-- Generated from node/api/src/routes/table.rs. Regenerate with: {REGENERATE} -->"),
        INTRODUCTION.into(),
        format!("Contents: {}", join(contents, " · ")),
    ];
    for tag in tags {
        blocks.extend([format!("## {}", text(&tag["name"])), text(&tag["description"]).into()]);
        for (route, operation) in operations(document).filter(|(_, operation)| operation["tags"][0] == tag["name"]) {
            blocks.push(format!("### `{route}`"));
            blocks.extend(describe_operation(operation));
        }
    }
    blocks.push("## Types".into());
    for (name, schema) in entries(&document["components"]["schemas"]) {
        blocks.extend([format!("### Type {name}"), text(&schema["description"]).into(), describe_type(schema)]);
    }
    blocks.retain(|block| !block.is_empty());
    // Links to other files are relative to `docs/`, and the page is one directory below it.
    blocks.join("\n\n").replace("](", "](../").replace("](../#", "](#") + "\n"
}

fn describe_operation(operation: &Value) -> [String; 3] {
    let about = format!("{}. {}", text(&operation["summary"]), text(&operation["description"]));
    let mut facts = vec![format!("- Access: {}", text(&operation["x-access"]))];
    let (body, responses) = (&operation["requestBody"], &operation["responses"]);
    for (label, message) in [("Body", body), ("Response", &responses["200"])] {
        if !message.is_null() {
            facts.push(format!("- {label}: {}", join(entries(&message["content"]).map(content), ", or ")));
        }
    }
    facts.extend(responses["101"]["description"].as_str().map(|upgrade| format!("- Response: {upgrade}")));
    let query = items(&operation["parameters"]).iter().filter(|parameter| parameter["in"] == "query");
    let rows = query.map(|parameter| {
        field(text(&parameter["name"]), parameter["required"] == true, &parameter["schema"], &parameter["description"])
    });
    [about.trim_end().into(), facts.join("\n"), table(&["Parameter", "Type", "Meaning"], rows)]
}

fn content((media_type, content): (&String, &Value)) -> String {
    match (media_type.as_str(), &content["x-itemSchema"]) {
        ("application/json", _) => type_name(&content["schema"]),
        (_, Value::Null) => format!("`{media_type}`"),
        (_, line) => format!("a [stream](programs/api.md#streams) of {}", type_name(line)),
    }
}

fn describe_type(schema: &Value) -> String {
    let fields = entries(&schema["properties"])
        .map(|(name, property)| field(name, is_required(schema, name), property, &property["description"]));
    let variants =
        items(&schema["oneOf"]).iter().map(|variant| vec![type_name(variant), cell(&variant["description"])]);
    let values = schema.get("x-enumDescriptions").into_iter().flat_map(|meanings| {
        items(&schema["enum"]).iter().map(move |value| vec![format!("`{value}`"), cell(&meanings[text(value)])])
    });
    let variants = variants.chain(values);
    let tables = [table(&["Field", "Type", "Meaning"], fields), table(&["Value", "Meaning"], variants)];
    match join(tables.into_iter().filter(|table| !table.is_empty()), "\n\n") {
        tables if tables.is_empty() => format!("Form: {}", type_name(schema)),
        tables => tables,
    }
}

fn field(name: &str, is_required: bool, schema: &Value, description: &Value) -> Vec<String> {
    vec![format!("`{name}`{}", if is_required { "" } else { "?" }), type_name(schema), cell(description)]
}

/// Describes a schema in a few words, with links to the named types.
fn type_name(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().unwrap();
        return format!("[{name}](#type-{})", name.to_lowercase());
    }
    for (keyword, separator) in [("allOf", " with "), ("anyOf", " or "), ("oneOf", " or ")] {
        if let Some(parts) = schema[keyword].as_array() {
            return join(parts.iter().map(type_name), separator);
        }
    }
    let values =
        join(items(&schema["enum"]).iter().chain(schema.get("const")).map(|value| format!("`{value}`")), " or ");
    match &schema["type"] {
        _ if !values.is_empty() => values,
        Value::Array(kinds) => join(kinds.iter().map(|kind| kind_name(schema, text(kind))), " or "),
        Value::String(kind) => kind_name(schema, kind),
        _ => "any JSON".into(),
    }
}

fn kind_name(schema: &Value, kind: &str) -> String {
    match kind {
        "array" => match schema["prefixItems"].as_array() {
            Some(parts) => format!("pair of {}", join(parts.iter().map(type_name), " and ")),
            None => format!("list of {}", type_name(&schema["items"])),
        },
        "object" if schema["additionalProperties"].is_object() => {
            format!("map of {}", type_name(&schema["additionalProperties"]))
        }
        "object" => {
            let fields = entries(&schema["properties"]).map(|(name, property)| {
                format!("`{name}`{}: {}", if is_required(schema, name) { "" } else { "?" }, type_name(property))
            });
            format!("{{{}}}", join(fields, ", "))
        }
        _ => kind.into(),
    }
}

fn is_required(schema: &Value, name: &str) -> bool {
    items(&schema["required"]).iter().any(|required| required == name)
}

/// Returns a Markdown table, or an empty string if there are no rows.
fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    match join(rows.map(|row| format!("| {} |", row.join(" | "))), "\n") {
        rows if rows.is_empty() => rows,
        rows => format!("| {} |\n|{}\n{rows}", header.join(" | "), "---|".repeat(header.len())),
    }
}

fn cell(description: &Value) -> String {
    text(description).replace('|', "\\|").replace("\n\n", " ")
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

//! Adapts the schemas that are derived from Rust types to readers who know only JSON, and to client generators.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

/// Rewrites the descriptions in a document, adds the bounds that integer formats imply, and replaces the schema `true`
/// with its equivalent `{}`, which more tools accept.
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
            for (keyword, value) in fields.iter_mut() {
                match (keyword.as_str(), &mut *value) {
                    ("schema" | "items" | "x-itemSchema", schema) => spell_out_any(schema),
                    ("properties", Value::Object(schemas)) => schemas.values_mut().for_each(spell_out_any),
                    _ => {}
                }
                tidy(value);
            }
            list_unit_variants(fields);
            keep_out_of_constructors(fields, "this");
        }
        _ => {}
    }
}

/// Describes unit variants with `enum`, because a generated client may try only the first `const` of a `oneOf`. If a
/// type has no other variants, it becomes one `enum`, with the meanings of its values in `x-enumDescriptions`.
fn list_unit_variants(schema: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = schema.get_mut("oneOf") else { return };
    for variant in variants.iter_mut().filter_map(Value::as_object_mut) {
        if let Some(value) = variant.remove("const") {
            variant.insert("enum".into(), json!([value]));
        }
    }
    if !variants.iter().all(|variant| variant["type"] == "string" && variant["enum"].is_array()) {
        return;
    }
    let (mut values, mut meanings) = (Vec::new(), Map::new());
    for variant in variants.iter() {
        for value in variant["enum"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            values.push(Value::from(value));
            meanings.extend(variant.get("description").map(|meaning| (value.into(), meaning.clone())));
        }
    }
    schema.remove("oneOf");
    schema.insert("type".into(), "string".into());
    schema.insert("enum".into(), values.into());
    schema.insert("x-enumDescriptions".into(), meanings.into());
}

/// Makes a field optional and removes its default. The constructors of OpenAPI Generator's Go client declare a variable
/// for every other field, and call their own result `this`.
fn keep_out_of_constructors(schema: &mut Map<String, Value>, field: &str) {
    let Some(Value::Object(property)) = schema.get_mut("properties").and_then(|all| all.get_mut(field)) else { return };
    property.remove("default");
    if let Some(Value::Array(required)) = schema.get_mut("required") {
        required.retain(|name| *name != field);
    }
}

/// Names the constants of enums that share a value with a smaller enum, such as `TASK_STATE_RUNNING`. In Go, the
/// constants of all enums are in one scope.
pub fn name_clashing_constants(definitions: &mut Value) {
    let mut enums = Vec::new();
    for (name, schema) in definitions.as_object_mut().into_iter().flatten() {
        let values = schema["enum"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let constants: Vec<String> = values.map(constant_case).collect();
        enums.push((name, constants, schema));
    }
    enums.sort_by_key(|(name, constants, _)| (constants.len(), *name));
    let mut taken = BTreeSet::new();
    for (name, constants, schema) in enums {
        if constants.iter().any(|constant| taken.contains(constant)) {
            let prefix = constant_case(name);
            schema["x-enum-varnames"] = constants.iter().map(|constant| format!("{prefix}_{constant}")).collect();
        } else {
            taken.extend(constants);
        }
    }
}

/// Converts `TaskState` to `TASK_STATE`, and `on-failure` to `ON_FAILURE`.
fn constant_case(name: &str) -> String {
    let mut constant = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !constant.is_empty() {
            constant.push('_');
        }
        constant.push(if letter.is_alphanumeric() { letter.to_ascii_uppercase() } else { '_' });
    }
    constant
}

fn spell_out_any(schema: &mut Value) {
    if *schema == true {
        *schema = json!({});
    }
}

/// Gives the fields of each struct variant a definition, such as `HealthTestHttp`. Generators fail on an unnamed object
/// within a variant.
pub fn name_variant_fields(definitions: &mut Map<String, Value>) {
    let mut added = Map::new();
    for (name, schema) in definitions.iter_mut() {
        let variants = schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten();
        let tags = variants.filter_map(|variant| variant.get_mut("properties")?.as_object_mut()).flatten();
        for (tag, fields) in tags.filter(|(_, fields)| fields.get("properties").is_some()) {
            let name = format!("{name}{}", pascal_case(tag));
            let reference = json!({ "$ref": format!("#/components/schemas/{name}") });
            added.insert(name, std::mem::replace(fields, reference));
        }
    }
    for (name, schema) in added {
        let earlier = definitions.insert(name, schema);
        debug_assert!(earlier.is_none(), "a variant has the name of another type: {earlier:?}");
    }
}

fn pascal_case(snake_case: &str) -> String {
    let words = snake_case.split('_').map(str::chars);
    words.flat_map(|mut word| word.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(word)).collect()
}

/// Rewrites an enum in an envelope as one envelope per variant. Generators combine only objects with `allOf`.
pub fn distribute_over_variants(value: &mut Value, definitions: &Map<String, Value>) {
    let name = value["allOf"][0]["$ref"].as_str().and_then(|reference| reference.rsplit('/').next());
    if let Some(variants) = name.and_then(|name| definitions.get(name)?["oneOf"].as_array()) {
        let envelopes = variants.iter().map(|variant| json!({ "allOf": [variant, value["allOf"][1]] }));
        *value = json!({ "oneOf": envelopes.collect::<Vec<_>>() });
    } else if let Value::Object(fields) = value {
        fields.values_mut().for_each(|value| distribute_over_variants(value, definitions));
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

//! Tests that every field of a service has a wording, with values that are generated from the API's schema.

use schemars::{JsonSchema, schema_for};
use serde_json::json;

use super::*;
use crate::model::TaskOptions;

/// The fields that no file sets: the peer assigns them, or they follow from other fields.
const IMPLIED: [&str; 11] = [
    "address",
    "restarts",
    "schedule.since",
    "placement.image_architectures",
    "autoscale.own_cpu_millis",
    "container.templates",
    "container.mounts.docker_api",
    "container.mounts.shipped.app",
    "container.network.task.backup.created_at",
    "container.network.task.provider.expires_at",
    "container.seccomp.profile.open",
];

/// The path of a field, and two values that differ only in that field.
type Pair = (String, Value, Value);

/// Generates values for the schemas below one root.
struct Generator(Value);

impl Generator {
    fn pairs_of<T: JsonSchema>() -> Vec<Pair> {
        let generator = Self(schema_for!(T).to_value());
        generator.pairs(&generator.0)
    }

    fn resolved<'a>(&'a self, schema: &'a Value) -> &'a Value {
        schema["$ref"].as_str().map_or(schema, |path| self.0.pointer(&path[1..]).unwrap())
    }

    fn alternatives(schema: &Value) -> impl Iterator<Item = &Value> {
        let all = schema["oneOf"].as_array().or(schema["anyOf"].as_array());
        all.into_iter().flatten().filter(|one| one["type"] != "null")
    }

    /// The values of a scalar, one value of each alternative, or the smallest value of a list or an object.
    fn values(&self, schema: &Value) -> Vec<Value> {
        let schema = self.resolved(schema);
        let first = |schema: &Value| self.values(schema).remove(0);
        if let Some(constant) = schema.get("const") {
            return vec![constant.clone()];
        }
        if let Some(all) = schema["enum"].as_array() {
            return all.iter().filter(|one| !one.is_null()).cloned().collect();
        }
        match schema["type"].as_str().or(schema["type"][0].as_str()) {
            None => Self::alternatives(schema).flat_map(|one| self.values(one)).collect(),
            Some("string") if schema.get("format").is_some() => vec![json!("192.0.2.1"), json!("192.0.2.2")],
            Some("string") => vec![json!("a"), json!("b")],
            Some("integer" | "number") => vec![json!(2), json!(3)],
            Some("boolean") => vec![json!(false), json!(true)],
            Some("array") => vec![json!([first(&schema["items"])])],
            Some(_) => {
                let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
                vec![Value::Object(required.map(|key| (key.to_string(), first(&schema["properties"][key]))).collect())]
            }
        }
    }

    fn pairs(&self, schema: &Value) -> Vec<Pair> {
        let (schema, values) = (self.resolved(schema), self.values(schema));
        let mut pairs: Vec<Pair> = Self::alternatives(schema).flat_map(|one| self.pairs(one)).collect();
        for (at, one) in values.iter().enumerate() {
            pairs.extend(values[..at].iter().map(|other| (String::new(), one.clone(), other.clone())));
        }
        if let Some(items) = schema.get("items") {
            pairs.extend(self.pairs(items).into_iter().map(|(path, one, other)| (path, json!([one]), json!([other]))));
        }
        let fields = schema["properties"].as_object().into_iter().flatten().map(|(key, field)| (key.as_str(), field));
        let entry = schema.get("additionalProperties").filter(|entry| entry.is_object()).map(|entry| ("a", entry));
        for (key, field) in fields.chain(entry) {
            pairs.extend(self.pairs(field).into_iter().map(|pair| within(&values[0], key, pair)));
        }
        pairs
    }
}

/// Puts a pair's values into the field `key` of an object.
fn within(object: &Value, key: &str, (path, one, other): Pair) -> Pair {
    let [one, other] = [one, other].map(|value| {
        let mut object = object.clone();
        object[key] = value;
        object
    });
    (format!("{key}.{path}").trim_end_matches('.').into(), one, other)
}

#[test]
fn every_field_of_a_service_has_a_wording() {
    let (plain, empty) = (json!({"image": "a"}), json!({}));
    let mut pairs = Generator::pairs_of::<ServiceSpec>();
    // The schema of a service may omit the options of its tasks.
    for pair in Generator::pairs_of::<TaskOptions>() {
        pairs.push(within(&plain, "container", within(&empty, "network", within(&empty, "task", pair))));
    }
    assert!(pairs.iter().any(|(path, ..)| path == "container.health.test.https.path"), "the search is not deep");
    let settings = |value: Value| Settings::of(&serde_json::from_value(value).unwrap(), false);
    let mut unworded = BTreeSet::new();
    // Options have a field `example` in tests.
    for (path, one, other) in pairs.into_iter().filter(|(path, ..)| !path.ends_with(".example")) {
        if settings(one).changes_to(&settings(other)).is_empty() {
            unworded.insert(path);
        }
    }
    assert_eq!(unworded, IMPLIED.map(String::from).into(), "a new field needs a line in api/plan/wording");
}

#[test]
fn amounts_are_exact() {
    assert_eq!([0, 90_000, 3_600_500].map(duration), ["0s", "1m30s", "1h500ms"]);
    assert_eq!([0, 1_000, 3 << 29, 1 << 30].map(size), ["0", "1000", "1536m", "1g"]);
    assert_eq!([0, 50, 1_500, 10_000].map(|millis| decimal(millis, 3)), ["0", "0.05", "1.5", "10"]);
}

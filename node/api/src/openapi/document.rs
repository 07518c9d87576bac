//! Generates the OpenAPI description from the route table.

use rialto_protocol::api::ErrorBody;
use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::schemas;
use crate::http::authorize::Access;
use crate::routes::{self, Route};

const INTRODUCTION: &str = "Every peer serves the same API. A later version may add fields to any response.";

fn generate() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
    });
    let sections = routes::sections();
    // A type that occurs in requests and in responses gets the schema for requests, which also fits the responses.
    // Both generators see the requests first, so that they give each type the same name.
    let mut requests = settings.clone().for_deserialize().into_generator();
    let mut responses = settings.for_serialize().into_generator();
    for route in sections.iter().flat_map(|section| &section.routes) {
        (route.describe_request)(&mut Operation::new(route, "", &mut responses));
    }
    let (mut paths, mut in_envelopes) = (json!({}), Vec::new());
    for section in &sections {
        for route in &section.routes {
            let mut operation = Operation::new(route, section.name, &mut requests);
            (route.describe_request)(&mut operation);
            operation.generator = &mut responses;
            (route.describe_response)(&mut operation);
            in_envelopes.extend(operation.type_in_envelope());
            paths[route.path][route.method.as_str().to_lowercase()] = operation.fields;
        }
    }
    let error = responses.subschema_for::<ErrorBody>();
    let mut definitions: Map<String, Value> = responses.take_definitions(true);
    for (name, mut schema) in requests.take_definitions(true) {
        // An envelope adds its own fields to the object.
        if !in_envelopes.contains(&name) {
            schemas::deny_unknown_fields(&mut schema);
        }
        definitions.insert(name, schema);
    }
    schemas::name_variant_fields(&mut definitions);
    schemas::distribute_over_variants(&mut paths, &definitions);
    let tags = sections.iter().map(|section| json!({ "name": section.name, "description": section.introduction }));
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Rialto",
            "version": env!("CARGO_PKG_VERSION"),
            "description": INTRODUCTION,
            "license": { "name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE") },
        },
        "servers": [{ "url": "/", "description": "The peer that serves this description." }],
        "tags": tags.collect::<Vec<_>>(),
        // The Unix socket needs no token.
        "security": [{ "token": [] }, {}],
        "paths": paths,
        "components": {
            "schemas": definitions,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            // A generator makes a type of each component, and `Namespace` is a schema.
            "parameters": { "namespace_parameter": {
                "name": "namespace", "in": "query", "schema": { "type": "string" },
                "description": "The namespace in which the request acts.",
            }},
            "responses": { "error": { "description": "An error.", "content": { "application/json": { "schema": error } } } },
        },
    });
    schemas::tidy(&mut document);
    schemas::name_clashing_constants(&mut document["components"]["schemas"]);
    document
}

/// The description of one route, while it is being built.
pub struct Operation<'a> {
    /// An Operation Object of OpenAPI.
    pub(super) fields: Value,
    pub(super) generator: &'a mut SchemaGenerator,
}

impl<'a> Operation<'a> {
    fn new(route: &Route, section: &str, generator: &'a mut SchemaGenerator) -> Self {
        let words = route.path.split(|letter: char| !letter.is_alphanumeric());
        let words: Vec<&str> = words.filter(|word| !["", "v1"].contains(word)).collect();
        let (summary, description) = route.about.split_once(". ").unwrap_or((route.about, ""));
        let error = json!({ "$ref": "#/components/responses/error" });
        let fields = json!({
            "operationId": format!("{}_{}", route.method.as_str().to_lowercase(), words.join("_")),
            "tags": [section],
            "summary": summary.trim_end_matches('.'),
            "x-access": least_caller(route.rule.access),
            "parameters": [],
            "responses": { "4XX": error, "5XX": error },
        });
        let mut operation = Self { fields, generator };
        if !description.is_empty() {
            operation.fields["description"] = description.into();
        }
        for name in route.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}')) {
            let schema = json!({ "type": "string", "minLength": 1 });
            operation.parameter(json!({ "name": name, "in": "path", "required": true, "schema": schema }));
        }
        match route.rule.access {
            Access::Public => operation.fields["security"] = json!([]),
            Access::Cluster => {}
            _ => operation.parameter(json!({ "$ref": "#/components/parameters/namespace_parameter" })),
        }
        operation
    }

    fn parameter(&mut self, parameter: Value) {
        if let Some(parameters) = self.fields["parameters"].as_array_mut() {
            parameters.push(parameter);
        }
    }

    /// Adds a query parameter for each field of a struct.
    pub(super) fn query(&mut self, schema: fn(&mut SchemaGenerator) -> Schema) {
        let query = schema(self.generator).to_value();
        for (name, field) in query["properties"].as_object().into_iter().flatten() {
            let required = query["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
            let mut schema = schemas::without_null(field);
            let mut parameter = json!({ "name": name, "in": "query", "required": required });
            if let Some(description) = schema.as_object_mut().and_then(|schema| schema.remove("description")) {
                parameter["description"] = description;
            }
            if schema["type"] == "boolean" {
                // `?all` means `?all=true`.
                parameter["allowEmptyValue"] = true.into();
            }
            parameter["schema"] = schema;
            self.parameter(parameter);
        }
    }

    pub(super) fn body(&mut self, media_type: &str, schema: fn(&mut SchemaGenerator) -> Schema) {
        let schema = schema(self.generator);
        self.fields["requestBody"] = json!({ "required": true, "content": { media_type: { "schema": schema } } });
    }

    /// The name of the type that the response wraps in an envelope, if any.
    fn type_in_envelope(&self) -> Option<String> {
        let schema = &self.fields["responses"]["200"]["content"]["application/json"]["schema"];
        schema["allOf"][0]["$ref"].as_str()?.rsplit('/').next().map(String::from)
    }

    /// Adds a form of the successful response.
    pub(super) fn content(&mut self, media_type: &str, content: Value) {
        let success = &mut self.fields["responses"]["200"];
        success["description"] = "Success.".into();
        success["content"][media_type] = content;
    }
}

/// Names the least caller that may use a route.
fn least_caller(access: Access) -> String {
    match access {
        Access::Public => "anyone".into(),
        Access::AnyNamespace(role) => format!("{role} in any namespace"),
        Access::Namespace(role) => role.to_string(),
        Access::Cluster => "cluster administrator".into(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_committed_file_is_up_to_date() {
        let text = serde_json::to_string_pretty(&super::generate()).unwrap() + "\n";
        if std::env::var_os("RIALTO_WRITE").is_some() {
            return std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json"), text).unwrap();
        }
        let cure = "RIALTO_WRITE=1 scripts/nextest run openapi::document";
        assert!(text == crate::openapi::COMMITTED, "docs/openapi.json is out of date; regenerate it with {cure}");
    }
}

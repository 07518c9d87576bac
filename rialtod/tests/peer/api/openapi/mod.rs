//! The OpenAPI description is complete, and the reference page matches it.

mod reference;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use rialto_node::api::{openapi, routes};
use serde_json::Value;

use reference::entries;

const REGENERATE: &str = "RIALTO_WRITE=1 cargo test --workspace --test peer openapi";

/// Lists the operations with their routes, such as `GET /v1/apps`.
fn operations(document: &Value) -> impl Iterator<Item = (String, &Value)> {
    entries(&document["paths"]).flat_map(|(path, methods)| {
        entries(methods).map(move |(method, operation)| (format!("{} {path}", method.to_uppercase()), operation))
    })
}

#[test]
fn the_reference_page_is_up_to_date() {
    let text = reference::render(&openapi());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/api-reference.md");
    if std::env::var_os("RIALTO_WRITE").is_some() {
        fs::write(&path, &text).unwrap();
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|found| found == text);
    assert!(is_current, "{} is out of date; regenerate it with {REGENERATE}", path.display());
}

#[test]
fn every_route_has_one_operation_with_a_summary_and_a_response() {
    let document = openapi();
    let served: BTreeSet<String> = routes().iter().map(|(method, path)| format!("{method} {path}")).collect();
    assert_eq!(operations(&document).map(|(route, _)| route).collect::<BTreeSet<_>>(), served);
    let mut ids = BTreeSet::new();
    for (route, operation) in operations(&document) {
        assert!(ids.insert(operation["operationId"].to_string()), "{route} repeats an operation ID");
        assert_ne!(operation["summary"], "", "{route}");
        assert!(["200", "101"].iter().any(|status| operation["responses"][status].is_object()), "{route}");
    }
}

/// `schemars` numbers a second type of the same name, and that number would change with the order of the routes.
#[test]
fn no_two_types_share_a_name() {
    let document = openapi();
    let schemas = &document["components"]["schemas"];
    for (name, _) in entries(schemas) {
        let is_numbered = name.strip_suffix('2').is_some_and(|first| schemas.get(first).is_some());
        assert!(!is_numbered, "rename {name} with #[schemars(rename = \"…\")]");
    }
}

/// OpenAPI Generator's Go client has one scope for all constants, and a variable `this` in each constructor.
#[test]
fn no_name_clashes_in_a_generated_go_client() {
    let (document, mut constants) = (openapi(), BTreeSet::new());
    for (name, schema) in entries(&document["components"]["schemas"]) {
        for constant in schema.get("x-enum-varnames").unwrap_or(&schema["enum"]).as_array().into_iter().flatten() {
            assert!(constants.insert(constant.to_string().to_uppercase()), "{name} repeats {constant}");
        }
        let is_required = schema["required"].as_array().is_some_and(|fields| fields.contains(&"this".into()));
        assert!(!is_required && schema["properties"]["this"].get("default").is_none(), "{name}");
    }
}

/// Converts `get_apps_app` to `GetAppsApp`.
fn go_name(name: &str) -> String {
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.map(|word| word[..1].to_uppercase() + &word[1..]).collect()
}

/// oapi-codegen declares the types of all components and operations in one package, beside those of its client.
#[test]
fn no_two_types_share_a_name_in_the_client_of_oapi_codegen() {
    let document = openapi();
    let mut names = Vec::from(
        ["Client", "ClientInterface", "ClientOption", "ClientWithResponses", "HttpRequestDoer", "RequestEditorFn"]
            .map(String::from),
    );
    for (_, components) in entries(&document["components"]).filter(|(kind, _)| *kind != "securitySchemes") {
        names.extend(entries(components).map(|(name, _)| go_name(name)));
    }
    for (_, operation) in operations(&document) {
        let name = go_name(operation["operationId"].as_str().unwrap());
        names.extend(["Params", "Response", "JSONBody", "JSONRequestBody"].map(|suffix| format!("{name}{suffix}")));
    }

    let mut declared = BTreeSet::new();
    for name in &names {
        assert!(declared.insert(name), "two Go types would be named {name}; rename a schema or a parameter");
    }
}

/// oapi-codegen omits a type that only an extension refers to.
#[test]
fn a_standard_keyword_refers_to_the_lines_of_every_stream() {
    let document = openapi();
    let mut streams = 0;
    for (route, operation) in operations(&document) {
        let Some(stream) = operation["responses"]["200"]["content"].get("application/x-ndjson") else { continue };
        assert!(stream["x-itemSchema"].is_object(), "{route}");
        assert_eq!(stream["schema"]["contentSchema"]["items"], stream["x-itemSchema"], "{route}");
        streams += 1;
    }
    assert!(streams > 0);
}

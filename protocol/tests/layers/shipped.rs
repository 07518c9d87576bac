//! Keeps the crates in `chaos/`, with their faults, workloads and invariants, out of the programs that ship.

use std::path::Path;

use toml::{Table, Value};

/// The top-level directories whose crates only serve tests.
const NOT_SHIPPED: [&str; 3] = ["chaos", "compat", "test-support"];

fn manifest(directory: &str) -> Table {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(directory).join("Cargo.toml");
    std::fs::read_to_string(path).unwrap().parse().unwrap()
}

/// The dependencies of a manifest that are built for more than its tests and that come from `chaos/`.
fn from_chaos(manifest: &Table, workspace: &Value) -> Vec<String> {
    let targets = manifest.get("target").and_then(Value::as_table).into_iter().flat_map(Table::values);
    let sections = targets.filter_map(Value::as_table).chain([manifest]);
    let tables = sections.flat_map(|section| [section.get("dependencies"), section.get("build-dependencies")]);

    let mut found = Vec::new();
    for (name, entry) in tables.flatten().filter_map(Value::as_table).flatten() {
        let entry = if entry.get("workspace").is_some() { &workspace["dependencies"][name] } else { entry };
        let path = entry.get("path").and_then(Value::as_str).unwrap_or_default();
        if path.split('/').any(|directory| directory == "chaos") {
            found.push(name.clone());
        }
    }
    found
}

#[test]
fn no_product_crate_depends_on_chaos() {
    let workspace = &manifest(".")["workspace"];
    let members = workspace["members"].as_array().unwrap().iter().filter_map(Value::as_str);

    for member in members.filter(|member| !NOT_SHIPPED.iter().any(|top| Path::new(member).starts_with(top))) {
        let found = from_chaos(&manifest(member), workspace);
        assert!(found.is_empty(), "{member} ships, so {found:?} may only be among its dev-dependencies");
    }
}

#[test]
fn only_dev_dependencies_are_exempt() {
    let member = r#"
        dependencies = { rialto-sim.workspace = true, rialto-foresee.workspace = true, serde.workspace = true }
        dev-dependencies.rialto-chaos.workspace = true
        target."cfg(unix)".build-dependencies.volumes.path = "../chaos/volumes"
    "#;

    assert_eq!(from_chaos(&member.parse().unwrap(), &manifest(".")["workspace"]), ["volumes", "rialto-sim"]);
}

//! Keeps `chaos/` out of the product, and the daemon free of dependencies that an unrelated edit would compile again.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

fn manifest(directory: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(directory).join("Cargo.toml");
    fs::read_to_string(path).unwrap()
}

/// Returns the directory of a crate, from the workspace's table of dependencies.
fn directory_of(name: &str) -> String {
    let workspace = manifest(".");
    let row = format!("\n{name} = {{ path = \"");
    let (_, rest) = workspace.split_once(&row).unwrap_or_else(|| panic!("the workspace does not list {name}"));
    rest.split('"').next().unwrap().to_owned()
}

/// Returns the Rialto crates that a crate's manifest names, except those that only its tests need.
fn direct_dependencies(name: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut is_needed = false;
    for line in manifest(&directory_of(name)).lines() {
        if line.starts_with('[') {
            is_needed = line.ends_with("dependencies]") && !line.ends_with("dev-dependencies]");
        } else if is_needed && line.starts_with("rialto-") {
            found.push(line.split(['.', ' ']).next().unwrap().to_owned());
        }
    }
    found
}

/// Returns the Rialto crates that cargo builds before this one.
fn dependencies(name: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut unvisited = direct_dependencies(name);
    while let Some(dependency) = unvisited.pop() {
        if found.insert(dependency.clone()) {
            unvisited.extend(direct_dependencies(&dependency));
        }
    }
    found
}

#[test]
fn only_the_daemons_program_depends_on_the_cli() {
    assert!(dependencies("rialto-node").contains("rialto-cli"));
    assert!(!dependencies("rialto-node-peer").contains("rialto-cli"));
}

#[test]
fn the_driver_and_the_executor_meet_only_above_both() {
    let of_peer = dependencies("rialto-node-peer");
    assert!(of_peer.contains("rialto-node-driver") && of_peer.contains("rialto-node-executor"));

    assert!(!dependencies("rialto-node-driver").contains("rialto-node-executor"));
    assert!(!dependencies("rialto-node-executor").contains("rialto-node-driver"));
}

#[test]
fn no_product_crate_depends_on_chaos() {
    let is_in_chaos = |name: &String| Path::new(&directory_of(name)).starts_with("chaos");
    assert!(dependencies("rialto-chaos").iter().any(is_in_chaos));

    let workspace = manifest(".");
    let listed = workspace.lines().filter_map(|line| line.split_once(" = { path = "));
    let crates = listed.map(|(name, _)| name.to_owned()).filter(|name| name.starts_with("rialto-"));
    for name in crates.filter(|name| !is_in_chaos(name)) {
        let found: Vec<String> = dependencies(&name).into_iter().filter(is_in_chaos).collect();
        assert!(found.is_empty(), "{name} ships, so only its tests may depend on {found:?}");
    }
}

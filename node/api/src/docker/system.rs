//! The engine itself, and machines as the nodes of a swarm.

use std::collections::BTreeMap;

use axum::response::{IntoResponse, Response};
use rialto_protocol::api::MachineRow;
use serde_json::{Value, json};

use super::inventory::{Inventory, address_of};
use super::query::Query;
use super::swarm::version as content_version;
use crate::http::error::Problem;

/// The API version that the responses follow. A request may name any version.
const API_VERSION: &str = "1.47";
const VERSION: &str = env!("CARGO_PKG_VERSION");

pub fn ping() -> Response {
    let headers =
        [("api-version", API_VERSION), ("ostype", "linux"), ("swarm", "active/manager"), ("cache-control", "no-cache")];
    (headers, "OK").into_response()
}

pub fn version() -> Value {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    json!({
        "Platform": {"Name": "Rialto (read-only)"},
        "Version": VERSION,
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
        "Arch": architecture,
    })
}

pub fn info(inventory: &Inventory) -> Value {
    let cluster = &inventory.cluster;
    let here = cluster.machines.iter().find(|machine| machine.this);
    let (all, running) = (inventory.tasks().count(), inventory.tasks().filter(|(_, task)| task.is_running()).count());
    let swarm = json!({
        "NodeID": here.map(|machine| &machine.id),
        "NodeAddr": here.and_then(address_of),
        "LocalNodeState": "active",
        "ControlAvailable": true,
        "Nodes": cluster.machines.len(),
        "Managers": cluster.machines.iter().filter(|machine| role(machine) == "manager").count(),
        "Cluster": {"ID": cluster.id},
    });
    json!({
        "ID": cluster.id,
        "Name": here.map(|machine| &machine.name),
        "ServerVersion": VERSION,
        "OSType": "linux",
        "Architecture": std::env::consts::ARCH,
        "NCPU": here.map(|machine| machine.cpu_millis.div_ceil(1000)),
        "MemTotal": here.map(|machine| machine.memory_bytes),
        "Containers": all,
        "ContainersRunning": running,
        "ContainersStopped": all - running,
        "Swarm": swarm,
    })
}

pub fn nodes(inventory: &Inventory, query: &Query) -> Result<Value, Problem> {
    query.allow_filters(&["id", "label", "membership", "name", "node.label", "role"])?;
    let found = inventory.cluster.machines.iter().filter(|machine| {
        query.matches_identity(&machine.id, &machine.name)
            // `label` selects by the labels of a node's engine, and there are none.
            && query.has_labels("label", &BTreeMap::new())
            && query.has_labels("node.label", &machine.labels)
            && query.equals("membership", "accepted")
            && query.equals("role", role(machine))
    });
    Ok(found.map(describe).collect())
}

pub fn node(inventory: &Inventory, name: &str) -> Result<Value, Problem> {
    let all = inventory.cluster.machines.iter().map(|machine| (machine.id.as_str(), machine.name.as_str(), machine));
    super::find("node", name, all).map(describe)
}

fn role(machine: &MachineRow) -> &'static str {
    rialto_protocol::model::constraint::role(&machine.labels)
}

fn describe(machine: &MachineRow) -> Value {
    let availability = match machine.state.as_str() {
        "draining" => "drain",
        "no-executor" => "pause",
        _ => "active",
    };
    let (state, reachability) = if machine.state == "down" { ("down", "unreachable") } else { ("ready", "reachable") };
    let spec = json!({"Labels": machine.labels, "Role": role(machine), "Availability": availability});
    let resources =
        json!({"NanoCPUs": machine.cpu_millis.saturating_mul(1_000_000), "MemoryBytes": machine.memory_bytes});
    let manager = json!({"Reachability": reachability, "Addr": machine.address});
    json!({
        "ID": machine.id,
        "Version": content_version(&spec),
        "Spec": spec,
        "Description": {
            "Hostname": machine.name,
            "Platform": {"OS": "linux"},
            "Resources": resources,
            "Engine": {"EngineVersion": machine.version},
        },
        "Status": {"State": state, "Addr": address_of(machine)},
        "ManagerStatus": (role(machine) == "manager").then_some(manager),
    })
}

//! Tasks as containers.

use std::cmp::Reverse;
use std::net::SocketAddr;

use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::{Claim, ClaimState, Health};
use serde_json::{Map, Value, json};

use super::inventory::{Cluster, HOST_NETWORK, Inventory, Service, Task};
use super::query::Query;
use crate::http::error::Problem;

/// Docker's timestamp for an event that has not happened.
const NEVER: &str = "0001-01-01T00:00:00Z";

pub fn list(inventory: &Inventory, query: &Query) -> Result<Value, Problem> {
    query.allow_filters(&["ancestor", "exited", "health", "id", "label", "name", "network", "status"])?;
    let limit = query.parameter("limit").and_then(|text| text.parse::<usize>().ok()).filter(|limit| *limit > 0);
    let is_all = query.is_set("all") || query.has_filter("status") || limit.is_some();
    let is_wanted = |(service, task): &(&Service, &Task)| {
        let is_attached = |value: &str| {
            task.networks
                .iter()
                .any(|name| name == value || inventory.cluster.id_of("network", name).starts_with(value))
        };
        (is_all || task.is_running())
            && query.matches_identity(&task.container_id, &task.container_name)
            && query.has_labels("label", &task.labels)
            && query.equals("status", state(&task.claim))
            && query.equals("health", task.claim.health.word().unwrap_or("none"))
            && query.equals("ancestor", &service.spec.image)
            && query.matches("exited", |code| task.claim.exit_code.is_some_and(|own| own.to_string() == code))
            && query.matches("network", is_attached)
    };
    let mut found: Vec<(&Service, &Task)> = inventory.tasks().filter(is_wanted).collect();
    found.sort_by_key(|(_, task)| Reverse(task.claim.accepted_at));
    found.truncate(limit.unwrap_or(usize::MAX));
    Ok(found.into_iter().map(|(service, task)| summary(&inventory.cluster, service, task)).collect())
}

pub fn inspect(inventory: &Inventory, name: &str) -> Result<Value, Problem> {
    let all = inventory.tasks().map(|pair| (pair.1.container_id.as_str(), pair.1.container_name.as_str(), pair));
    let (service, task) = super::find("container", name, all)?;
    let key = |(port, protocol): &(u16, String)| format!("{port}/{protocol}");
    let binding = |host: SocketAddr| json!([{"HostIp": host.ip(), "HostPort": host.port().to_string()}]);
    let exposed: Map<String, Value> = task.ports.keys().map(|port| (key(port), json!({}))).collect();
    let bindings: Map<String, Value> =
        task.ports.iter().map(|(port, host)| (key(port), host.map_or(Value::Null, binding))).collect();
    let config = json!({
        "Image": service.spec.image,
        "Labels": task.labels,
        "ExposedPorts": exposed,
        "Env": [],
        "Tty": service.spec.container.tty,
    });
    Ok(json!({
        "Id": task.container_id,
        "Name": format!("/{}", task.container_name),
        "Created": rfc3339(task.claim.accepted_at),
        "Image": task.claim.image_digest.as_deref().unwrap_or_default(),
        "Platform": "linux",
        "State": full_state(task),
        "Config": config,
        "HostConfig": {"NetworkMode": network_mode(task)},
        "Mounts": [],
        "NetworkSettings": {"Ports": bindings, "Networks": endpoints(&inventory.cluster, task)},
    }))
}

fn summary(cluster: &Cluster, service: &Service, task: &Task) -> Value {
    let port = |((port, protocol), host): (&(u16, String), &Option<SocketAddr>)| match host {
        Some(host) => json!({"IP": host.ip(), "PrivatePort": port, "PublicPort": host.port(), "Type": protocol}),
        None => json!({"PrivatePort": port, "Type": protocol}),
    };
    json!({
        "Id": task.container_id,
        "Names": [format!("/{}", task.container_name)],
        "Image": service.spec.image,
        "ImageID": task.claim.image_digest.as_deref().unwrap_or_default(),
        "Command": "",
        "Created": task.claim.accepted_at / 1000,
        "Ports": task.ports.iter().map(port).collect::<Value>(),
        "Labels": task.labels,
        "State": state(&task.claim),
        "Status": status(&task.claim),
        "HostConfig": {"NetworkMode": network_mode(task)},
        "NetworkSettings": {"Networks": endpoints(cluster, task)},
        "Mounts": [],
    })
}

fn state(claim: &Claim) -> &'static str {
    match claim.state {
        ClaimState::Accepted | ClaimState::Starting => "created",
        ClaimState::Running => "running",
        ClaimState::Stopping => "removing",
        _ => "exited",
    }
}

/// The text in the STATUS column of `docker ps`.
fn status(claim: &Claim) -> String {
    match (claim.state, claim.health) {
        (ClaimState::Accepted | ClaimState::Starting, _) => "Created".into(),
        (ClaimState::Running, Health::None) => "Up".into(),
        (ClaimState::Running, Health::Starting) => "Up (health: starting)".into(),
        (ClaimState::Running, Health::Healthy) => "Up (healthy)".into(),
        (ClaimState::Running, Health::Unhealthy) => "Up (unhealthy)".into(),
        (ClaimState::Stopping, _) => "Removal In Progress".into(),
        _ => claim.exit_code.map_or("Exited".into(), |code| format!("Exited ({code})")),
    }
}

fn full_state(task: &Task) -> Value {
    let claim = &task.claim;
    let time = |ms: Option<u64>| ms.map_or(NEVER.into(), rfc3339);
    let mut state = json!({
        "Status": state(claim),
        "Running": task.is_running(),
        "Paused": false,
        "Restarting": false,
        "Dead": false,
        "OOMKilled": claim.oom_killed,
        "ExitCode": claim.exit_code.unwrap_or(0),
        "StartedAt": time(claim.started_at),
        "FinishedAt": time(claim.ended_at),
    });
    if let Some(health) = claim.health.word() {
        state["Health"] = json!({"Status": health, "Log": []});
    }
    state
}

/// The mode is never `host`: a client would then connect to its own machine instead of the task's.
fn network_mode(task: &Task) -> &str {
    task.networks.first().filter(|name| *name != HOST_NETWORK).map_or("default", String::as_str)
}

fn endpoints(cluster: &Cluster, task: &Task) -> Map<String, Value> {
    let address = task.address.map(|address| address.to_string()).unwrap_or_default();
    let endpoint = |name: &String| {
        let endpoint = json!({
            "NetworkID": cluster.id_of("network", name),
            "IPAddress": address,
            "IPPrefixLen": cluster.prefix_length(name, task.claim.address),
            "Aliases": [task.claim.task.service],
        });
        (name.clone(), endpoint)
    };
    task.networks.iter().map(endpoint).collect()
}

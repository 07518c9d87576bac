//! Services and tasks as those of a swarm.

use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::{Claim, ClaimState, Mode, PortSpec, ServiceSpec};
use serde_json::{Value, json};

use super::inventory::{Cluster, Inventory, RANGE_MAX, Service, Task};
use super::query::Query;
use crate::http::error::Problem;

pub fn services(inventory: &Inventory, query: &Query) -> Result<Value, Problem> {
    query.allow_filters(&["id", "label", "mode", "name"])?;
    let found = inventory.services.iter().filter(|service| {
        let mode = if service.spec.mode == Mode::Global { "global" } else { "replicated" };
        query.matches_identity(&service.id, &service.name)
            && query.has_labels("label", &service.labels)
            && query.equals("mode", mode)
    });
    Ok(found.map(|service| describe_service(&inventory.cluster, service)).collect())
}

pub fn service(inventory: &Inventory, name: &str) -> Result<Value, Problem> {
    let all = inventory.services.iter().map(|service| (service.id.as_str(), service.name.as_str(), service));
    Ok(describe_service(&inventory.cluster, super::find("service", name, all)?))
}

pub fn tasks(inventory: &Inventory, query: &Query) -> Result<Value, Problem> {
    query.allow_filters(&["desired-state", "id", "label", "name", "node", "service"])?;
    let is_on = |task: &Task, node: &str| {
        let mut machines = inventory.cluster.machines.iter();
        task.node_id.starts_with(node) || machines.any(|machine| machine.id == task.node_id && machine.name == node)
    };
    let found = inventory.tasks().filter(|(service, task)| {
        query.names("service", &service.id, &service.name)
            && query.matches_identity(&task.id, &format!("{}.{}", service.name, task.claim.task.slot))
            && query.has_labels("label", &service.labels)
            && query.equals("desired-state", desired_state(&task.claim))
            && query.matches("node", |node| is_on(task, node))
    });
    Ok(found.map(|(service, task)| describe_task(&inventory.cluster, service, task)).collect())
}

pub fn task(inventory: &Inventory, id: &str) -> Result<Value, Problem> {
    let all = inventory.tasks().map(|pair| (pair.1.id.as_str(), pair.1.id.as_str(), pair));
    let (service, task) = super::find("task", id, all)?;
    Ok(describe_task(&inventory.cluster, service, task))
}

/// The specification of a service, without its state.
pub fn service_spec(cluster: &Cluster, service: &Service) -> Value {
    let mode = match service.spec.mode {
        Mode::Global => json!({"Global": {}}),
        Mode::Replicated => json!({"Replicated": {"Replicas": service.spec.replicas}}),
    };
    json!({
        "Name": service.name,
        "Labels": service.labels,
        "TaskTemplate": template(cluster, service),
        "Mode": mode,
        "EndpointSpec": endpoint_spec(service),
    })
}

fn describe_service(cluster: &Cluster, service: &Service) -> Value {
    let count = |test: fn(&Claim) -> bool| service.tasks.iter().filter(|task| test(&task.claim)).count();
    let desired = match service.spec.mode {
        Mode::Global => count(|claim| claim.state <= ClaimState::Running),
        Mode::Replicated => service.spec.replicas as usize,
    };
    let virtual_ip = |name: &String| {
        let address = format!("{}/{}", service.spec.address?, cluster.prefix_length(name, service.spec.address));
        Some(json!({"NetworkID": cluster.id_of("network", name), "Addr": address}))
    };
    let virtual_ips: Vec<Value> = service.networks.iter().filter_map(virtual_ip).collect();
    let endpoint = endpoint_spec(service);
    let spec = service_spec(cluster, service);
    let times = || service.tasks.iter().map(|task| task.claim.accepted_at);
    json!({
        "ID": service.id,
        "Version": version(&spec),
        "CreatedAt": times().min().map(rfc3339),
        "UpdatedAt": times().max().map(rfc3339),
        "Spec": spec,
        "Endpoint": {"Spec": endpoint, "Ports": endpoint["Ports"], "VirtualIPs": virtual_ips},
        "ServiceStatus": {"RunningTasks": count(is_serving), "DesiredTasks": desired},
    })
}

/// A version that changes with the content. Clients only compare versions for equality.
pub fn version(content: &Value) -> Value {
    let hash = blake3::hash(content.to_string().as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    json!({"Index": u32::from_le_bytes([a, b, c, d])})
}

fn template(cluster: &Cluster, service: &Service) -> Value {
    let spec = &service.spec;
    let constraints: Vec<String> = spec.constraints.iter().map(ToString::to_string).collect();
    let networks: Vec<Value> =
        service.networks.iter().map(|name| json!({"Target": cluster.id_of("network", name)})).collect();
    json!({
        "ContainerSpec": {"Image": spec.image, "Labels": service.container_labels},
        "Placement": {"Constraints": constraints, "MaxReplicas": spec.placement.max_per_machine},
        "Networks": networks,
        "Runtime": "container",
    })
}

fn endpoint_spec(service: &Service) -> Value {
    json!({"Mode": "vip", "Ports": published_ports(&service.spec)})
}

/// The ports that are published under a fixed number.
fn published_ports(spec: &ServiceSpec) -> Vec<Value> {
    let describe = |port: PortSpec| {
        let (published, mode) = (port.host?, if spec.takes(&port) { "host" } else { "ingress" });
        Some(
            json!({"Protocol": port.protocol, "TargetPort": port.container, "PublishedPort": published, "PublishMode": mode}),
        )
    };
    spec.ports.iter().flat_map(|port| port.each().take(RANGE_MAX)).filter_map(describe).collect()
}

fn describe_task(cluster: &Cluster, service: &Service, task: &Task) -> Value {
    let claim = &task.claim;
    let attachment = |name: &String| {
        let network = json!({"ID": cluster.id_of("network", name), "Spec": {"Name": name}});
        let address = format!("{}/{}", task.address?, cluster.prefix_length(name, task.claim.address));
        Some(json!({"Network": network, "Addresses": [address]}))
    };
    let attachments: Vec<Value> = task.networks.iter().filter_map(attachment).collect();
    // As in Swarm, a task reports only the ports that its own machine publishes.
    let mut ports = published_ports(&service.spec);
    ports.retain(|port| port["PublishMode"] == "host");
    let changed_at = rfc3339(claim.ended_at.or(claim.started_at).unwrap_or(claim.accepted_at));
    // The reason of a failure can quote the command, so only the exit code is given.
    let error =
        claim.exit_code.filter(|_| state(claim) == "failed").map(|code| format!("task: non-zero exit ({code})"));
    let status = json!({
        "Timestamp": changed_at,
        "State": state(claim),
        "Message": claim.health.word().filter(|_| task.is_running()).unwrap_or(claim.state.word()),
        "Err": error.unwrap_or_default(),
        "ContainerStatus": {"ContainerID": task.container_id, "ExitCode": claim.exit_code.unwrap_or(0)},
        "PortStatus": {"Ports": ports},
    });
    json!({
        "ID": task.id,
        "Version": version(&status),
        "CreatedAt": rfc3339(claim.accepted_at),
        "UpdatedAt": changed_at,
        "Labels": {},
        "Spec": template(cluster, service),
        "ServiceID": service.id,
        "Slot": claim.task.slot.parse::<u32>().ok().filter(|_| service.spec.mode == Mode::Replicated).unwrap_or(0),
        "NodeID": task.node_id,
        "Status": status,
        "DesiredState": desired_state(claim),
        "NetworksAttachments": attachments,
    })
}

fn is_serving(claim: &Claim) -> bool {
    claim.state == ClaimState::Running && claim.health.serves()
}

/// In a swarm, only a task that passes its health check is `running`, and proxies rely on that.
fn state(claim: &Claim) -> &'static str {
    match claim.state {
        ClaimState::Accepted => "assigned",
        ClaimState::Running if is_serving(claim) => "running",
        ClaimState::Starting | ClaimState::Running => "starting",
        ClaimState::Exited if claim.exit_code == Some(0) => "complete",
        ClaimState::Exited | ClaimState::Failed => "failed",
        ClaimState::Stopping | ClaimState::Stopped | ClaimState::Preempted | ClaimState::Superseded => "shutdown",
    }
}

fn desired_state(claim: &Claim) -> &'static str {
    if claim.state <= ClaimState::Running { "running" } else { "shutdown" }
}

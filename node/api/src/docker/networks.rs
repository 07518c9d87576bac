//! The networks of a namespace. A task has the same address in all of its networks.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::inventory::{Cluster, Inventory, Labels};
use super::query::Query;
use crate::http::error::Problem;

const DRIVER: &str = "overlay";
const SCOPE: &str = "swarm";

pub fn list(inventory: &Inventory, query: &Query) -> Result<Value, Problem> {
    query.allow_filters(&["driver", "id", "label", "name", "scope", "type"])?;
    let matches_all = query.equals("driver", DRIVER)
        && query.equals("scope", SCOPE)
        && query.equals("type", "custom")
        && query.has_labels("label", &Labels::new());
    let found = all(inventory).into_iter().filter(|(id, name)| matches_all && query.matches_identity(id, name));
    Ok(found.map(|(_, name)| network(&inventory.cluster, name)).collect())
}

pub fn inspect(inventory: &Inventory, name: &str) -> Result<Value, Problem> {
    let all = all(inventory);
    let name = super::find("network", name, all.iter().map(|(id, name)| (id.as_str(), *name, *name)))?;
    Ok(network(&inventory.cluster, name))
}

/// The ID and the name of each network that is in use.
fn all(inventory: &Inventory) -> Vec<(String, &str)> {
    let of_services = inventory.services.iter().flat_map(|service| &service.networks);
    let of_tasks = inventory.tasks().flat_map(|(_, task)| &task.networks);
    let names: BTreeSet<&str> = of_services.chain(of_tasks).map(String::as_str).collect();
    names.into_iter().map(|name| (inventory.cluster.id_of("network", name), name)).collect()
}

fn network(cluster: &Cluster, name: &str) -> Value {
    let subnets: Vec<Value> = cluster.blocks(name).iter().map(|block| json!({"Subnet": block.to_string()})).collect();
    json!({
        "Id": cluster.id_of("network", name),
        "Name": name,
        "Scope": SCOPE,
        "Driver": DRIVER,
        "IPAM": {"Driver": "default", "Config": subnets},
        "Ingress": false,
        "Labels": {},
    })
}

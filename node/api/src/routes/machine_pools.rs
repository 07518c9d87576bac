//! The part of the route table that concerns machine pools.

use super::route::{Section, delete, get, post, put};
use super::table::CLUSTER;
use crate::machine_pools;

pub fn section() -> Section {
    let introduction = "Machines that are created and deleted with the demand. See [Machine pools](clusters/pools.md).";
    let routes = vec![
        get("/v1/pools", CLUSTER, machine_pools::list).about("List the pools, with their machines and problems."),
        post("/v1/pools", CLUSTER, machine_pools::create).about("Create a pool."),
        get("/v1/pools/{name}", CLUSTER, machine_pools::one).about("Get a pool."),
        put("/v1/pools/{name}", CLUSTER, machine_pools::replace)
            .about("Replace a pool's definition. That also cancels its removal."),
        delete("/v1/pools/{name}", CLUSTER, machine_pools::remove).about(
            "Remove a pool. It stays in the list until it has deleted its machines. The response lists the pools.",
        ),
        post("/v1/pools/{name}/register", CLUSTER, machine_pools::register)
            .for_peers()
            .about("Read or swap a pool's register at this voter. Only peers may."),
    ];
    Section { name: "Machine pools", introduction, routes }
}

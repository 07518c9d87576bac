//! After the faults end, no two tasks share an address and no two machines share a subnet. The ranges of each
//! machine cover the subnets of all.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::Subnet;

use super::settles::{DIFFERENCES_MAX, honest, look};
use crate::World;

/// Lists the violations.
pub fn shared(world: &World) -> Vec<String> {
    let mut found = Vec::new();
    let mut subnets: BTreeMap<Subnet, usize> = BTreeMap::new();
    let mut tasks: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
    let views: Vec<_> = honest(world).filter_map(|at| Some((at, look(world, at)?))).collect();
    let networks: Vec<_> = views.iter().map(|(at, view)| (*at, view.network_machines())).collect();
    for ((at, view), (_, network)) in views.iter().zip(&networks) {
        let Some((_, own)) = network.own else {
            found.push(format!("m{at} has no subnet"));
            continue;
        };
        if let Some(other) = subnets.insert(own, *at) {
            found.push(format!("m{other} and m{at} both have the subnet {own}"));
        }
        for task in view.network_apps(None).into_values().flat_map(|app| app.here) {
            if !own.contains(task.address) {
                found.push(format!("m{at} has a task at {}, outside of {own}", task.address));
            }
            if let Some(other) = tasks.insert(task.address, format!("m{at}'s {}", task.claim)) {
                found.push(format!("{other} and m{at}'s {} both have the address {}", task.claim, task.address));
            }
        }
        let all = network.others.iter().map(|machine| machine.subnet).chain([own]);
        for subnet in all.filter(|subnet| !network.ranges().is_some_and(|ranges| ranges.has(*subnet))) {
            found.push(format!("the ranges of m{at} do not cover the subnet {subnet}"));
        }
        // Every peer must also know the subnet that each other peer uses.
        let said: BTreeMap<PeerId, Subnet> =
            network.others.iter().map(|machine| (machine.peer, machine.subnet)).collect();
        for (other, is) in networks.iter().filter(|(other, _)| other != at) {
            if is.own.is_some_and(|(_, is)| said.get(&world.machines[*other].id) != Some(&is)) {
                found.push(format!("m{at} has the wrong subnet for m{other}"));
            }
        }
    }
    found.truncate(DIFFERENCES_MAX);
    found
}

//! The loss of a whole site: its machines, and its share of the lock group's votes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rialto_protocol::api::listed;
use rialto_protocol::model::Machine as Described;

use super::ForeseeError;
use crate::engine::Leases;
use crate::engine::machine::Machine;
use crate::world::World;

/// Starts an entry of [`WhatIf::lose`](super::WhatIf::lose) that names a site.
pub const SITE_PREFIX: &str = "site=";

fn site_of(machine: &Machine) -> &str {
    machine.labels.get(Described::SITE_LABEL).map_or(Described::DEFAULT_SITE, String::as_str)
}

/// The live machines of a site, including those that the forecast adds.
pub(super) fn machines_in(world: &World, site: &str) -> Result<Vec<usize>, ForeseeError> {
    let members = || world.machines.iter().enumerate().filter(|(_, machine)| machine.own.is_some());
    let Some((_, first)) = members().find(|(_, machine)| site_of(machine) == site) else {
        let mut known: Vec<String> =
            members().map(|(_, one)| format!("{} (site {})", one.name, site_of(one))).collect();
        known.sort();
        return Err(ForeseeError::NoMachine(format!("in site {site}"), listed(known)));
    };
    let live: Vec<usize> = members().filter(|(_, one)| site_of(one) == site && !one.dead).map(|(at, _)| at).collect();
    if live.is_empty() { Err(ForeseeError::Down(first.name.clone())) } else { Ok(live) }
}

/// Spreads the votes over the sites as the lock group does, with the remainder in the largest ones. A snapshot does not
/// name the voters, so a site that is lost wins a tie, which is the worse case.
pub(super) fn spread_votes(world: &mut World, lose: &[usize]) {
    let members = world.lock_voters();
    let mut sites: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    members.iter().for_each(|at| sites.entry(site_of(&world.machines[*at])).or_default().push(*at));
    if sites.len() < 2 || members.len() < 3 {
        return;
    }
    let mut seats = Vec::new();
    for machines in sites.values() {
        let seat = |(round, at): (usize, &usize)| (round, Reverse(machines.len()), !lose.contains(at), *at);
        seats.extend(machines.iter().enumerate().map(seat));
    }
    seats.sort_unstable();
    let count = if members.len() < 5 { 3 } else { 5 };
    world.locks.voters = Some(seats.into_iter().take(count).map(|(.., at)| at).collect());
}

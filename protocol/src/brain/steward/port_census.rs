//! Collects what the machines have reported on a published port.
//!
//! Every machine reports a port that it cannot bind. Only a few, the port's *witnesses*, also report a success, so a deploy
//! writes as many records in a large cluster as in a small one. Each peer finds the witnesses from the ledger.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::base::codec::decode;
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::ledger::index::settings::Owners;
use crate::membership::State;
use crate::model::port_report::{PortReport, PortState, key_of};
use crate::model::ports::HostPorts;
use crate::steward::judge::PortCensus;
use crate::wire::PROTOCOL_V6;

const WITNESSES: usize = 16;

/// The machines that must report on an ingress port. One that cannot bind it makes room for the next, so that a machine
/// that can is always heard.
pub(crate) fn port_witnesses(env: &Env, ports: &HostPorts) -> Vec<PeerId> {
    let reports = env.state.index().reports.get(&key_of(ports));
    let is_blocked = |peer: &PeerId| report_of(reports, peer).is_some_and(|report| report.state == PortState::Blocked);
    env.peers.members().live().filter(|peer| is_reporting(env, peer) && !is_blocked(peer)).take(WITNESSES).collect()
}

/// `hosts` are the machines that publish a port in host mode. It is `None` for an ingress port.
pub(super) fn port_census(env: &Env, ports: &HostPorts, hosts: Option<&BTreeSet<PeerId>>) -> PortCensus {
    let index = env.state.index();
    let name_of = |peer: &PeerId| index.machines.get(peer).map(|machine| machine.name.clone()).unwrap_or_default();
    let is_concerned = |peer: &PeerId| hosts.is_none_or(|hosts| hosts.contains(peer));
    let reports = index.reports.get(&key_of(ports));

    // The report of a machine that is down says nothing about the present.
    let mut census = PortCensus::default();
    for peer in reports.into_iter().flat_map(|owners| owners.keys()) {
        if is_concerned(peer) && is_reporting(env, peer) {
            census.reports.extend(report_of(reports, peer).map(|report| (name_of(peer), report)));
        }
    }
    census.reports.order_by(|one, other| one.0.cmp(&other.0));

    let asked = match hosts {
        Some(hosts) => hosts.iter().copied().filter(|peer| is_reporting(env, peer)).collect(),
        None => port_witnesses(env, ports),
    };
    census.awaited = asked.iter().filter(|peer| report_of(reports, peer).is_none()).map(name_of).collect();

    // The rest matters only if the port may be closed everywhere, and takes a pass over all machines.
    if census.reports.is_empty() || census.is_bound() {
        return census;
    }
    for (peer, _) in index.machines.iter() {
        if !is_concerned(peer) || index.departed.contains_key(peer) || !has_subnet(env, peer) {
            continue;
        }
        let is_candidate = match ports.ip {
            Some(ip) if !ip.is_loopback() && !ip.is_unspecified() => may_have(env, peer, ip),
            _ => is_alive(env, peer),
        };
        if is_candidate && !is_reporting(env, peer) {
            census.unknown.push(name_of(peer));
        }
    }
    census
}

fn report_of(reports: Option<&Owners>, peer: &PeerId) -> Option<PortReport> {
    decode(reports?.get(peer)?.value.as_deref()?).ok()
}

/// Whether a machine reports on its ports at present. Only a daemon that runs a task network lists its addresses.
fn is_reporting(env: &Env, peer: &PeerId) -> bool {
    env.state.index().listeners.contains_key(peer)
        && has_subnet(env, peer)
        && is_alive(env, peer)
        && env.state.supports(peer, PROTOCOL_V6)
}

fn is_alive(env: &Env, peer: &PeerId) -> bool {
    env.peers.members().state(peer) == State::Alive
}

fn has_subnet(env: &Env, peer: &PeerId) -> bool {
    let network = env.state.index().machines.get(peer).and_then(|machine| machine.network);
    network.is_some_and(|network| network.subnet.is_some())
}

/// Whether a machine may have an address. Machines list only their IPv4 addresses.
fn may_have(env: &Env, peer: &PeerId, ip: IpAddr) -> bool {
    match (ip, env.state.index().listeners.get(peer)) {
        (IpAddr::V4(ip), Some(listeners)) => listeners.addresses.contains(&ip),
        _ => true,
    }
}

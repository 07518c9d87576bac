//! Task addresses and published ports. Each machine's tasks use one subnet of the cluster's range, chosen by a hash of
//! its identity.
//!
//! There is no allocator. A machine takes the first subnet that no known machine has, and publishes it in its record.
//! If two machines take the same subnet, the one admitted first keeps it; the lower identity breaks a tie. Every peer
//! reaches the same result, and a joining machine never displaces one that runs tasks. The loser picks another subnet
//! and restarts any tasks that it has started.
//!
//! A machine that finds the range full takes a subnet of the overflow range in the same way. It keeps that subnet even
//! if one of the task range becomes free.
//!
//! # Invariants
//!
//! - A machine takes an overflow subnet only if all machines with a subnet share its setting and report no conflict.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use super::ResourceState;
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::context::{Context, Urgency};
use crate::brain::env::Env;
use crate::brain::state::{OVERFLOW_FEATURE, State};
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::market::bidder::PORTS;
use crate::model::app::NAMESPACE;
use crate::model::network::{OverflowSetting, stable_number};
use crate::model::ports::{Holders, HostPorts};
use crate::model::{AppSpec, Executor, NetworkMode, Range, Ranges, Subnet, TaskNetwork};
use crate::wire::PROTOCOL_SAFETY;

impl ResourceState {
    /// At startup, takes the overflow range from this machine's record.
    pub(in crate::brain) fn restore(&mut self, cx: &Context, state: &State) {
        self.overflow = state.index().overflow_setting(&cx.me());
    }

    /// Adopts this machine's overflow range. The subnet step of the same tick publishes it.
    pub(in crate::brain) fn set_overflow(
        &mut self,
        env: &mut Env,
        request: u64,
        setting: OverflowSetting,
    ) -> Result<(), RequestError> {
        self.overflow = setting;
        env.dirty.mark_subnets();
        env.cx.emit(Action::Reply { request, reply: Ok(Reply::Done) });
        Ok(())
    }

    /// Makes sure that this machine owns its subnet, whenever subnet ownership may have changed.
    pub(in crate::brain) fn subnets_tick(&self, env: &mut Env, agent: &mut Agent) {
        if !env.dirty.take_subnets() {
            return;
        }
        let Some(mut machine) = env.own_machine() else { return };
        if env.state.index().overflow_setting(&env.cx.me()) != self.overflow {
            env.write_and_apply(Kind::OVERFLOW, "", Some(encode(&self.overflow)), Urgency::Now);
        }
        let found = agent.task_range().map(|range| (range, self.subnet_in(env, range)));
        let network = found.as_ref().map(|(range, found)| TaskNetwork { range: *range, subnet: found.clone().ok() });
        if machine.network != network {
            let name = machine.name.clone();
            match found {
                Some((range, Ok(subnet))) => {
                    if !range.has(subnet) {
                        env.raise_floor(PROTOCOL_SAFETY, OVERFLOW_FEATURE);
                    }
                    env.cx.note_here("subnet", name.clone(), format!("tasks on {name} use subnet {subnet}"));
                }
                Some((_, Err(reason))) => {
                    env.cx.note_here("subnet", name.clone(), format!("no subnet is free for {name}: {reason}"));
                }
                None => {}
            }
            machine.network = network;
            agent.write_machine(env, machine);
        }
        agent.leave_lost_addresses(env, network.and_then(|network| network.subnet));
    }

    /// The subnet that this machine has or should take, or the reason why there is none.
    fn subnet_in(&self, env: &Env, range: Range) -> Result<Subnet, String> {
        let held = env.state.index().machines.get(&env.cx.me()).and_then(|machine| machine.network?.subnet);
        let is_own = |held: &Subnet| {
            env.cx.has(InjectedBug::KeepSubnet) || env.state.index().owner_of(*held) == Some(env.cx.me())
        };
        let ranges = Ranges::new(range, self.overflow.range);
        held.filter(|held| ranges.has(*held) && is_own(held))
            .map_or_else(|| env.state.subnet_for(&env.cx.me(), range), Ok)
    }
}

/// Assigns a virtual address to each service. A service keeps the address that it already has, unless the stable
/// addresses of its replicas do not fit after it.
pub(in crate::brain) fn with_addresses(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    let own = env.state.index().machines.get(&env.cx.me());
    let range = own.filter(|own| own.executor == Executor::Container).and_then(|own| own.network);
    let before = env.state.documents().get(app).map(|document| document.spec.clone());
    let single_run = spec.single_run;
    let mut given: Vec<RangeInclusive<u32>> = Vec::new();
    for (name, service) in &mut spec.services {
        service.address = None;
        let Some(TaskNetwork { range, .. }) = range else { continue };
        if single_run || service.network_mode == NetworkMode::Host || service.container.network.is_unattached() {
            continue;
        }
        let held = before.as_ref().and_then(|before| before.services.get(name)?.address);
        let key = format!("{}/{}/{name}", app.namespace, app.name);
        let begin = stable_number("rialto service 1", key.as_bytes());
        let step = service.addresses_from(Ipv4Addr::UNSPECIFIED).count() as u64;
        let probes = (0..PROBES_MAX).map(|n| range.service(begin.wrapping_add(n * step)));
        let mut wanted = held.filter(|held| range.is_service(*held)).into_iter().chain(probes);
        let address = wanted.find(|address| {
            let block = service.addresses_from(*address);
            range.is_service(Ipv4Addr::from_bits(*block.end()))
                && !given.iter().any(|other| overlap(other, &block))
                && !is_given(env, app, name, &block)
        });
        service.address = address;
        given.extend(address.map(|address| service.addresses_from(address)));
    }
    spec
}

/// Whether any other service, or one of its replicas, has one of these virtual addresses.
fn is_given(env: &Env, app: &AppId, service: &str, block: &RangeInclusive<u32>) -> bool {
    env.state.apps_near_addresses(block).into_iter().filter(|(_, document)| !document.deleted).any(
        |(other, document)| {
            document.spec.services.iter().any(|(name, one)| {
                one.address.is_some_and(|address| overlap(&one.addresses_from(address), block))
                    && (other != app || name != service)
            })
        },
    )
}

/// Describes a conflict over a published port, either within the app or with another app.
pub(in crate::brain) fn port_clash(env: &Env, app: &AppId, spec: &AppSpec) -> Option<String> {
    let mine: Vec<_> = spec.services.iter().flat_map(|(name, one)| ports(one).map(move |port| (name, port))).collect();
    if mine.is_empty() {
        // Fast path: most apps publish no port, and there may be thousands of apps.
        return None;
    }
    if let Some(clash) = own_port_clash(spec) {
        return Some(clash);
    }
    let tunnel = mine.iter().find(|(_, (port, _))| port.overlaps(&HostPorts::one(TUNNEL_PORT, "udp")));
    if let Some((name, _)) = tunnel.filter(|_| app.namespace != crate::model::app::NAMESPACE) {
        return Some(format!(
            "port {TUNNEL_PORT}/udp of {name} is reserved for the tunnels between machines; choose another port"
        ));
    }
    // Such a range would take the traffic of other namespaces' tasks.
    let covers_assigned = |port: &HostPorts| {
        port.following > 0 && port.first <= *PORTS.end() && port.first.saturating_add(port.following) >= *PORTS.start()
    };
    let wide = mine.iter().find(|(_, (port, everywhere))| *everywhere && covers_assigned(port));
    if let Some((name, (port, _))) = wide.filter(|_| app.namespace != crate::model::app::NAMESPACE) {
        return Some(format!(
            "the range {port} of {name} overlaps {}-{}, from which machines assign ports; choose another range",
            PORTS.start(),
            PORTS.end()
        ));
    }
    for (other, published) in publishers(env).filter(|(other, _)| *other != app) {
        for (theirs, service) in &published.services {
            // Two ports conflict only if at least one is published on every machine.
            let taken: Vec<_> = ports(service).collect();
            for (name, (port, everywhere)) in &mine {
                if taken.iter().any(|(taken, all)| (*all || *everywhere) && taken.overlaps(port)) {
                    let by = match other.namespace == app.namespace {
                        true => format!("app {} (service {theirs})", other.name),
                        false => OTHER_NAMESPACE.into(),
                    };
                    return Some(format!("port {port} of {name} is already published by {by}; choose another port"));
                }
            }
        }
    }
    None
}

/// Warnings about ports that several services publish because they were deployed concurrently. The first service by
/// name gets the port on every machine, even where another task wants it on its own machine only.
///
/// With `only`, the warnings are those that concern this namespace, and name nothing of another one.
pub(crate) fn shared_ports(env: &Env, only: Option<&str>) -> Vec<String> {
    const WARNINGS_MAX: usize = 5;
    // Without task networking, each task listens on its machine's address and receives the connections made to it.
    if env.state.index().machines.values().all(|machine| machine.network.is_none()) {
        return Vec::new();
    }
    let published = publishers(env).flat_map(|(app, spec)| {
        // A service on the host network binds its ports itself, so nothing is forwarded to it.
        let services = spec.services.iter().filter(|(_, service)| service.network_mode == NetworkMode::Task);
        services.flat_map(move |(name, service)| {
            let publisher = [app.namespace.as_str(), app.name.as_str(), name.as_str()];
            ports(service).map(move |(port, everywhere)| (everywhere, port, publisher))
        })
    });
    let (open, lent): (Vec<_>, Vec<_>) = published.partition(|(everywhere, ..)| *everywhere);
    let mut holders = Holders::default();
    let warnings = open.into_iter().chain(lent).filter_map(|(everywhere, port, publisher)| {
        let Some(holder) = holders.of(&port).copied() else {
            if everywhere {
                holders.add(port, publisher);
            }
            return None;
        };
        let is_shown = only.is_none_or(|only| holder[0] == only || publisher[0] == only);
        (holder != publisher && is_shown).then(|| {
            let [one, other] = [holder, publisher].map(|[namespace, app, service]| match only {
                Some(only) if only != namespace => OTHER_NAMESPACE.into(),
                None if namespace != NAMESPACE => format!("{app}.{service} in namespace {namespace}"),
                _ => format!("{app}.{service}"),
            });
            format!("port {port} is published by {one} and {other}: connections go to {one}; change one of them")
        })
    });
    warnings.take(WARNINGS_MAX).collect()
}

/// The apps that use their ports, in name order. Finished single runs are excluded.
pub(super) fn publishers(env: &Env) -> impl Iterator<Item = (&AppId, &AppSpec)> {
    let living = env.state.apps_with_host_ports().into_iter().filter(|(_, document)| !document.deleted);
    let busy = living.filter(|(_, document)| !document.spec.single_run || !document.has_outcomes());
    busy.map(|(app, document)| (app, &*document.spec))
}

/// The UDP port of VXLAN. A task that published it would receive the tunnel packets of all namespaces.
const TUNNEL_PORT: u16 = 4789;
/// Stands for a service that the user may not see.
const OTHER_NAMESPACE: &str = "another namespace";

/// Maximum number of virtual addresses tried for one service.
const PROBES_MAX: u64 = 4_096;

/// A service's fixed host ports, each with whether it is published on every machine.
fn ports(service: &crate::model::ServiceSpec) -> impl Iterator<Item = (HostPorts, bool)> {
    service.ports.iter().filter_map(move |port| Some((port.host_ports()?, !service.takes(port))))
}

/// Describes a port that two services of the app both publish on every machine.
pub(in crate::brain) fn own_port_clash(spec: &AppSpec) -> Option<String> {
    let mine: Vec<_> = spec.services.iter().flat_map(|(name, one)| ports(one).map(move |port| (name, port))).collect();
    let mut seen = Holders::default();
    for (name, (port, _)) in mine.iter().filter(|(_, (_, everywhere))| *everywhere) {
        if let Some(other) = seen.of(port) {
            return Some(format!("port {port} is published by both {other} and {name}; change one of them"));
        }
        seen.add(port.clone(), name);
    }
    None
}

fn overlap(one: &RangeInclusive<u32>, other: &RangeInclusive<u32>) -> bool {
    one.start() <= other.end() && other.start() <= one.end()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use super::*;
    use crate::Restored;
    use crate::base::ids::{ClaimId, TaskId};
    use crate::brain::Brain;
    use crate::brain::test_support::{app, founder};
    use crate::event::{Description, Event, Request};
    use crate::ledger::document::EditorId;
    use crate::ledger::record::{Proof, Record, RecordKey, SCHEMA, Signature, Stored};
    use crate::ledger::{Document, Edit};
    use crate::model::{Claim, ClaimState, PortMode, PortSpec, Resources, ServiceSpec};

    fn describe(brain: &mut Brain, network: Option<Range>) {
        let description = Description {
            name: "m1".into(),
            addresses: Vec::new(),
            labels: Default::default(),
            capacity: Resources::default(),
            allows: Vec::new(),
            version: String::new(),
            executor: Executor::Container,
            network,
        };
        brain.handle(brain.env.cx.now(), Event::Request { id: 1, request: Request::Describe(description) });
    }

    /// Restarts the peer with this claim in its store.
    fn restarted(brain: &Brain, claim: &Claim) -> Brain {
        let values = [
            (
                Kind::ADMISSION,
                brain.env.cx.me().hex(),
                encode(&brain.env.state.index().admissions[&brain.env.cx.me()].1),
            ),
            (Kind::MACHINE, String::new(), encode(&brain.env.own_machine().unwrap())),
            (Kind::CLAIM, claim.id.hex(), encode(claim)),
        ];
        let stored = |(seq, (kind, id, value)): (u64, (Kind, String, Vec<u8>))| {
            let key = RecordKey { kind, id: id.into() };
            let record = Record { owner: brain.env.cx.me(), key, seq, stamp: 0, schema: SCHEMA, value: Some(value) };
            let proof = Proof { prev: 0, path: Vec::new(), signature: Signature([0; 64]) };
            Arc::new(Stored::new(Arc::new(record), proof))
        };
        let records = (1..).zip(values).map(stored).collect();
        Brain::new(brain.env.cx.config().clone(), Restored { records, ..Restored::default() }, brain.env.cx.now()).0
    }

    #[test]
    fn restart_keeps_the_subnet_and_its_tasks() {
        let mut brain = founder();
        describe(&mut brain, Some(Range::DEFAULT));
        let network = brain.env.own_machine().unwrap().network;
        let subnet = network.and_then(|network| network.subnet).unwrap();
        let (state, address) = (ClaimState::Running, subnet.tasks_after(None).next());
        let task = TaskId { app: app("shop"), service: "web".into(), slot: "1".into() };
        let claim = Claim { id: ClaimId([1; 16]), task, state, address, ..Claim::default() };
        let mut brain = restarted(&brain, &claim);
        let state = |brain: &Brain| brain.agent.bidder().claims[&claim.id].claim.state;
        assert_eq!((brain.env.own_machine().unwrap().network, state(&brain)), (network, ClaimState::Running));
        for (range, expected) in [(Some(Range::DEFAULT), ClaimState::Running), (None, ClaimState::Stopping)] {
            describe(&mut brain, range);
            assert_eq!(state(&brain), expected, "{range:?}");
        }
    }

    #[test]
    fn port_conflict_is_reported_in_favour_of_the_first_name() {
        let publishes = |(name, protocol): (&str, &str)| {
            let mode = if name == "lent" { PortMode::Host } else { PortMode::Ingress };
            let port = PortSpec { host: Some(8080), protocol: protocol.into(), mode, ..PortSpec::default() };
            (name.to_string(), ServiceSpec { ports: vec![port], ..ServiceSpec::default() })
        };
        let warning = |other: &str| {
            let (port, hint) = ("port 8080/tcp is published by", "change one of them");
            format!("{port} bank.api and {other}: connections go to bank.api; {hint}")
        };
        let all = vec![warning("bank.web"), warning("shop.web"), warning("a-door.lent")];
        for (range, expected) in [(Some(Range::DEFAULT), all), (None, vec![])] {
            let mut brain = founder();
            describe(&mut brain, range);
            for (name, services, single_run) in [
                ("a-door", vec![("lent", "tcp")], false),
                ("a-run", vec![("run", "tcp")], true),
                ("bank", vec![("api", "tcp"), ("names", "udp"), ("web", "tcp")], false),
                ("shop", vec![("web", "tcp")], false),
            ] {
                let services = services.into_iter().map(publishes).collect();
                let mut document = Document::new(app(name));
                document.edit(EditorId::new(&brain.env.cx.me(), 1), &Edit::Spec(AppSpec { services, single_run }));
                // Each app has an outcome, but only a single run is finished by that.
                document.expand().insert("run".into(), BTreeMap::new());
                brain.env.state.insert_document(document);
            }
            assert_eq!(brain.view(brain.env.cx.now()).remarks(), expected, "{range:?}");
        }
    }
}

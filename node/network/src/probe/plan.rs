//! Chooses the addresses of a run's probes, and the connections that they attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::{Range as Span, RangeInclusive};
use std::time::Duration;

use rialto_data::base::ids::{ClaimId, PeerId};
use rialto_data::base::time::wait_ms;
use rialto_data::model::desired_network::{AppNet, ServiceNet, TaskNet};
use rialto_data::model::{Range, Subnet};
use serde::{Deserialize, Serialize};

use super::{Member, PathTo};

/// The most machines in one run.
pub const MACHINES_MAX: usize = 8;
/// The most ports of apps that are tested on one machine.
pub(super) const APP_PORTS_MAX: usize = 16;
/// The most attempts of one run. Each has a source port of its own, which identifies its packets.
pub(super) const ATTEMPTS_MAX: u16 = 512;
/// The ports that probes publish. They lie between the ports that tasks are given and the kernel's ephemeral ports.
const PUBLISHED_PORTS: Span<u16> = 30_000..32_768;
/// The first source ports of a run. They lie above the kernel's ephemeral ports.
const SOURCE_PORTS: Span<u16> = 61_000..u16::MAX - ATTEMPTS_MAX;
const DNS_PORT: u16 = 53;

/// The addresses of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    /// A random ID in hexadecimal.
    pub(super) run: String,
    pub(super) probes: Vec<Probe>,
    /// An address of a subnet that no machine has, for [`Origin::RemoteTask`].
    pub(super) remote_task: Option<Ipv4Addr>,
    first_source_port: u16,
    /// The longest round trip from the coordinator to another machine.
    #[serde(default)]
    round_trip_ms: u64,
}

/// The addresses of one machine's probe.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Probe {
    /// The machine's ID in hexadecimal.
    pub machine: String,
    pub address: Ipv4Addr,
    pub service: Ipv4Addr,
    /// The port at which it listens, and which every machine of the run publishes.
    pub port: u16,
}

/// One connection or query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub(super) kind: Kind,
    pub(super) origin: Origin,
    pub(super) source_port: u16,
    pub(super) target: SocketAddr,
    /// The machines that it passes, as positions among the members. The first one makes the attempt.
    #[serde(skip)]
    pub(super) route: Vec<usize>,
}

/// What an attempt tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    NameOverUdp,
    NameOverTcp,
    TaskAddress,
    ServiceAddress,
    ProbePort,
    AppPort,
    PeerPort,
    /// A connection between two neighbours of a machine. It should fail.
    Transit,
}

/// The network namespace in which an attempt starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Origin {
    Probe,
    Machine,
    /// A stand-in for a host on one of the machine's networks.
    Neighbour,
    /// A stand-in for a task on another machine.
    RemoteTask,
}

/// The link-local addresses of a run's stand-ins.
pub(super) struct Neighbourhood {
    /// The machine's address on their links.
    pub gateway: Ipv4Addr,
    pub client: Ipv4Addr,
    pub server: Ipv4Addr,
}

impl Plan {
    /// Chooses addresses and ports that `apps` do not use. A machine without a free task address gets no probe.
    /// `subnets` lists the subnets of all machines.
    pub fn new(
        seed: [u8; 16],
        range: Range,
        machines: &[(PeerId, Subnet)],
        subnets: &BTreeSet<Subnet>,
        apps: &BTreeMap<String, AppNet>,
    ) -> Self {
        let run = blake3::hash(&seed).to_hex()[..12].to_string();
        let services = || apps.values().flat_map(|app| &app.services);
        let mut used: BTreeSet<Ipv4Addr> = services().filter_map(|service| service.address).collect();
        used.extend(apps.values().flat_map(|app| app.members.values()).flatten());
        let mut ports: BTreeSet<u16> =
            services().flat_map(crate::ingress::of_service).flat_map(|(ports, _)| ports.numbers()).collect();
        let mut probes = Vec::new();
        for (peer, subnet) in machines.iter().take(MACHINES_MAX) {
            let machine = peer.hex();
            let random = draw(&run, &machine);
            let last = subnet.tasks_after(None).nth(random as usize % Subnet::tasks());
            let address = subnet.tasks_after(last).find(|address| !used.contains(address));
            let mut candidates = (0..=used.len() as u64).map(|step| range.service(random + step));
            let service = candidates.find(|address| !used.contains(address));
            let port = from_random(PUBLISHED_PORTS, random).find(|port| !ports.contains(port));
            if let (Some(address), Some(service), Some(port)) = (address, service, port) {
                used.insert(service);
                ports.insert(port);
                probes.push(Probe { machine, address, service, port });
            }
        }
        let random = draw(&run, "");
        let mut candidates = (0..u64::from(range.subnets())).map(|step| range.subnet(random + step));
        let unused = candidates.find(|subnet| !subnets.contains(subnet));
        let remote_task = unused.and_then(|subnet| subnet.tasks_after(None).nth(random as usize % Subnet::tasks()));
        let first_source_port = from_random(SOURCE_PORTS, random).next().unwrap_or(SOURCE_PORTS.start);
        Self { run, probes, remote_task, first_source_port, round_trip_ms: 0 }
    }

    pub fn with_round_trip_ms(self, round_trip_ms: u64) -> Self {
        Self { round_trip_ms, ..self }
    }

    /// The time that each wait for another machine gets beyond that on a local network. An attempt may need a handshake
    /// of the tunnel, and pass two relays.
    pub fn slack(&self) -> Duration {
        Duration::from_millis(wait_ms(0, 6, self.round_trip_ms))
    }

    /// The ID of the run.
    pub fn run(&self) -> &str {
        &self.run
    }

    /// Whether a plan from another peer is within the limits. Its ID becomes a part of names in the kernel.
    pub(super) fn is_valid(&self) -> bool {
        let is_id = self.run.len() == 12 && self.run.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id && self.probes.len() <= MACHINES_MAX && SOURCE_PORTS.contains(&self.first_source_port)
    }

    pub(super) fn probe_of(&self, machine: &PeerId) -> Option<&Probe> {
        self.probes.iter().find(|probe| probe.machine == machine.hex())
    }

    /// The ID under which the task network knows each probe of the run.
    pub(super) fn claim(&self) -> ClaimId {
        ClaimId(std::array::from_fn(|at| blake3::hash(self.run.as_bytes()).as_bytes()[at]))
    }

    /// The name that each probe resolves to the address of its own service.
    pub(super) fn service_name(&self) -> String {
        format!("probe-{}.doctor.rialto.internal", self.run)
    }

    pub(super) fn source_ports(&self) -> RangeInclusive<u16> {
        self.first_source_port..=self.first_source_port + (ATTEMPTS_MAX - 1)
    }

    pub(super) fn neighbourhood(&self) -> Neighbourhood {
        // Clouds use link-local addresses in the blocks 0, 169 and 170 for their own services.
        let random = draw(&self.run, "neighbours");
        let (block, first) = (180 + (random % 64) as u8, (random / 64 % 64) as u8 * 4);
        let at = |offset: u8| Ipv4Addr::new(169, 254, block, first + offset);
        Neighbourhood { gateway: at(1), client: at(2), server: at(3) }
    }

    /// The task addresses that the run uses.
    pub(super) fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.probes.iter().map(|probe| probe.address).chain(self.remote_task)
    }

    /// The run as an app with one service for each probe. `address` is that of this machine's probe.
    pub(super) fn app(&self, address: Ipv4Addr) -> AppNet {
        let network = format!("probe {}", self.run);
        let service = |probe: &Probe| ServiceNet {
            name: probe.machine.clone(),
            address: Some(probe.service),
            tasks: vec![probe.address],
            ingress: vec![(probe.port, "tcp".into(), probe.port)],
            other_ingress: Vec::new(),
        };
        AppNet {
            services: self.probes.iter().map(service).collect(),
            here: vec![TaskNet { claim: self.claim(), address, networks: vec![network.clone()], lent: Vec::new() }],
            members: [(network, self.addresses().collect())].into(),
        }
    }
}

impl Attempt {
    /// Whether the member at this position makes the attempt.
    pub fn is_made_by(&self, member: usize) -> bool {
        self.route.first() == Some(&member)
    }
}

/// Lists the attempts of a run.
pub fn attempts(plan: &Plan, members: &[Member]) -> Vec<Attempt> {
    let (mut attempts, mut source_ports) = (Vec::new(), plan.source_ports());
    let mut add = |kind, origin, route: &[usize], ip: IpAddr, port| {
        let (target, route) = (SocketAddr::new(ip, port), route.to_vec());
        attempts.extend(source_ports.next().map(|source_port| Attempt { kind, origin, source_port, target, route }));
    };
    let (count, neighbours) = (members.len(), plan.neighbourhood());
    for (from, member) in members.iter().enumerate() {
        let Some(own) = plan.probe_of(&member.peer) else { continue };
        for kind in [Kind::NameOverUdp, Kind::NameOverTcp] {
            add(kind, Origin::Probe, &[from], Subnet::of(own.address).gateway().into(), DNS_PORT);
        }
        add(Kind::ServiceAddress, Origin::Probe, &[from], own.service.into(), own.port);
        if member.host.should_not_route {
            add(Kind::Transit, Origin::Neighbour, &[from], neighbours.server.into(), own.port);
        }
        let gateway = IpAddr::from(neighbours.gateway);
        if count == 1 {
            add(Kind::TaskAddress, Origin::RemoteTask, &[from], own.address.into(), own.port);
        }
        // A connection through the tunnel does not show what a client meets.
        if count == 1 || members[(from + count - 1) % count].path_to(member).is_some_and(|path| path.is_encrypted) {
            add(Kind::ProbePort, Origin::Neighbour, &[from], gateway, own.port);
            for port in member.host.app_ports.iter().take(APP_PORTS_MAX) {
                add(Kind::AppPort, Origin::Neighbour, &[from], gateway, *port);
            }
            for port in member.host.proxy_ports.iter().take(2) {
                add(Kind::PeerPort, Origin::Neighbour, &[from], gateway, *port);
            }
        }
        if count == 1 {
            let is_reachable = |ip: IpAddr| ip.is_unspecified() || ip.is_ipv4() && !ip.is_loopback();
            if let Some(listen) = member.host.listen.filter(|listen| is_reachable(listen.ip())) {
                let ip = if listen.ip().is_unspecified() { gateway } else { listen.ip() };
                add(Kind::PeerPort, Origin::Neighbour, &[from], ip, listen.port());
            }
        }
        for (to, other) in members.iter().enumerate().filter(|(to, _)| *to != from) {
            let Some(theirs) = plan.probe_of(&other.peer) else { continue };
            add(Kind::TaskAddress, Origin::Probe, &[from, to], theirs.address.into(), theirs.port);
            add(Kind::ServiceAddress, Origin::Probe, &[from, to], theirs.service.into(), theirs.port);
            let Some(&PathTo { via, is_encrypted, .. }) = member.path_to(other) else { continue };
            let advertised = other.addresses.iter().find(|address| address.ip() == via).map(SocketAddr::port);
            for port in [advertised.or(other.port()), other.volume_port].into_iter().flatten() {
                add(Kind::PeerPort, Origin::Machine, &[from, to], via, port);
            }
            // Tasks have no IPv6, and a confined one reaches no gateway address.
            let origin = if via.is_ipv4() && !is_encrypted { Origin::Probe } else { Origin::Machine };
            add(Kind::ProbePort, origin, &[from, to], via, theirs.port);
            // One client is enough to test a machine's ingress to a third one, and its apps' ports.
            if to == (from + 1) % count {
                let third = (to + 1) % count;
                if let Some(backend) = plan.probe_of(&members[third].peer) {
                    add(Kind::ProbePort, origin, &[from, to, third], via, backend.port);
                }
                if is_encrypted {
                    continue;
                }
                for port in other.host.app_ports.iter().take(APP_PORTS_MAX) {
                    add(Kind::AppPort, Origin::Machine, &[from, to], via, *port);
                }
                for port in other.host.proxy_ports.iter().take(2) {
                    add(Kind::PeerPort, Origin::Machine, &[from, to], via, *port);
                }
            }
        }
    }
    attempts
}

/// Derives a random number of 48 bits from a run's ID.
fn draw(run: &str, purpose: &str) -> u64 {
    let hash = blake3::hash(format!("{run} {purpose}").as_bytes());
    hash.as_bytes()[..6].iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Returns all ports of a span, beginning at a random one.
fn from_random(ports: Span<u16>, random: u64) -> impl Iterator<Item = u16> {
    let first = ports.start + (random % ports.len() as u64) as u16;
    (first..ports.end).chain(ports.start..first)
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::Host;
    use super::*;

    /// A plan for machines `m0`, `m1` and so on, on one segment. Each publishes the port 8080 of an app.
    pub fn cluster(count: u8) -> (Plan, Vec<Member>) {
        let (peer, ip) = (|at: u8| PeerId([at; 32]), |at: u8| IpAddr::from([192, 0, 2, at + 1]));
        let machines: Vec<_> = (0..count).map(|at| (peer(at), Range::DEFAULT.subnet(at.into()))).collect();
        let subnets = machines.iter().map(|(_, subnet)| *subnet).collect();
        let member = |at: u8| {
            let path = |other| PathTo {
                machine: peer(other).hex(),
                via: ip(other),
                is_tunnel: false,
                is_encrypted: false,
                is_tcp: false,
            };
            let host = Host {
                bridge: format!("rialto-0000000{at}"),
                task_ranges: vec!["10.208.0.0/13".into()],
                paths: (0..count).filter(|other| *other != at).map(path).collect(),
                listen: Some(([0, 0, 0, 0], 7400).into()),
                app_ports: vec![8080],
                ..Host::default()
            };
            Member::new(peer(at), format!("m{at}"), &[format!("{}:7400", ip(at))], host)
        };
        (Plan::new([7; 16], Range::DEFAULT, &machines, &subnets, &BTreeMap::new()), (0..count).map(member).collect())
    }

    #[test]
    fn a_plan_uses_only_free_addresses() {
        let (range, peer) = (Range::DEFAULT, PeerId([1; 32]));
        let subnet = range.subnet(1);
        let plan = |seed, used: BTreeSet<Ipv4Addr>| {
            let apps = [("shop".into(), AppNet { members: [("net".into(), used)].into(), ..AppNet::default() })];
            Plan::new([seed; 16], range, &[(peer, subnet)], &[subnet].into(), &apps.into())
        };
        let mut used: BTreeSet<Ipv4Addr> = subnet.tasks_after(None).collect();
        assert!(plan(0, used.clone()).probes.is_empty());
        let free = used.pop_last().unwrap();
        for seed in 0..20 {
            let plan = plan(seed, used.clone());
            assert!(plan.is_valid() && range.is_service(plan.probes[0].service));
            assert_eq!(plan.probes[0].address, free);
            assert!(plan.remote_task.is_some_and(|address| range.contains(address) && !subnet.contains(address)));
        }
        assert!(!Plan { run: "x; flush rul".into(), ..plan(0, used) }.is_valid());
    }

    #[test]
    fn the_largest_run_tests_every_pair_in_every_way() {
        let (plan, mut members) = cluster(MACHINES_MAX as u8);
        for member in &mut members {
            (member.host.app_ports, member.host.should_not_route) = ((1..100).collect(), true);
        }
        let attempts = attempts(&plan, &members);
        assert!(attempts.len() < usize::from(ATTEMPTS_MAX));
        for kind in [Kind::TaskAddress, Kind::ServiceAddress, Kind::ProbePort, Kind::PeerPort] {
            let pairs = attempts.iter().filter(|attempt| attempt.kind == kind && attempt.route.len() == 2);
            assert_eq!(pairs.count(), MACHINES_MAX * (MACHINES_MAX - 1), "{kind:?}");
        }
    }
}

//! The desired state of the task network. A view computes it, and the node's reconciler applies it to the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::base::ids::{ClaimId, PeerId};
use crate::model::listeners::Listeners;
use crate::model::network::OverflowRange;
use crate::model::place::{PairMode, Reach, TunnelRecord};
use crate::model::{PortBinding, Range, Ranges, Subnet};

/// The entry in [`TaskNet::networks`] of a local task whose networks are all internal. It is not a
/// network and has no members.
pub const INTERNAL: &str = "internal";

/// A machine that has a task subnet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineNet {
    pub peer: PeerId,
    pub name: String,
    pub subnet: Subnet,
    /// The addresses of its peer, as `IP:PORT`.
    pub addresses: Vec<String>,
}

/// The machines of the task network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machines {
    /// This machine's range and subnet, once it has them.
    pub own: Option<(Range, Subnet)>,
    /// The overflow range, once a machine has a subnet in it.
    pub overflow: Option<OverflowRange>,
    /// The other machines that are not down, sorted by id.
    pub others: Vec<MachineNet>,
    /// All IPv4 addresses of each member that has reported them, including this machine.
    pub addresses: BTreeMap<PeerId, Vec<Ipv4Addr>>,
}

impl Machines {
    /// The addresses that the task network covers, once this machine has a subnet.
    pub fn ranges(&self) -> Option<Ranges> {
        self.own.map(|(range, _)| Ranges::new(range, self.overflow))
    }
}

/// The network state of one app.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppNet {
    pub services: Vec<ServiceNet>,
    /// The addresses of the tasks that may reach each other, by network name.
    pub members: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    /// The app's tasks on this machine.
    pub here: Vec<TaskNet>,
}

/// A service and its backends. While its tasks differ in their ports, further entries with its name and without an
/// address have the tasks of each container port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceNet {
    pub name: String,
    /// The service's virtual IP address.
    pub address: Option<Ipv4Addr>,
    /// The sorted addresses of the tasks that get this machine's new connections.
    pub tasks: Vec<Ipv4Addr>,
    /// The single ports that every machine publishes on all addresses, as (published port, protocol, task port).
    pub ingress: Vec<(u16, String, u16)>,
    /// The other ingress ports: ranges, and ports at one address.
    pub other_ingress: Vec<PortBinding>,
}

/// The start of a [`ServiceNet::former_name`]. No service's name has a space.
const FORMER: &str = "former ";

impl ServiceNet {
    /// The name of an entry whose ports only earlier revisions of a service publish.
    #[doc(hidden)]
    pub fn former_name(service: &str) -> String {
        format!("{FORMER}{service}")
    }

    /// Whether the entry has a [`ServiceNet::former_name`]. Any other user of its ports comes first.
    #[doc(hidden)]
    pub fn is_former(&self) -> bool {
        self.name.starts_with(FORMER)
    }
}

/// A task on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskNet {
    pub claim: ClaimId,
    pub address: Ipv4Addr,
    /// The names of the task's networks.
    pub networks: Vec<String>,
    /// The host ports that this machine forwards to the task while it runs.
    pub lent: Vec<PortBinding>,
}

/// The namespaces, and the machines from which their tasks are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct Tenancy {
    pub namespaces: BTreeMap<String, NamespaceNet>,
    /// The other members, including those that are down. The addresses include the advertised ones.
    pub machines: BTreeMap<PeerId, Listeners>,
    /// The floating addresses, which count as addresses of machines whether or not one holds them.
    pub floating: Vec<Ipv4Addr>,
    /// The holder of each floating address that has one. `None` is this machine.
    pub holders: BTreeMap<Ipv4Addr, Option<PeerId>>,
}

/// The network settings of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct NamespaceNet {
    pub incarnation: u32,
    /// Whether its tasks may reach machine and link-local addresses.
    pub reaches_machines: bool,
}

/// A port that a running task publishes on its own machine only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct HostPort {
    /// The task's machine, or `None` for this one.
    pub machine: Option<PeerId>,
    pub port: u16,
    pub protocol: String,
    /// The task's address and port, or `None` if the task listens on the machine's network.
    pub backend: Option<(Ipv4Addr, u16)>,
    /// The only address at which the port is published.
    pub ip: Option<IpAddr>,
    /// The number of consecutive ports that follow `port` in a range.
    pub following: u16,
}

/// Another member, as the other end of a path from this machine.
#[derive(Clone, Debug, PartialEq, Eq, Build)]
#[non_exhaustive]
pub struct Pair {
    pub peer: PeerId,
    pub name: String,
    pub mode: PairMode,
    /// Whether its peer is too old for the tunnel. The pair is then plain, or has no path under `--encrypt always`.
    pub is_older: bool,
    pub is_down: bool,
    /// Its task subnet, if it owns one.
    pub subnet: Option<Subnet>,
    /// Its advertised addresses, and then its other local ones. They have the port of the mesh and the tunnel.
    pub addresses: Vec<SocketAddr>,
    /// Its addresses on the segments that it has proved to share with this machine, or in a named site the address at
    /// which it has answered. Plain traffic must use one of these. A plain pair has none only beside an older peer.
    pub neighbour_at: Vec<IpAddr>,
    /// Its addresses that belong to other hosts on this machine's segments, as when two homes use one prefix.
    pub elsewhere_at: Vec<IpAddr>,
    pub tunnel: Option<TunnelRecord>,
    pub reach: Reach,
    /// Whether it is reachable and willing to relay.
    pub is_relay: bool,
}

//! The network test of `rialto doctor`.
//!
//! A *probe* is a task without a container: a network namespace on the bridge, with a task address, a service name, a
//! service address and a published port. The reconciler loads its rules like those of any task. It exists only in the
//! peer's memory, so it needs no image and no capacity, writes no record, and ends with the peer at the latest.
//!
//! One peer coordinates a run. It sends each machine three [`Step`]s: start a probe, attempt some connections, and
//! finish. Meanwhile the kernel traces those connections, so a failure names the firewall chain that dropped them.
//!
//! | Module | Purpose |
//! |---|---|
//! | `plan` | Chooses the addresses and the connections of a run |
//! | `member` | Runs one machine's probe |
//! | `registry` | Lists the running probes for the reconciler |
//! | `neighbour` | Stands in for other hosts |
//! | `dial` | Makes the connections |
//! | `trace` | Finds the chains that drop them |
//! | `diagnosis`, `cure` | Turns the results into findings, and finds the commands that repair a firewall |
//!
//! # Invariants
//!
//! - A probe of `doctor` exists only in its peer's memory, and gives way to a task that gets its address. Only the CLI
//!   runs a cure, on its own machine.

mod cure;
mod diagnosis;
mod dial;
mod member;
mod neighbour;
mod plan;
mod registry;
mod trace;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use rialto_data::base::ids::PeerId;
use serde::{Deserialize, Serialize};

pub use diagnosis::{Run, diagnose};
pub use plan::{Attempt, MACHINES_MAX, Plan, attempts};
pub(crate) use registry::Registry;
pub use trace::Trace;

/// A request of the coordinator to one machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Step {
    Start(Plan),
    Test { run: String, attempts: Vec<Attempt> },
    Finish { run: String },
}

/// The response to a [`Step`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Progress {
    Started(Host),
    /// Something on the machine uses an address or a port of the plan. Another plan may work.
    Conflict,
    /// The outcome of each attempt, by its source port. An attempt that could not be made has none.
    Tested(BTreeMap<u16, Outcome>),
    Finished(Trace),
}

/// What a machine with a running probe reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    bridge: String,
    /// The blocks of task addresses, in CIDR notation.
    task_ranges: Vec<String>,
    /// The route to each other machine of the run.
    paths: Vec<PathTo>,
    /// The address at which the peer listens for other peers.
    listen: Option<SocketAddr>,
    /// Some of the TCP ports that apps publish here.
    app_ports: Vec<u16>,
    /// The ports at which the proxy listens on all addresses.
    proxy_ports: Vec<u16>,
    /// Why its DNS server for tasks is not running.
    dns_trouble: Option<String>,
    /// Whether the machine has several networks, and nothing but the peer has a reason to forward between them.
    should_not_route: bool,
    /// Whether the peer has taken over from a release that made the machine a router.
    has_inherited_routing: bool,
    /// Whether `iptables-legacy` has rules, which the trace cannot see.
    has_legacy_rules: bool,
    /// The commands that let the probes of other machines in through the tunnel, if a firewall blocks them.
    tunnel_cure: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PathTo {
    machine: String,
    /// The machine's gateway address if the path is encrypted.
    via: IpAddr,
    /// Whether it is no direct route.
    is_tunnel: bool,
    #[serde(default)]
    is_encrypted: bool,
    /// Whether the tunnel has fallen back to TCP.
    #[serde(default)]
    is_tcp: bool,
}

/// The result of an [`Attempt`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Outcome {
    Passed,
    Refused,
    Failed(String),
}

/// A machine whose probe has started.
#[derive(Clone, Debug)]
pub struct Member {
    peer: PeerId,
    name: String,
    /// The addresses that its peer advertises.
    addresses: Vec<SocketAddr>,
    /// The port of its copies of block volumes, while it has any.
    volume_port: Option<u16>,
    host: Host,
}

impl Member {
    pub fn new(peer: PeerId, name: String, addresses: &[String], host: Host) -> Self {
        let addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        Self { peer, name, addresses, volume_port: None, host }
    }

    pub fn with_volume_port(self, volume_port: Option<u16>) -> Self {
        Self { volume_port, ..self }
    }

    pub fn peer(&self) -> PeerId {
        self.peer
    }

    /// The port of its mesh and of its tunnel.
    fn port(&self) -> Option<u16> {
        self.host.listen.map(|listen| listen.port())
    }

    fn path_to(&self, other: &Member) -> Option<&PathTo> {
        self.host.paths.iter().find(|path| path.machine == other.peer.hex())
    }
}

//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Chooses the path of the tunnel to each machine.
//!
//! [`Paths`] is a deterministic state machine without sockets, clocks or cryptography. The tunnel's process owns those, and
//! drives it:
//!
//! | When | Call |
//! |---|---|
//! | The daemon sends a table | [`Paths::configure`] |
//! | Packets are ready for a peer | [`Paths::send`], then [`Paths::fit`] |
//! | A session accepted a packet | [`Paths::received`] |
//! | A packet asks to be relayed | [`Paths::forward`] |
//! | A TCP connection is accepted, or ends | [`Paths::accepted`], [`Paths::closed`] |
//! | [`Paths::deadline`] has passed | [`Paths::tick`] |
//! | After any of these | [`Paths::action`], until it returns nothing |
//!
//! The process answers a handshake initiation on the hop that brought it, and likewise sends the keepalive that follows a
//! response. WireGuard's timers need no tick of their own. It is enough to run them before each [`Action::Initiate`],
//! [`Action::Probe`] and received handshake, and to send their output to [`Paths::hop`].
//!
//! # Invariants
//!
//! - Only an answered probe proves a path. No endpoint is a task address. A machine keeps mesh links to its relays, so
//!   it can always publish a new key.

mod machine;
mod pair;
mod probe;
mod receive;
mod relays;
mod step;
mod width;

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

pub use machine::Paths;
pub use probe::is_probe;

/// A duration, or a reading of a monotonic clock, in microseconds.
pub type Micros = u64;

const MS: Micros = 1_000;
const SECOND: Micros = 1_000 * MS;

/// Names a machine in the whole cluster, for example in the header of a relayed packet.
pub type Id = u64;

/// The limit on a machine's advertised and local addresses.
const MAX_ADDRESSES: usize = 8;
/// The number of relays that a machine keeps, and thus of its observed addresses.
const RELAYS: usize = 2;

/// This machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Local {
    /// The advertised and local addresses of the tunnel's port. A change starts probes at once.
    pub addresses: Vec<SocketAddr>,
    /// The networks that lead through the tunnel, with their prefix lengths. No endpoint lies in them.
    pub task_networks: Vec<(IpAddr, u8)>,
    /// Whether this machine forwards packets for others. Only `--relay never` clears it.
    pub forwards: bool,
}

impl Local {
    /// Whether the tunnel may send to this address. A task address would route the tunnel through itself.
    fn admits(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let within = |&(network, length): &(IpAddr, u8)| {
            let common = match (network, ip) {
                (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                _ => return false,
            };
            common >= u32::from(length)
        };
        let special = ip.is_unspecified() || ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
        address.port() != 0 && !special && !self.task_networks.iter().any(within)
    }

    /// The first `limit` distinct addresses that it admits.
    fn endpoints(&self, addresses: &[SocketAddr], limit: usize) -> Vec<SocketAddr> {
        let mut kept = Vec::new();
        for mut address in addresses.iter().copied() {
            address.set_ip(address.ip().to_canonical());
            if kept.len() < limit && self.admits(address) && !kept.contains(&address) {
                kept.push(address);
            }
        }
        kept
    }
}

/// Another machine, as its signed record describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    pub id: Id,
    /// The public key. A new key ends the session.
    pub key: [u8; 32],
    /// The advertised address, then the local ones. They serve for UDP and for TCP.
    pub addresses: Vec<SocketAddr>,
    /// Its [`Published::observed`].
    pub observed: Vec<SocketAddr>,
    /// Its [`Published::relays`].
    pub relays: Vec<Id>,
    /// Task traffic with it uses the tunnel. Other peers serve only as relays, or as their clients.
    pub encrypted: bool,
    /// Another site has dialled it directly.
    pub reachable: bool,
    /// That connection came from a public address.
    pub public: bool,
    /// It is reachable and willing to relay.
    pub candidate: bool,
}

/// Where a packet leaves or enters this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Link {
    /// The remote address. An IPv4 address is never in its IPv6-mapped form.
    Udp(SocketAddr),
    /// A connection, numbered by [`Action::Dial`] or [`Paths::accepted`].
    Tcp(u64),
}

/// The first hop of a packet that is sent, or the last hop of one that is received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hop {
    pub link: Link,
    /// The link leads to a relay, so the packet has a relay header with its source and destination.
    pub relayed: bool,
}

/// A packet that a session has authenticated, and that is no replay.
#[derive(Clone, Copy, Debug)]
pub enum Packet<'a> {
    Initiation,
    Response,
    /// An empty data packet.
    Keepalive,
    /// A payload for which [`is_probe`] holds.
    Probe(&'a [u8]),
    /// Any other payload. One call may stand for a batch from the same hop.
    Data,
}

/// Work for the tunnel's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Creates one new handshake initiation, even if another is in progress, and sends a copy on each hop.
    Initiate { peer: Id, hops: Vec<Hop> },
    /// Encrypts the payload, which looks like an IPv4 packet, and sends it. Without a session, it is dropped.
    Probe { peer: Id, hop: Hop, payload: Vec<u8> },
    /// [`Paths::send`] now has a hop for the packets that waited.
    Ready(Id),
    /// Drops the session, and the packets that wait for it.
    Close(Id),
    /// Opens a TCP connection. Packets for it wait until it is open. A failure is reported with [`Paths::closed`].
    Dial { connection: u64, address: SocketAddr },
    /// Closes a TCP connection.
    HangUp(u64),
    /// [`Paths::published`] has changed.
    Publish,
}

/// This machine's part of its signed record. It changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Published {
    /// At most two relays.
    pub relays: Vec<Id>,
    /// The addresses at which they see this machine.
    pub observed: Vec<SocketAddr>,
}

/// The state of the path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    /// No recent probe has a result. [`Paths::probe`] gets one.
    Untried,
    /// The path carries no packets: probes have stayed unanswered on every route.
    Silent,
    /// A recent probe went there and back.
    Working {
        /// The relay, unless the path is direct.
        relay: Option<Id>,
        /// Whether the first hop is a TCP connection.
        tcp: bool,
        /// The address of a direct path over UDP.
        endpoint: Option<SocketAddr>,
        round_trip: Micros,
    },
}

/// What a process hands to its successor, which has the same key but no sessions and no TCP connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Learned {
    published: Published,
    /// Each peer with a session, and its address if the path is direct over UDP.
    sessions: Vec<(Id, Option<SocketAddr>)>,
}

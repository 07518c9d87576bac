//! What the daemon tells the tunnel, and what the tunnel reports.
//!
//! These types travel as JSON between processes of different releases. Never rename a field, and give a new one a default.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The bytes of a machine's `PeerId`.
pub type MachineId = [u8; 32];
/// The public half of a tunnel's X25519 key.
pub type Key = [u8; 32];
pub type Mac = [u8; 6];

/// Everything that the tunnel knows about the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Table {
    pub me: MachineId,
    /// This machine's advertised and local addresses, with the tunnel's port.
    pub addresses: Vec<SocketAddr>,
    /// Whether this machine forwards between other members. Only `--relay never` clears it.
    pub is_relay: bool,
    /// The ranges of task addresses, each with the length of its prefix. They lead into the tunnel, so no endpoint lies there.
    pub task_ranges: Vec<(Ipv4Addr, u8)>,
    /// All other members that have published a key, also those that are down and those of plain pairs, which may relay.
    /// A member that leaves this list loses access at once.
    pub peers: Vec<Peer>,
}

impl Table {
    pub fn new(me: MachineId) -> Self {
        Self { me, ..Self::default() }
    }
}

/// Another member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Peer {
    pub id: MachineId,
    pub key: Key,
    /// Frames for this address go to the member, and the member's packets arrive from it.
    pub mac: Mac,
    /// Whether the pair is encrypted or switching. Only such pairs are kept warm.
    pub is_encrypted: bool,
    /// Its advertised address, and then its local ones. They serve for UDP, and for TCP when UDP is blocked.
    pub addresses: Vec<SocketAddr>,
    /// The addresses at which its relays see it.
    pub observed: Vec<SocketAddr>,
    /// The relays that its record lists.
    pub relays: Vec<MachineId>,
    /// Whether another site has dialled it directly.
    pub is_reachable: bool,
    /// Whether it is reachable and willing to relay.
    pub is_relay: bool,
    /// Whether it is reachable from the internet. Such relays come first.
    pub is_public: bool,
}

impl Peer {
    pub fn new(id: MachineId, key: Key, mac: Mac) -> Self {
        Self { id, key, mac, ..Self::default() }
    }
}

/// What this machine's record publishes about its tunnel. It changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Announcement {
    pub key: Key,
    /// The UDP port.
    pub port: u16,
    /// The addresses at which the relays see this machine.
    pub observed: Vec<SocketAddr>,
    /// The chosen relays.
    pub relays: Vec<MachineId>,
}

/// The present paths and counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Report {
    /// The paths in use, including those to the relays. A member that is missing is idle and untried.
    pub paths: Vec<Path>,
    pub counters: Counters,
}

/// The path to one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Path {
    pub peer: MachineId,
    /// Whether probes come back. Otherwise the path carries no packets, and the other fields are empty.
    pub is_answering: bool,
    /// The relay. Absent on a direct path.
    pub relay: Option<MachineId>,
    /// The member's address on a direct path over UDP.
    pub address: Option<SocketAddr>,
    /// Whether the first hop uses TCP.
    pub is_tcp: bool,
    pub round_trip_us: Option<u64>,
}

/// Totals since the tunnel's key was created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Counters {
    /// The IP packets that this machine has encrypted, without probes.
    pub sent: Traffic,
    /// The IP packets that this machine has decrypted, without probes.
    pub received: Traffic,
    /// The ciphertext that this machine has forwarded between other members.
    pub relayed: Traffic,
    /// The dropped packets by reason. It has every reason, also with a count of zero:
    ///
    /// | Reason | Packets |
    /// |---|---|
    /// | `malformed` | Not of the tunnel's formats |
    /// | `forged` | With a wrong authentication code |
    /// | `replayed` | Received before, or too old |
    /// | `unknown` | Of no member's key or session |
    /// | `rate_limited` | Handshakes and connections beyond the limits |
    /// | `not_relayed` | Not between members, or this machine is no relay |
    /// | `no_path` | For a member without a session or a path |
    /// | `overflow` | Refused by a full queue |
    pub dropped: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Traffic {
    pub packets: u64,
    pub bytes: u64,
}

//! A simulated machine's place in a network of segments.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::place::PlaceSettings;

/// The port of every machine.
pub const PORT: u16 = 7400;
/// How long a proof waits for a machine that is not there, in µs.
pub const ABSENT_US: u64 = 1_500_000;

/// A machine's connection to a segment with a prefix of 24 bits. A machine without one writes no `place` record.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Attachment {
    /// Identifies the segment. Several segments may use the same prefix.
    pub segment: u8,
    pub address: Ipv4Addr,
    /// The address that the machine advertises, and at which other segments reach it.
    pub public: Option<Ipv4Addr>,
    pub settings: PlaceSettings,
    /// The number of proofs that the machine has started.
    pub proofs: usize,
    /// The address from which each peer has called.
    pub callers: BTreeMap<PeerId, IpAddr>,
}

impl Attachment {
    pub fn new(segment: u8, address: Ipv4Addr) -> Self {
        Self { segment, address, public: None, settings: PlaceSettings::default(), proofs: 0, callers: BTreeMap::new() }
    }

    pub fn advertised(&self) -> String {
        SocketAddr::from((self.public.unwrap_or(self.address), PORT)).to_string()
    }
}

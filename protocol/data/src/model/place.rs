//! Where a machine is in the network, and which pairs of machines therefore encrypt their traffic.
//!
//! Two homes can use the same prefix, so a prefix does not identify a network segment. Machines that have reached each
//! other within a prefix share a segment id instead.
//!
//! # Invariants
//!
//! - Both machines of a pair derive whether it is encrypted from their two records. A prefix or a label alone never
//!   permits plain traffic.
//! - Plain traffic goes to a public address only if both machines ask for that, or while an older peer is a member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::Machine;
use crate::base::ids::PeerId;

/// The name of the feature in messages about older peers.
pub const ENCRYPT_ALWAYS: &str = "--encrypt always";
/// The maximum number of segments of one machine.
#[doc(hidden)]
pub const SEGMENTS_MAX: usize = 8;
/// The maximum length of [`Segment::foreign`]. A full list stands for all other ids.
#[doc(hidden)]
pub const FOREIGN_MAX: usize = 16;
/// The maximum length of [`Place::tunnelled`]. A full list stands for all members.
#[doc(hidden)]
pub const TUNNELLED_MAX: usize = 16;
/// The maximum length of [`Place::near`].
#[doc(hidden)]
pub const NEAR_MAX: usize = 4;
/// The maximum number of observed addresses, and of relays.
const TUNNEL_ENTRIES_MAX: usize = 4;

/// The value of a `place` record. Every machine of protocol 4 writes one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct Place {
    /// Whether the machine was a member before it supported the tunnel.
    #[serde(skip_serializing_if = "is_default")]
    pub is_upgraded: bool,
    /// The site of the machine unless it has the label. `None` while a new machine looks for its neighbours.
    pub site: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub settings: PlaceSettings,
    /// The port at which the mesh listens. The advertised one may differ.
    pub port: u16,
    /// The segments with an advertised address come first.
    pub segments: Vec<Segment>,
    #[serde(skip_serializing_if = "is_default")]
    pub reach: Reach,
    /// Present while the machine has a tunnel.
    #[serde(skip_serializing_if = "is_default")]
    pub tunnel: Option<TunnelRecord>,
    /// Where the mesh listens on routed private networks. Such an address has no prefix, and so forms no segment.
    #[serde(skip_serializing_if = "is_default")]
    pub routed: Vec<SocketAddr>,
    /// The members to which the plain path has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub tunnelled: Vec<PeerId>,
    /// Some members of other sites to which this machine has measured the round trip of a local network.
    #[serde(skip_serializing_if = "is_default")]
    pub near: Vec<PeerId>,
}

/// The flags `--site`, `--encrypt` and `--relay`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PlaceSettings {
    pub site: Option<String>,
    pub encrypts_always: bool,
    pub never_relays: bool,
    /// Whether traffic within the site stays plain on any network, and even if its path is silent.
    #[serde(skip_serializing_if = "is_default")]
    pub trusts_site: bool,
}

/// One network segment of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Segment {
    /// Where the machine's mesh listens on this segment.
    pub address: SocketAddr,
    /// The length of the prefix.
    pub bits: u8,
    /// `None` until the machine has looked for the other members on this prefix. A later id is larger.
    pub id: Option<u64>,
    /// The ids on this prefix whose holders did not answer here.
    #[serde(default, skip_serializing_if = "is_default")]
    pub foreign: Vec<u64>,
}

/// From where other machines have dialled a machine's port directly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Reach {
    /// From its own segments at most.
    #[default]
    Local,
    /// From a private address on another segment.
    Private,
    Public,
}

/// What other machines need in order to reach a machine's tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TunnelRecord {
    /// The public half of its X25519 key.
    pub key: [u8; 32],
    /// The addresses at which its relays see it.
    pub observed: Vec<SocketAddr>,
    pub relays: Vec<PeerId>,
}

/// What the daemon tells the brain in `Input::Place`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PlaceFact {
    /// The settings and the segments, without ids. The brain writes no `place` record before it has them.
    /// `has_loopback` means that the mesh listens on all addresses.
    Configured { settings: PlaceSettings, segments: Vec<Segment>, port: u16, has_loopback: bool },
    /// The tunnel has changed, or `None` if it has stopped. After a restart, the record stays as it is until this comes.
    Tunnel(Option<TunnelRecord>),
    /// All members that have dialled this machine's port directly, with their source addresses.
    Called(BTreeMap<PeerId, IpAddr>),
    /// The response to `Output::Prove`.
    Proof { id: u64, outcome: Proof },
    /// The new value of [`Place::routed`].
    Routed(Vec<SocketAddr>),
    /// All members whose plain path answers no probes at present.
    Silent(BTreeSet<PeerId>),
}

/// Whether a member has completed an authenticated handshake at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Proof {
    Answered,
    /// Nothing is there, or another machine.
    Absent,
    /// Something accepted the connection and stayed silent.
    Unsure,
}

/// How two machines exchange packets. Both derive the same mode from their records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PairMode {
    /// By a direct route or through VXLAN.
    Plain,
    /// A record or a proof is missing. An existing route stays, also one into the tunnel, and none is added.
    Undecided,
    /// Both were upgraded, or their plain path has failed. That path stays until the tunnel has carried probes both
    /// ways.
    Switching,
    /// Through the tunnel, or not at all.
    Encrypted,
}

impl PairMode {
    /// Whether the pair needs the tunnel.
    pub fn uses_tunnel(self) -> bool {
        matches!(self, Self::Switching | Self::Encrypted)
    }

    /// The mode of two machines, each with its `place` record. Unless plain paths are `guarded`, as in protocol 4, a
    /// named site is plain on any network.
    pub(crate) fn of(
        (one, here): (&Machine, Option<&Place>),
        (other, there): (&Machine, Option<&Place>),
        guarded: bool,
    ) -> Self {
        if here.iter().chain(&there).any(|place| place.settings.encrypts_always) {
            return Self::Encrypted;
        }
        let (Some(here), Some(there)) = (here, there) else { return Self::Undecided };
        let is_same_site = one.site() == other.site();
        let is_shared = here.shares_private_segment(there);
        let is_private = || here.has_inner_address(one) && there.has_inner_address(other);
        let is_trusted = || here.both_name(there, one.site()) && (!guarded || here.both_trust(there) || is_private());
        if is_same_site && (is_shared || is_trusted()) {
            Self::Plain
        } else if !is_shared && here.private_overlaps(there).any(|(own, theirs)| !own.is_foreign_to(theirs)) {
            // This precedes the comparison of sites, because a proof can change the site of a new machine.
            Self::Undecided
        } else if here.is_upgraded && there.is_upgraded {
            Self::Switching
        } else {
            Self::Encrypted
        }
    }
}

impl Place {
    /// Whether the machine forwards between other members.
    pub fn is_relay(&self) -> bool {
        self.reach != Reach::Local && !self.settings.never_relays
    }

    /// Whether both machines have this `--site`.
    pub(crate) fn both_name(&self, other: &Self, site: &str) -> bool {
        [self, other].iter().all(|place| place.settings.site.as_deref() == Some(site))
    }

    /// Whether both machines have `--encrypt between-sites`.
    #[doc(hidden)]
    pub fn both_trust(&self, other: &Self) -> bool {
        self.settings.trusts_site && other.settings.trusts_site
    }

    #[doc(hidden)]
    pub fn shares_private_segment(&self, other: &Self) -> bool {
        self.private_overlaps(other).any(|(own, theirs)| own.shares_id(theirs))
    }

    /// Whether this machine has given up the plain path to a member.
    pub(crate) fn has_given_up(&self, peer: &PeerId) -> bool {
        self.tunnelled.len() >= TUNNELLED_MAX || self.tunnelled.contains(peer)
    }

    /// The addresses of the mesh that the machine need not advertise.
    pub(crate) fn local_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.segments.iter().map(|segment| segment.address).chain(self.routed.iter().copied());
        all.filter(|address| !address.ip().is_loopback())
    }

    fn has_inner_address(&self, machine: &Machine) -> bool {
        let advertised = machine.addresses.iter().filter_map(|address| address.parse().ok());
        self.local_addresses().chain(advertised).any(|address| is_inner(address.ip()))
    }

    /// The segments of `other` on which this machine is too.
    #[doc(hidden)]
    pub fn shared<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Segment> {
        let is_shared =
            move |theirs: &&Segment| self.segments.iter().any(|own| own.overlaps(theirs) && own.shares_id(theirs));
        other.segments.iter().filter(is_shared)
    }

    /// The segments of `other` that have the prefix of one of this machine's, and are known to be elsewhere.
    #[doc(hidden)]
    pub fn elsewhere<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Segment> {
        other.segments.iter().filter(move |theirs| {
            let overlapping = || self.segments.iter().filter(|own| own.overlaps(theirs));
            overlapping().next().is_some()
                && overlapping().all(|own| !own.shares_id(theirs) && own.is_foreign_to(theirs))
        })
    }

    /// The pairs of private segments, one of each machine, that may be the same.
    fn private_overlaps<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a Segment, &'a Segment)> {
        let pairs = self.segments.iter().flat_map(move |own| other.segments.iter().map(move |theirs| (own, theirs)));
        pairs.filter(|(own, theirs)| own.overlaps(theirs) && own.is_private() && theirs.is_private())
    }

    /// Truncates each list to its maximum length.
    #[doc(hidden)]
    pub fn bounded(mut self) -> Self {
        self.segments.truncate(SEGMENTS_MAX);
        self.routed.truncate(SEGMENTS_MAX);
        self.tunnelled.truncate(TUNNELLED_MAX);
        self.near.truncate(NEAR_MAX);
        self.segments.iter_mut().for_each(|segment| segment.foreign.truncate(FOREIGN_MAX));
        if let Some(tunnel) = &mut self.tunnel {
            tunnel.observed.truncate(TUNNEL_ENTRIES_MAX);
            tunnel.relays.truncate(TUNNEL_ENTRIES_MAX);
        }
        self
    }
}

impl Segment {
    pub fn new(address: SocketAddr, bits: u8) -> Self {
        Self { address, bits, id: None, foreign: Vec::new() }
    }

    /// Whether the address lies within the prefix. The loopback addresses of both IP versions form one segment.
    pub fn contains(&self, other: IpAddr) -> bool {
        let (own, other, width) = match (self.address.ip(), other) {
            (own, other) if own.is_loopback() || other.is_loopback() => {
                return own.is_loopback() && other.is_loopback();
            }
            (IpAddr::V4(own), IpAddr::V4(other)) => (u128::from(own.to_bits()), u128::from(other.to_bits()), 32_u32),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits(), other.to_bits(), 128),
            _ => return false,
        };
        (own ^ other).checked_shr(width.saturating_sub(self.bits.into())).unwrap_or(0) == 0
    }

    /// Whether each prefix contains the other's address. The lengths may differ.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other.address.ip()) && other.contains(self.address.ip())
    }

    pub fn is_private(&self) -> bool {
        is_private(self.address.ip())
    }

    fn shares_id(&self, other: &Self) -> bool {
        self.id.is_some() && self.id == other.id
    }

    /// Whether the holders of an id are known to be elsewhere.
    #[doc(hidden)]
    pub fn excludes(&self, id: u64) -> bool {
        self.foreign.len() >= FOREIGN_MAX || self.foreign.contains(&id)
    }

    fn is_foreign_to(&self, other: &Self) -> bool {
        other.id.is_some_and(|id| self.excludes(id)) || self.id.is_some_and(|id| other.excludes(id))
    }
}

impl TunnelRecord {
    pub fn new(key: [u8; 32], observed: Vec<SocketAddr>, relays: Vec<PeerId>) -> Self {
        Self { key, observed, relays }
    }
}

/// Whether an address belongs to a network of its owner. The range of carrier-grade NAT does not: strangers share it.
pub fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local(),
    }
}

/// Whether an address is one of a private network or a VPN. Tailscale uses the range of carrier-grade NAT (RFC 6598).
#[doc(hidden)]
pub fn is_inner(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || ip.to_bits() >> 22 == 0x6440_0000 >> 22,
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};
    use crate::model::{Executor, Resources};

    fn machine(site: &str) -> Machine {
        Machine {
            name: "m1".into(),
            addresses: Vec::new(),
            labels: [(Machine::SITE_LABEL.into(), site.into())].into(),
            label_overrides: BTreeMap::new(),
            capacity: Resources::default(),
            allows: Vec::new(),
            protocol: 4,
            version: String::new(),
            life: 1,
            life_since: 0,
            draining: false,
            switched_off: false,
            restarting_until: None,
            executor: Executor::Null,
            network: None,
        }
    }

    fn on(ip: &str, bits: u8, id: Option<u64>, foreign: &[u64]) -> Place {
        let segment =
            Segment { address: SocketAddr::new(ip.parse().unwrap(), 7400), bits, id, foreign: foreign.into() };
        Place { segments: vec![segment], ..Place::default() }
    }

    /// The mode of a machine in the site `a` and one in `site`. It must not depend on their order.
    fn mode(here: &Place, there: Option<&Place>, site: &str) -> PairMode {
        let (one, other) = (machine("a"), machine(site));
        let mode = PairMode::of((&one, Some(here)), (&other, there), true);
        assert_eq!(PairMode::of((&other, there), (&one, Some(here)), true), mode);
        mode
    }

    #[test]
    fn only_a_proved_private_segment_within_one_site_is_plain() {
        let (home, full) = (on("192.168.1.5", 24, Some(1), &[]), [9; FOREIGN_MAX]);
        for (there, site, expected) in [
            (on("192.168.1.6", 24, Some(1), &[]), "a", PairMode::Plain),
            (on("192.168.1.6", 16, Some(1), &full), "a", PairMode::Plain),
            (on("192.168.1.6", 24, Some(1), &[]), "b", PairMode::Encrypted),
            (on("192.168.1.5", 24, Some(2), &[]), "b", PairMode::Undecided),
            (on("192.168.1.6", 24, None, &[]), "a", PairMode::Undecided),
            (on("192.168.1.6", 24, None, &[1]), "a", PairMode::Encrypted),
            (on("192.168.1.6", 24, Some(2), &full), "a", PairMode::Encrypted),
            (on("192.168.2.6", 16, Some(1), &[]), "a", PairMode::Encrypted),
            (on("192.168.1.6", 255, Some(1), &[]), "a", PairMode::Encrypted),
            (on("fd00::6", 0, Some(1), &[]), "a", PairMode::Encrypted),
        ] {
            assert_eq!(mode(&home, Some(&there), site), expected, "{there:?} in {site}");
        }
        for (one, other, bits, expected) in [
            ("203.0.113.1", "203.0.113.2", 24, PairMode::Encrypted),
            ("100.64.0.1", "100.64.0.2", 10, PairMode::Encrypted),
            ("2001:db8::1", "2001:db8::2", 64, PairMode::Encrypted),
            ("fd00::1", "fd00::2", 64, PairMode::Plain),
            ("127.0.0.1", "::1", 8, PairMode::Plain),
        ] {
            assert_eq!(
                mode(&on(one, bits, Some(1), &[]), Some(&on(other, bits, Some(1), &[])), "a"),
                expected,
                "{one}"
            );
        }
    }

    #[test]
    fn settings_and_upgrades_change_the_mode() {
        let with = |site: Option<&str>, encrypts_always, is_upgraded| {
            let settings = PlaceSettings { site: site.map(String::from), encrypts_always, ..PlaceSettings::default() };
            Place { settings, is_upgraded, routed: vec![([10, 0, 0, 2], 7400).into()], ..Place::default() }
        };
        let (named, upgraded) = (with(Some("a"), false, false), with(None, false, true));
        assert_eq!(mode(&named, Some(&named), "a"), PairMode::Plain);
        assert_eq!(mode(&named, Some(&named), "b"), PairMode::Encrypted);
        assert_eq!(mode(&named, Some(&with(Some("b"), false, false)), "a"), PairMode::Encrypted);
        assert_eq!(mode(&named, Some(&upgraded), "a"), PairMode::Encrypted);
        assert_eq!(mode(&upgraded, Some(&upgraded), "a"), PairMode::Switching);
        assert_eq!(mode(&named, None, "a"), PairMode::Undecided);
        for there in [None, Some(&named), Some(&upgraded)] {
            assert_eq!(mode(&with(Some("a"), true, true), there, "a"), PairMode::Encrypted);
        }
    }

    #[test]
    fn a_named_site_is_plain_between_public_addresses_only_if_both_ask() {
        let named = |ip: &str, trusts_site| {
            let settings = PlaceSettings { site: Some("a".into()), trusts_site, ..PlaceSettings::default() };
            Place { settings, ..on(ip, 24, Some(1), &[]) }
        };
        for (one, other, trust, expected) in [
            ("203.0.113.1", "203.0.113.2", [false, false], PairMode::Encrypted),
            ("203.0.113.1", "198.51.100.2", [true, false], PairMode::Encrypted),
            ("203.0.113.1", "198.51.100.2", [true, true], PairMode::Plain),
            ("2001:db8::1", "2001:db8::2", [false, false], PairMode::Encrypted),
            ("10.0.0.1", "198.51.100.2", [false, false], PairMode::Encrypted),
            ("10.0.0.1", "10.0.1.2", [false, false], PairMode::Plain),
            ("100.64.0.1", "100.101.0.2", [false, false], PairMode::Plain),
        ] {
            assert_eq!(mode(&named(one, trust[0]), Some(&named(other, trust[1])), "a"), expected, "{one} {other}");
        }
        let (machine, public) = (machine("a"), named("203.0.113.1", false));
        let end = (&machine, Some(&public));
        assert_eq!(PairMode::of(end, end, false), PairMode::Plain, "a peer of protocol 4 must agree");
    }

    #[test]
    fn a_record_round_trips_and_is_bounded() {
        let mut place = on("fd00::1", 64, Some(u64::MAX), &[7; 100]);
        place.segments = vec![place.segments[0].clone(); 100];
        place.tunnel =
            Some(TunnelRecord::new([1; 32], vec![place.segments[0].address; 100], vec![PeerId([2; 32]); 100]));
        place.reach = Reach::Public;
        assert_eq!(decode::<Place>(&encode(&place)).unwrap(), place);
        let mut place = place.bounded();
        assert!(encode(&place).len() < 2_000);
        place.routed = vec![place.segments[0].address; 100];
        (place.tunnelled, place.near) = (vec![PeerId([2; 32]); 100], vec![PeerId([2; 32]); 100]);
        assert_eq!(decode::<Place>(&encode(&place)).unwrap(), place);
        assert!(encode(&place.bounded()).len() < 3_000);
    }
}

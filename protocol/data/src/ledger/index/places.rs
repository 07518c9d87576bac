//! Queries over the `place` records of the members.

use std::cmp::Reverse;
use std::net::SocketAddr;

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::model::Machine;
use crate::model::place::{PairMode, Place, is_inner};

impl LedgerIndex {
    /// The record of a machine. That of a downgraded machine is out of date, and is ignored.
    #[doc(hidden)]
    pub fn place(&self, peer: &PeerId) -> Option<&Place> {
        self.places.get(peer).filter(|_| !self.is_older(peer)).map(AsRef::as_ref)
    }

    /// Whether a machine is known to be too old for the tunnel.
    #[doc(hidden)]
    pub fn is_older(&self, peer: &PeerId) -> bool {
        self.machines.get(peer).is_some_and(|machine| machine.predates_sites())
    }

    /// The members besides `me`, including those that are down.
    #[doc(hidden)]
    pub fn others(&self, me: PeerId) -> impl Iterator<Item = (&PeerId, &Machine)> {
        let others = self.machines.iter().filter(move |(peer, _)| **peer != me && !self.departed.contains_key(*peer));
        others.map(|(peer, machine)| (peer, machine.as_ref()))
    }

    #[doc(hidden)]
    pub fn pair_mode(&self, one: &PeerId, other: &PeerId) -> PairMode {
        let (Some(first), Some(second)) = (self.machines.get(one), self.machines.get(other)) else {
            return PairMode::Undecided;
        };
        let (here, there, guarded) = (self.place(one), self.place(other), self.guards_plain_paths());
        let has_failed = |(here, there): (&Place, &Place)| {
            !here.both_trust(there) && (here.has_given_up(other) || there.has_given_up(one))
        };
        match PairMode::of((first, here), (second, there), guarded) {
            PairMode::Encrypted => PairMode::Encrypted,
            // An older peer has no record, so the other can only have insisted on encryption.
            _ if first.predates_sites() || second.predates_sites() => PairMode::Plain,
            PairMode::Plain if guarded && one != other && here.zip(there).is_some_and(has_failed) => {
                PairMode::Switching
            }
            mode => mode,
        }
    }

    /// A machine's advertised addresses, and then its other local ones.
    #[doc(hidden)]
    pub fn all_addresses(&self, peer: &PeerId) -> Vec<SocketAddr> {
        let advertised = self.machines.get(peer).into_iter().flat_map(|machine| &machine.addresses);
        let mut addresses: Vec<SocketAddr> = advertised.filter_map(|address| address.parse().ok()).collect();
        for address in self.place(peer).into_iter().flat_map(Place::local_addresses) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Whether only their `--site` lets two machines exchange plain traffic. Each must then prove an address of the
    /// other first, because a private address may belong to any network.
    #[doc(hidden)]
    pub fn is_plain_by_name(&self, one: &PeerId, other: &PeerId) -> bool {
        let is_named = |(here, there): (&Place, &Place)| {
            here.both_name(there, self.site_of(one)) && !here.shares_private_segment(there)
        };
        self.guards_plain_paths() && self.place(one).zip(self.place(other)).is_some_and(is_named)
    }

    /// The addresses of `peer` to which `me` may send plain traffic if the pair is plain, with the best first. It is
    /// empty for a pair that predates these rules, which uses the advertised addresses.
    #[doc(hidden)]
    pub fn plain_addresses(&self, me: &PeerId, peer: &PeerId) -> Vec<SocketAddr> {
        let places = self.place(me).zip(self.place(peer)).filter(|_| self.guards_plain_paths());
        let Some((here, there)) = places else { return Vec::new() };
        if !self.is_plain_by_name(me, peer) {
            return here.shared(there).filter(|segment| segment.is_private()).map(|segment| segment.address).collect();
        }
        let mut addresses = self.all_addresses(peer);
        addresses.retain(|address| is_inner(address.ip()) || here.both_trust(there));
        addresses.order_by_key(|address| (!is_inner(address.ip()), address.is_ipv6()));
        addresses
    }

    /// Whether a pair of `me` needs the tunnel. A machine that is down and has no tunnel does not count, because its
    /// record may describe a network that was renumbered since.
    #[doc(hidden)]
    pub fn needs_tunnel(&self, me: PeerId, is_up: impl Fn(&PeerId) -> bool) -> bool {
        self.others(me).any(|(peer, _)| {
            let counts = self.place(peer).is_some_and(|place| place.tunnel.is_some() || is_up(peer));
            counts && self.pair_mode(&me, peer).uses_tunnel()
        })
    }

    /// The members that relay, public ones first. Each `me` gets its own order, which spreads the load.
    #[doc(hidden)]
    pub fn relay_candidates(&self, me: PeerId) -> Vec<PeerId> {
        let members = self.places.keys().filter(|peer| !self.departed.contains_key(*peer));
        let mut relays: Vec<PeerId> =
            members.filter(|peer| self.place(peer).is_some_and(Place::is_relay)).copied().collect();
        relays.order_by_cached_key(|peer| (Reverse(self.place(peer).map(|place| place.reach)), distance(&me, peer)));
        relays
    }
}

/// An arbitrary distance, by which each peer orders the others differently.
pub fn distance(one: &PeerId, other: &PeerId) -> [u8; 8] {
    std::array::from_fn(|at| one.0[at] ^ other.0[at])
}

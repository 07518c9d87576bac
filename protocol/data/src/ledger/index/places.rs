//! Queries over the `place` records of the members.

use std::cmp::Reverse;

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::model::Machine;
use crate::model::place::{PairMode, Place};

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
        let mode = PairMode::of((first, self.place(one)), (second, self.place(other)));
        // An older peer has no record, so the other can only have insisted on encryption.
        let has_older = first.predates_sites() || second.predates_sites();
        if has_older && mode != PairMode::Encrypted { PairMode::Plain } else { mode }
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

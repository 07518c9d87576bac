//! The addresses at which this machine reaches the members of other sites, and through which new machines join.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use super::View;
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::ledger::record::Stored;
use crate::membership::State;
use crate::model::place::{PairMode, is_private};
use crate::wire::PROTOCOL_POOL;

/// The maximum number of relays in a token, and of addresses for each.
const RELAYS_MAX: usize = 3;
const RELAY_ADDRESSES_MAX: usize = 2;

/// Where the mesh listens and dials through the tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gateways {
    pub own: Option<Ipv4Addr>,
    /// The members that need the tunnel, each with its mesh port at its gateway if both machines have a task network.
    pub remote: Vec<(PeerId, Option<SocketAddr>)>,
    pub undecided: Vec<PeerId>,
}

impl View<'_> {
    pub fn gateways(&self) -> Gateways {
        let (index, me) = (self.brain.index(), self.brain.me());
        let mut gateways = Gateways { own: index.gateway(&me), ..Gateways::default() };
        for (peer, _) in index.others(me).filter(|(peer, _)| !index.is_older(peer)) {
            // A router may forward the advertised port to another.
            let port = || Some(index.place(peer)?.port);
            match index.pair_mode(&me, peer) {
                PairMode::Plain => {}
                PairMode::Undecided => gateways.undecided.push(*peer),
                _ => gateways.remote.push((*peer, gateways.own.and(index.gateway(peer)).zip(port()).map(Into::into))),
            }
        }
        gateways
    }

    /// The address at which this machine reaches the programs on a member's own network, without a port. Plain packets
    /// to its advertised address must not leave the site, so that is its gateway if the pair is encrypted.
    pub(super) fn host_address(&self, peer: &PeerId) -> Option<String> {
        match self.brain.index().sealed_host(&self.brain.me(), peer) {
            Some(gateway) => gateway.map(|gateway| gateway.to_string()),
            None => self.plain_host(peer),
        }
    }

    /// The live members that can forward a join to this machine, the best first.
    pub(super) fn join_relays(&self) -> Vec<PeerId> {
        let (index, me) = (self.brain.index(), self.brain.me());
        let is_public = |peer: &PeerId| self.public_first(peer).first().is_some_and(|first| !is_private(first.ip()));
        let mut relays = index.relay_candidates(me);
        if !is_public(&me) {
            // A member becomes a relay only a moment after the first join from another site.
            let others =
                index.others(me).filter(|(peer, machine)| machine.protocol >= PROTOCOL_POOL && is_public(peer));
            let is_likely = |peer: &PeerId| index.place(peer).is_some_and(|place| !place.settings.never_relays);
            let likely: Vec<PeerId> =
                others.map(|(peer, _)| *peer).filter(|peer| is_likely(peer) && !relays.contains(peer)).collect();
            relays.extend(likely);
        }
        relays.retain(|peer| *peer != me && self.brain.members().state(peer) <= State::Suspect);
        relays.truncate(RELAYS_MAX);
        relays
    }

    /// The addresses of the relays for the token of an invitation. It is empty on a LAN.
    pub fn join_relay_addresses(&self) -> Vec<SocketAddr> {
        let relays = self.join_relays();
        relays.iter().flat_map(|peer| self.public_first(peer).into_iter().take(RELAY_ADDRESSES_MAX)).collect()
    }

    /// The advertised addresses of a machine, the private ones last.
    fn public_first(&self, peer: &PeerId) -> Vec<SocketAddr> {
        let advertised = self.brain.index().machines.get(peer).into_iter().flat_map(|machine| &machine.addresses);
        let mut addresses: Vec<SocketAddr> = advertised.filter_map(|address| address.parse().ok()).collect();
        addresses.order_by_key(|address| is_private(address.ip()));
        addresses
    }

    /// The chain of admissions from the founder's to a member's.
    pub fn admission_chain(&self, peer: &PeerId) -> Option<Vec<Arc<Stored>>> {
        self.brain.state().chain_of(peer).filter(|_| !self.has_departed(peer))
    }
}

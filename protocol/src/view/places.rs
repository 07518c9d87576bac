//! Which pairs of machines encrypt their traffic, and what the tunnel needs to know about the members.
//!
//! Every change to these results is reported as a change of the machines.

use std::net::{IpAddr, SocketAddr};

use super::View;
use crate::base::ids::PeerId;
use crate::membership::State;
use crate::model::Subnet;
pub use crate::model::desired_network::Pair;
use crate::model::place::{ENCRYPT_ALWAYS, PairMode, Place, is_inner};
use crate::wire::PROTOCOL_POOL;

impl<'a> View<'a> {
    /// The mode of any two machines. The order does not matter.
    pub fn pair_mode(&self, one: &PeerId, other: &PeerId) -> PairMode {
        self.brain.index().pair_mode(one, other)
    }

    /// The record of a machine of protocol 4.
    pub fn place(&self, peer: &PeerId) -> Option<&'a Place> {
        self.brain.index().place(peer)
    }

    /// All other members, sorted by id. It includes those that are down, and excludes those that were removed.
    pub fn pairs(&self) -> Vec<Pair> {
        let (index, me) = (self.brain.index(), self.brain.me());
        let pairs = index.others(me).map(|(peer, machine)| {
            let place = index.place(peer);
            let (mode, neighbour_at) = self.own_way(peer);
            let elsewhere = index.place(&me).zip(place).into_iter().flat_map(|(own, theirs)| own.elsewhere(theirs));
            build!(Pair {
                peer: *peer,
                name: machine.name.clone(),
                mode,
                is_older: machine.protocol < PROTOCOL_POOL,
                is_down: self.brain.members().state(peer) > State::Suspect,
                subnet: self.owned_subnet(peer),
                addresses: self.machine_addresses(peer),
                neighbour_at,
                elsewhere_at: elsewhere.map(|segment| segment.address.ip()).collect(),
                tunnel: place.and_then(|place| place.tunnel.clone()),
                reach: place.map(|place| place.reach).unwrap_or_default(),
                is_relay: place.is_some_and(Place::is_relay),
            })
        });
        pairs.collect()
    }

    /// The mode in which this machine sends to a member, and the member's addresses for plain packets. The mode is
    /// stricter than that of the pair while an address needs a proof.
    fn own_way(&self, peer: &PeerId) -> (PairMode, Vec<IpAddr>) {
        let (index, me) = (self.brain.index(), self.brain.me());
        let (mode, plain) = (index.pair_mode(&me, peer), index.plain_addresses(&me, peer));
        if plain.is_empty() {
            let shared =
                index.place(&me).zip(index.place(peer)).into_iter().flat_map(|(own, theirs)| own.shared(theirs));
            return (mode, shared.map(|segment| segment.address.ip()).collect());
        }
        let addresses = plain.iter().map(SocketAddr::ip).collect();
        let has_network = |peer: &PeerId| index.machines.get(peer).is_some_and(|machine| machine.network.is_some());
        if !index.is_plain_by_name(&me, peer) || !has_network(peer) || !has_network(&me) {
            return (mode, addresses);
        }
        match (self.brain.cluster.proved_address(peer), mode) {
            (Some(proved), _) => (mode, vec![proved]),
            (None, PairMode::Plain) => (PairMode::Undecided, addresses),
            (None, PairMode::Switching) => (PairMode::Encrypted, addresses),
            (None, _) => (mode, addresses),
        }
    }

    /// The address at which plain packets reach a member's own network, without a port. A private one comes before the
    /// first advertised one.
    pub(super) fn plain_host(&self, peer: &PeerId) -> Option<String> {
        let (index, me) = (self.brain.index(), self.brain.me());
        let mut addresses = if *peer == me { Vec::new() } else { index.plain_addresses(&me, peer) };
        // Tasks have no IPv6, and every task has its own loopback address.
        addresses.retain(|address| address.is_ipv4() && !address.ip().is_loopback());
        let proved = self.brain.cluster.proved_address(peer);
        let advertised = index.all_addresses(peer).first().map(SocketAddr::ip);
        let rank = |ip: &IpAddr| (Some(*ip) != proved, Some(*ip) != advertised || !is_inner(*ip));
        let best = addresses.iter().map(SocketAddr::ip).min_by_key(rank);
        best.map(|ip| ip.to_string()).or_else(|| self.brain.state().address_of(peer))
    }

    /// A machine's advertised addresses, and then its other local ones.
    pub fn machine_addresses(&self, peer: &PeerId) -> Vec<SocketAddr> {
        self.brain.index().all_addresses(peer)
    }

    /// Whether this machine must start the tunnel. A running one should also stay while a pair is undecided.
    pub fn needs_tunnel(&self) -> bool {
        self.brain.index().needs_tunnel(self.brain.me(), |peer| self.brain.members().state(peer) <= State::Suspect)
    }

    /// The members that are reachable and willing to relay, public ones first. It includes this machine, and those
    /// that are down.
    pub fn relay_candidates(&self) -> Vec<PeerId> {
        self.brain.index().relay_candidates(self.brain.me())
    }

    /// Why a feature of the tunnel is unavailable, if any member is too old for it.
    pub fn tunnel_refusal(&self, feature: &str) -> Option<String> {
        self.brain.state().older_members_refusal(PROTOCOL_POOL, feature)
    }

    /// A warning about the machines that insist on encryption while older peers remain.
    pub(super) fn encryption_warning(&self) -> Option<String> {
        let insists = |peer: &&PeerId| self.place(peer).is_some_and(|place| place.settings.encrypts_always);
        let members = self.brain.index().places.keys().filter(|peer| !self.has_departed(peer));
        let insisting: Vec<PeerId> = members.filter(insists).copied().collect();
        insisting.first()?;
        let (refusal, names) = (self.tunnel_refusal(ENCRYPT_ALWAYS)?, self.brain.state().machine_names(&insisting));
        Some(format!("the tasks on {names} cannot reach those of older peers: {refusal}"))
    }

    fn owned_subnet(&self, peer: &PeerId) -> Option<Subnet> {
        let index = self.brain.index();
        index.machines.get(peer)?.network?.subnet.filter(|subnet| index.owner_of(*subnet) == Some(*peer))
    }
}

//! The gateway addresses at which machines reach each other through the tunnel.

use std::net::Ipv4Addr;

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::model::place::PairMode;

impl LedgerIndex {
    /// The gateway of a machine that owns a task subnet.
    #[doc(hidden)]
    pub fn gateway(&self, peer: &PeerId) -> Option<Ipv4Addr> {
        let subnet = self.machines.get(peer)?.network?.subnet?;
        (self.owner_of(subnet) == Some(*peer)).then(|| subnet.gateway())
    }

    /// The gateway of `peer`, if it replaces the advertised addresses for `me`. The ledger does not record when a pair has
    /// switched, which happens within seconds of both having a tunnel.
    #[doc(hidden)]
    pub fn encrypted_gateway(&self, me: &PeerId, peer: &PeerId) -> Option<Ipv4Addr> {
        let site = |peer| self.machines.get(peer).map(|machine| machine.site());
        let has_tunnel = |peer| self.place(peer).is_some_and(|place| place.tunnel.is_some());
        let is_encrypted = match self.pair_mode(me, peer) {
            PairMode::Encrypted => me != peer,
            PairMode::Switching => me != peer && has_tunnel(me) && has_tunnel(peer),
            PairMode::Undecided => site(me) != site(peer),
            _ => false,
        };
        is_encrypted.then(|| self.gateway(me).and(self.gateway(peer))).flatten()
    }

    /// The address at which `me` reaches the programs on the network of `peer` instead of the advertised one. It is
    /// `Some(None)` while an encrypted pair lacks a subnet. Only a machine without a task network is reached in plain text.
    #[doc(hidden)]
    pub fn sealed_host(&self, me: &PeerId, peer: &PeerId) -> Option<Option<Ipv4Addr>> {
        let has_network = |peer| self.machines.get(peer).is_some_and(|machine| machine.network.is_some());
        let insists = |peer| self.place(peer).is_some_and(|place| place.settings.encrypts_always);
        let is_sealed = || {
            let is_encrypted = me != peer && self.pair_mode(me, peer) == PairMode::Encrypted;
            is_encrypted && (has_network(me) && has_network(peer) || insists(me) || insists(peer))
        };
        self.encrypted_gateway(me, peer).map(Some).or_else(|| is_sealed().then_some(None))
    }
}

//! The gateway addresses at which machines reach each other through the tunnel.

use std::net::Ipv4Addr;

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::model::place::PairMode;

impl LedgerIndex {
    /// The gateway of a machine that owns a task subnet.
    pub(crate) fn gateway(&self, peer: &PeerId) -> Option<Ipv4Addr> {
        let subnet = self.machines.get(peer)?.network?.subnet?;
        (self.owner_of(subnet) == Some(*peer)).then(|| subnet.gateway())
    }

    /// The gateway of `peer`, if it replaces the advertised addresses for `me`. A pair that is switching keeps those.
    pub(crate) fn encrypted_gateway(&self, me: &PeerId, peer: &PeerId) -> Option<Ipv4Addr> {
        let site = |peer| self.machines.get(peer).map(|machine| machine.site());
        let is_encrypted = match self.pair_mode(me, peer) {
            PairMode::Encrypted => me != peer,
            PairMode::Undecided => site(me) != site(peer),
            _ => false,
        };
        is_encrypted.then(|| self.gateway(me).and(self.gateway(peer))).flatten()
    }
}

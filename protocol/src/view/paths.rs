//! The ledger's part of the reports about sites, relays and paths. The task network measures the paths themselves.

use std::collections::BTreeMap;

use super::View;
use super::overview::ID_DIGITS;
use crate::api::SiteRow;
use crate::base::ids::PeerId;
use crate::membership::State;
use crate::model::place::{PairMode, Place, Reach};
use crate::wire::PROTOCOL_POOL;

/// What the reports need to know about a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PathEnd {
    pub name: String,
    /// The first digits of its ID.
    pub id: String,
    pub site: String,
    pub is_down: bool,
    /// Whether its peer is too old for the tunnel.
    pub is_older: bool,
    pub has_subnet: bool,
    /// Whether this machine sends it no plain traffic.
    pub is_encrypted: bool,
    /// Whether a machine on another segment has dialled it.
    pub is_reachable: bool,
    pub is_relay: bool,
    /// Whether both machines permit plain traffic on any network of their site.
    pub is_trusted: bool,
}

impl View<'_> {
    /// All members, including this machine and those that are down.
    pub fn path_ends(&self) -> BTreeMap<PeerId, PathEnd> {
        let me = self.brain.me();
        let members = self.brain.index().machines.iter().filter(|(peer, _)| !self.has_departed(peer));
        let ends = members.map(|(peer, machine)| {
            let place = self.place(peer);
            let end = PathEnd {
                name: machine.name.clone(),
                id: peer.hex()[..ID_DIGITS].into(),
                site: machine.site().into(),
                is_down: self.brain.members().state(peer) > State::Suspect,
                is_older: machine.protocol < PROTOCOL_POOL,
                has_subnet: machine.network.is_some_and(|network| network.subnet.is_some()),
                is_encrypted: *peer != me && self.pair_mode(&me, peer) == PairMode::Encrypted,
                is_reachable: place.is_some_and(|place| place.reach != Reach::Local),
                is_relay: place.is_some_and(Place::is_relay),
                is_trusted: self.place(&me).zip(place).is_some_and(|(own, theirs)| own.both_trust(theirs)),
            };
            (*peer, end)
        });
        ends.collect()
    }

    /// The sites, sorted by name, if there are several.
    pub(super) fn site_rows(&self) -> Vec<SiteRow> {
        if !self.brain.index().has_several_sites() {
            return Vec::new();
        }
        let mut sites: BTreeMap<&str, (u32, u32)> = BTreeMap::new();
        for (peer, machine) in self.brain.index().machines.iter().filter(|(peer, _)| !self.has_departed(peer)) {
            let (machines, alive) = sites.entry(machine.site()).or_default();
            *machines += 1;
            *alive += u32::from(self.brain.members().state(peer) <= State::Suspect);
        }
        let rows = sites.into_iter();
        rows.map(|(name, (machines, machines_alive))| build!(SiteRow { name: name.into(), machines, machines_alive }))
            .collect()
    }
}

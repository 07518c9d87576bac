//! The index of the floating addresses, and of the machines' reports about them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::base::ids::PeerId;
use crate::model::floating::{Listing, Report};

/// Records by address and owner.
pub type ByAddress<T> = BTreeMap<Ipv4Addr, BTreeMap<PeerId, T>>;

/// All `floating address` and `floating report` records.
#[derive(Clone, Debug, Default)]
pub struct Floating {
    pub listings: ByAddress<Listing>,
    pub reports: ByAddress<Report>,
}

impl Floating {
    /// The winning record of an address, which may be its removal.
    pub fn listing(&self, address: Ipv4Addr) -> Option<Listing> {
        let all = self.listings.get(&address)?.iter();
        all.max_by_key(|(owner, listing)| (listing.version, **owner)).map(|(_, listing)| *listing)
    }

    pub fn is_listed(&self, address: Ipv4Addr) -> bool {
        self.listing(address).is_some_and(|listing| !listing.removed)
    }

    /// The cluster's addresses, in order.
    pub fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.listings.keys().copied().filter(|address| self.is_listed(*address))
    }

    pub fn report(&self, address: Ipv4Addr, owner: &PeerId) -> Option<&Report> {
        self.reports.get(&address)?.get(owner)
    }
}

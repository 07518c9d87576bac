//! Counts the members of each site, so that a cluster with one site never has to compare machines.

use std::collections::BTreeMap;

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::model::Machine;

/// The members that have a `machine` record and have not departed.
#[derive(Clone, Debug, Default)]
pub(super) struct SiteCounts {
    members: BTreeMap<String, u32>,
    /// The members whose peer knows nothing of sites.
    unaware: u32,
}

impl LedgerIndex {
    /// Adds a member's current record to the counts if `step` is 1, and removes it if `step` is -1.
    pub(super) fn count_site(&mut self, peer: &PeerId, step: i32) {
        let Some(machine) = self.machines.get(peer).filter(|_| !self.departed.contains_key(peer)) else { return };
        let counts = &mut self.site_counts;
        counts.unaware = counts.unaware.saturating_add_signed(step * i32::from(machine.predates_sites()));
        let count = counts.members.entry(machine.site().into()).or_default();
        *count = count.saturating_add_signed(step);
        if *count == 0 {
            counts.members.remove(machine.site());
        }
    }

    /// Whether the members, including those that are down, are in more than one site.
    #[doc(hidden)]
    pub fn has_several_sites(&self) -> bool {
        self.site_counts.members.len() > 1
    }

    /// Whether sites count in the choices that all peers must make alike. They do not while an older peer is a member.
    #[doc(hidden)]
    pub fn spreads_over_sites(&self) -> bool {
        self.has_several_sites() && !self.has_older_members()
    }

    /// Whether a member has a protocol below 4.
    #[doc(hidden)]
    pub fn has_older_members(&self) -> bool {
        self.site_counts.unaware > 0
    }

    /// The site of a machine. One without a record is in the default site.
    #[doc(hidden)]
    pub fn site_of(&self, peer: &PeerId) -> &str {
        self.machines.get(peer).map_or(Machine::DEFAULT_SITE, |machine| machine.site())
    }

    /// Whether two machines are in different sites.
    #[doc(hidden)]
    pub fn are_far(&self, one: &PeerId, other: &PeerId) -> bool {
        self.has_several_sites() && self.site_of(one) != self.site_of(other)
    }
}

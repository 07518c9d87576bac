//! Counts the members of each site, so that a cluster with one site never has to compare machines.

use std::collections::{BTreeMap, BTreeSet};

use super::LedgerIndex;
use crate::base::ids::PeerId;
use crate::model::Machine;

/// The members that have a `machine` record and have not departed.
#[derive(Clone, Debug, Default)]
pub(super) struct SiteCounts {
    members: BTreeMap<String, u32>,
    /// The members whose peer knows nothing of sites.
    unaware: u32,
    /// The members whose peer sends plain traffic to any address of a named site.
    unguarded: u32,
}

impl LedgerIndex {
    /// Adds a member's current record to the counts if `step` is 1, and removes it if `step` is -1.
    pub(super) fn count_site(&mut self, peer: &PeerId, step: i32) {
        let Some(machine) = self.machines.get(peer).filter(|_| !self.departed.contains_key(peer)) else { return };
        let counts = &mut self.site_counts;
        counts.unaware = counts.unaware.saturating_add_signed(step * i32::from(machine.predates_sites()));
        counts.unguarded = counts.unguarded.saturating_add_signed(step * i32::from(machine.predates_guarded_paths()));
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

    /// Whether plain traffic is kept to private addresses, and a failed plain path gives way to the tunnel. It needs
    /// every member, because a machine sends all its VXLAN from one address.
    #[doc(hidden)]
    pub fn guards_plain_paths(&self) -> bool {
        self.site_counts.unguarded == 0
    }

    /// Whether a user has given a machine its site, with `--site` or with the label.
    #[doc(hidden)]
    pub fn has_named_site(&self, peer: &PeerId) -> bool {
        let (site, place) = (self.site_of(peer), self.place(peer));
        let derived = place.map_or(Some(Machine::DEFAULT_SITE), |place| place.site.as_deref());
        place.is_some_and(|place| place.settings.site.is_some()) || derived.is_some_and(|derived| derived != site)
    }

    /// A site, and all those to which the members' measurements of short round trips connect it. A site that a user has
    /// named stays alone.
    #[doc(hidden)]
    pub fn sites_near<'a>(&'a self, site: &'a str) -> BTreeSet<&'a str> {
        let is_member = |peer: &&PeerId| self.machines.contains_key(*peer) && !self.departed.contains_key(*peer);
        let (mut named, mut edges) = (BTreeSet::new(), BTreeMap::<&str, Vec<&str>>::new());
        for peer in self.machines.keys().filter(is_member) {
            let here = self.site_of(peer);
            named.extend(self.has_named_site(peer).then_some(here));
            for other in self.place(peer).into_iter().flat_map(|place| &place.near).filter(is_member) {
                edges.entry(here).or_default().push(self.site_of(other));
                edges.entry(self.site_of(other)).or_default().push(here);
            }
        }
        let (mut found, mut open) = (BTreeSet::from([site]), Vec::from_iter((!named.contains(site)).then_some(site)));
        while let Some(next) = open.pop() {
            let others = edges.remove(next).into_iter().flatten();
            open.extend(others.filter(|other| !named.contains(other) && found.insert(*other)));
        }
        found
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

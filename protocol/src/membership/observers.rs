//! Assigns observers. Each member gets the members with the highest rendezvous weight for it, preferring distinct
//! racks.
//!
//! The lists of all members are kept, because a peer must know whom it observes. A joining member is merged into each
//! list in constant time. When a member goes, only the lists that contained it are rebuilt. A change therefore costs
//! one hash per member, not one per pair.
//!
//! With several sites, a list has the [`SHORTLIST`] members with the highest weight, and the observers are picked from
//! it. A pick from all members would make a site's only machine observe the whole cluster over its uplink.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Membership;
use crate::base::ids::{PeerId, rendezvous};
use crate::model::Machine;

/// Marks an empty position in a list.
const EMPTY: u32 = u32::MAX;
/// The rack of members that name none. Each counts as a rack of its own.
const NO_RACK: u32 = 0;
/// The number of members from which observers are spread over sites. A member observes about this many at most.
const SHORTLIST: usize = 16;

/// The observers of every member, by dense index. Clones share memory until they change.
#[derive(Clone, Debug)]
pub(super) struct ObserverTable {
    count: usize,
    /// Whether the lists are shortlists, and whether they should be.
    by_site: bool,
    wants_by_site: bool,
    /// Whether a member's site has changed since the last [`ObserverTable::settle`].
    has_new_sites: bool,
    /// The numbers of the names of racks and sites.
    racks: BTreeMap<String, u32>,
    rows: Arc<Vec<Row>>,
    /// [`ObserverTable::width`] positions per member, highest weight first.
    lists: Arc<Vec<u32>>,
    /// The members whose presence or rack has changed since the last [`ObserverTable::settle`].
    changed: BTreeSet<u32>,
    scratch: Vec<(u64, u32)>,
}

#[derive(Clone, Debug)]
struct Row {
    ring: u64,
    rack: u32,
    site: u32,
    present: bool,
    /// Whether the member was present when the lists were last updated.
    drawn: bool,
    /// The weight that a candidate must exceed to enter the list.
    floor: u64,
    /// Whether the list is incomplete or has two members of one rack, so that any candidate may enter it.
    open: bool,
}

impl ObserverTable {
    pub fn new(count: usize) -> Self {
        Self {
            count,
            by_site: false,
            wants_by_site: false,
            has_new_sites: false,
            racks: BTreeMap::new(),
            rows: Arc::default(),
            lists: Arc::default(),
            changed: BTreeSet::new(),
            scratch: Vec::new(),
        }
    }

    /// Adds a member at the next dense index. It is not present yet.
    pub fn push(&mut self, ring: u64) {
        Arc::make_mut(&mut self.rows).push(Row {
            ring,
            rack: NO_RACK,
            site: 0,
            present: false,
            drawn: false,
            floor: 0,
            open: true,
        });
        let width = self.width();
        Arc::make_mut(&mut self.lists).extend(std::iter::repeat_n(EMPTY, width));
    }

    fn number(&mut self, name: Option<&str>) -> u32 {
        let next = self.racks.len() as u32 + 1;
        match name {
            None => NO_RACK,
            Some(name) => match self.racks.get(name) {
                Some(number) => *number,
                None => *self.racks.entry(name.to_owned()).or_insert(next),
            },
        }
    }

    /// Sets a member's site, which is `None` for the default one.
    pub fn set_site(&mut self, at: u32, site: Option<&str>) {
        let site = self.number(site);
        if self.rows[at as usize].site != site {
            self.row(at).site = site;
            self.has_new_sites = true;
        }
    }

    pub fn spread_over_sites(&mut self, by_site: bool) {
        self.wants_by_site = by_site;
    }

    pub fn set(&mut self, at: u32, rack: Option<&str>, present: bool) {
        let rack = self.number(rack);
        let row = &self.rows[at as usize];
        if row.rack != rack || row.present != present {
            let row = self.row(at);
            (row.rack, row.present) = (rack, present);
            self.changed.insert(at);
        }
    }

    pub fn present(&mut self, at: u32, present: bool) {
        if self.rows[at as usize].present != present {
            self.row(at).present = present;
            self.changed.insert(at);
        }
    }

    /// Updates the lists that pending changes affect. Returns whether there were any changes.
    pub fn settle(&mut self) -> bool {
        let has_new_sites = std::mem::take(&mut self.has_new_sites) && self.by_site;
        if self.by_site != self.wants_by_site {
            self.by_site = self.wants_by_site;
            self.lists = Arc::new(vec![EMPTY; self.rows.len() * self.width()]);
            Arc::make_mut(&mut self.rows).iter_mut().for_each(|row| row.drawn = false);
            self.changed.extend(0..self.rows.len() as u32);
        }
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return has_new_sites;
        }
        let came: Vec<u32> = changed.iter().copied().filter(|at| self.rows[*at as usize].present).collect();
        for of in 0..self.rows.len() as u32 {
            if !self.rows[of as usize].present {
                continue;
            }
            let is_new = !self.rows[of as usize].drawn;
            if is_new || self.list(of).iter().any(|at| changed.contains(at)) {
                self.rebuild(of);
            } else {
                for at in &came {
                    self.offer(of, *at);
                }
            }
        }
        for at in changed {
            self.row(at).drawn = self.rows[at as usize].present;
        }
        true
    }

    /// The observers of a member.
    pub fn observers(&self, of: u32) -> impl Iterator<Item = u32> {
        let picked = if self.by_site { self.pick(of) } else { Vec::new() };
        self.listed(of).filter(|_| !self.by_site).chain(picked)
    }

    /// Picks observers from a shortlist: from the site that has the fewest so far, then from the member's own site, so
    /// that a site stays connected when it is cut off, then from another rack.
    fn pick(&self, of: u32) -> Vec<u32> {
        let (mut rest, mut picked) = (Vec::from_iter(self.listed(of)), Vec::new());
        while picked.len() < self.count {
            let key = |at: u32| {
                let Row { site, rack, .. } = self.rows[at as usize];
                let near = || picked.iter().map(|other: &u32| &self.rows[*other as usize]).filter(|it| it.site == site);
                let shares_rack = rack != NO_RACK && near().any(|other| other.rack == rack);
                (near().count(), site != self.rows[of as usize].site, shares_rack)
            };
            let Some(best) = (0..rest.len()).min_by_key(|nth| key(rest[*nth])) else { break };
            picked.push(rest.remove(best));
        }
        picked
    }

    fn observes(&self, by: u32, of: u32) -> bool {
        self.rows[of as usize].present && self.list(of).contains(&by) && (!self.by_site || self.pick(of).contains(&by))
    }

    /// The members that `by` observes.
    pub fn observed_by(&self, by: u32) -> impl Iterator<Item = u32> {
        (0..self.rows.len() as u32).filter(move |of| self.observes(by, *of))
    }

    /// Whether one of two members observes the other.
    pub fn is_between(&self, one: u32, other: u32) -> bool {
        self.observes(one, other) || self.observes(other, one)
    }

    fn row(&mut self, at: u32) -> &mut Row {
        &mut Arc::make_mut(&mut self.rows)[at as usize]
    }

    /// The length of each list.
    fn width(&self) -> usize {
        if self.by_site { self.count.max(SHORTLIST) } else { self.count }
    }

    fn list(&self, of: u32) -> &[u32] {
        &self.lists[of as usize * self.width()..][..self.width()]
    }

    fn listed(&self, of: u32) -> impl Iterator<Item = u32> {
        self.list(of).iter().copied().filter(|at| *at != EMPTY)
    }

    fn rebuild(&mut self, of: u32) {
        let width = self.width();
        Arc::make_mut(&mut self.lists)[of as usize * width..][..width].fill(EMPTY);
        let row = self.row(of);
        (row.floor, row.open) = (0, true);
        for at in 0..self.rows.len() as u32 {
            if self.rows[at as usize].present {
                self.offer(of, at);
            }
        }
    }

    /// Inserts `at` into the list of `of` if it belongs there.
    fn offer(&mut self, of: u32, at: u32) {
        let subject = &self.rows[of as usize];
        let weigh = |at: u32| rendezvous(subject.ring, self.rows[at as usize].ring);
        let weight = weigh(at);
        if of == at || (weight <= subject.floor && !subject.open) {
            return;
        }
        let mut rest = std::mem::take(&mut self.scratch);
        rest.clear();
        rest.push((weight, at));
        rest.extend(self.listed(of).map(|other| (weigh(other), other)));
        rest.sort_unstable_by(|one, other| other.cmp(one));

        let width = self.width();
        let place = of as usize * width;
        let (mut taken, mut open, mut floor) = (0, false, u64::MAX);
        let lists = Arc::make_mut(&mut self.lists);
        for spread in [true, false] {
            rest.retain(|&(weight, at)| {
                let rack = self.rows[at as usize].rack;
                let doubled = rack != NO_RACK
                    && !self.by_site
                    && lists[place..place + taken].iter().any(|other| self.rows[*other as usize].rack == rack);
                if taken == width || (spread && doubled) {
                    return true;
                }
                lists[place + taken] = at;
                taken += 1;
                open |= doubled;
                floor = floor.min(weight);
                false
            });
        }
        open |= taken < width;
        let row = self.row(of);
        (row.floor, row.open) = (floor, open);
        self.scratch = rest;
    }
}

impl Membership {
    /// Reports a member's site, after [`Membership::upsert`].
    pub(crate) fn set_site(&mut self, peer: &PeerId, site: &str) {
        if let Some(at) = self.index.get(peer) {
            self.draw.set_site(*at, Some(site).filter(|site| *site != Machine::DEFAULT_SITE));
        }
    }

    /// Sets whether observers are spread over sites. All peers must agree on that.
    pub(crate) fn spread_over_sites(&mut self, by_site: bool) {
        self.draw.spread_over_sites(by_site);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The observers by definition, computed from scratch.
    fn expected(draw: &ObserverTable, of: u32) -> BTreeSet<u32> {
        let mut all: Vec<u32> =
            (0..draw.rows.len() as u32).filter(|at| *at != of && draw.rows[*at as usize].present).collect();
        let rack = |at: u32| draw.rows[at as usize].rack;
        all.sort_by_key(|at| std::cmp::Reverse(rendezvous(draw.rows[of as usize].ring, draw.rows[*at as usize].ring)));
        let mut chosen = Vec::new();
        for spread in [true, false] {
            for at in &all {
                let doubled = rack(*at) != NO_RACK && chosen.iter().any(|other| rack(*other) == rack(*at));
                if chosen.len() < draw.count && !chosen.contains(at) && !(spread && doubled) {
                    chosen.push(*at);
                }
            }
        }
        chosen.into_iter().collect()
    }

    #[test]
    fn incremental_updates_match_a_full_computation() {
        for racks in [0u64, 1, 3, 5, 9] {
            let mut draw = ObserverTable::new(5);
            let mut rng = racks;
            let mut random_below = |sides: u64| {
                rng = rendezvous(rng, 99);
                rng % sides
            };
            for at in 0..60u8 {
                draw.push(PeerId([at; 32]).ring());
            }
            for step in 0..600 {
                let at = random_below(60) as u32;
                let rack = (racks > 0 && random_below(4) > 0).then(|| format!("r{}", random_below(racks)));
                draw.set(at, rack.as_deref(), random_below(3) > 0);
                if step % 3 == 0 {
                    draw.settle();
                    for of in (0..60).filter(|of| draw.rows[*of as usize].present) {
                        assert_eq!(draw.observers(of).collect::<BTreeSet<_>>(), expected(&draw, of), "{racks} racks");
                    }
                }
            }
        }
    }

    #[test]
    fn observers_come_from_different_racks_and_work_is_spread() {
        let mut draw = ObserverTable::new(5);
        for at in 0..100u8 {
            draw.push(PeerId([at; 32]).ring());
            draw.set(u32::from(at), Some(&format!("r{}", at % 10)), true);
        }
        draw.settle();
        for of in 0..100 {
            let racks: BTreeSet<u32> = draw.observers(of).map(|at| draw.rows[at as usize].rack).collect();
            assert_eq!(racks.len(), 5);
            assert!(draw.observed_by(of).count() <= 15, "no member observes too many others");
        }
    }

    /// A table whose sites have these numbers of members, in three racks each.
    fn in_sites(sizes: &[u8], by_site: bool) -> ObserverTable {
        let mut draw = ObserverTable::new(5);
        draw.spread_over_sites(by_site);
        let sites = sizes.iter().enumerate().flat_map(|(site, size)| (0..*size).map(move |_| format!("s{site}")));
        for (at, site) in sites.enumerate() {
            draw.push(PeerId([at as u8; 32]).ring());
            draw.set(at as u32, Some(&format!("r{}", at % 3)), true);
            draw.set_site(at as u32, Some(&site));
            draw.settle();
        }
        draw
    }

    fn all_observers(draw: &ObserverTable) -> Vec<BTreeSet<u32>> {
        (0..draw.rows.len() as u32).map(|of| draw.observers(of).collect()).collect()
    }

    #[test]
    fn observers_come_from_every_site_including_the_own() {
        let draw = in_sites(&[12, 2, 2], true);
        for (of, observers) in all_observers(&draw).into_iter().enumerate() {
            let sites: BTreeSet<u32> = observers.iter().map(|at| draw.rows[*at as usize].site).collect();
            assert_eq!((observers.len(), sites.len()), (5, 3), "{of}: {observers:?}");
            assert!(observers.iter().all(|by| draw.observed_by(*by).any(|subject| subject == of as u32)));
        }
    }

    #[test]
    fn the_only_machine_of_a_site_does_not_observe_the_whole_cluster() {
        let observed = in_sites(&[150, 1], true).observed_by(150).count();
        assert!((5..=2 * SHORTLIST).contains(&observed), "{observed}");
    }

    #[test]
    fn switching_the_rule_gives_the_observers_of_a_peer_that_started_with_it() {
        let mut draw = in_sites(&[20, 9, 1], false);
        assert_eq!(all_observers(&draw), Vec::from_iter((0..30).map(|of| expected(&draw, of))), "as in older peers");
        for by_site in [true, false] {
            draw.spread_over_sites(by_site);
            assert!(draw.settle());
            assert_eq!(all_observers(&draw), all_observers(&in_sites(&[20, 9, 1], by_site)));
        }
    }
}

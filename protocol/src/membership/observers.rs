//! Assigns observers. Each member gets the members with the highest rendezvous weight for it, preferring distinct
//! racks.
//!
//! The lists of all members are kept, because a peer must know whom it observes. A joining member is merged into each
//! list in constant time. When a member goes, only the lists that contained it are rebuilt. A change therefore costs
//! one hash per member, not one per pair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::ids::rendezvous;

/// Marks an empty position in a list.
const EMPTY: u32 = u32::MAX;
/// The rack of members that name none. Each counts as a rack of its own.
const NO_RACK: u32 = 0;

/// The observers of every member, by dense index. Clones share memory until they change.
#[derive(Clone, Debug)]
pub(super) struct ObserverTable {
    count: usize,
    racks: BTreeMap<String, u32>,
    rows: Arc<Vec<Row>>,
    /// `count` positions per member, highest weight first.
    lists: Arc<Vec<u32>>,
    /// The members whose presence or rack has changed since the last [`ObserverTable::settle`].
    changed: BTreeSet<u32>,
    scratch: Vec<(u64, u32)>,
}

#[derive(Clone, Debug)]
struct Row {
    ring: u64,
    rack: u32,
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
            present: false,
            drawn: false,
            floor: 0,
            open: true,
        });
        Arc::make_mut(&mut self.lists).extend(std::iter::repeat_n(EMPTY, self.count));
    }

    pub fn set(&mut self, at: u32, rack: Option<&str>, present: bool) {
        let next = self.racks.len() as u32 + 1;
        let rack = match rack {
            None => NO_RACK,
            Some(name) => match self.racks.get(name) {
                Some(number) => *number,
                None => *self.racks.entry(name.to_owned()).or_insert(next),
            },
        };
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
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return false;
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

    /// The observers of a member, highest weight first.
    pub fn observers(&self, of: u32) -> impl Iterator<Item = u32> {
        self.list(of).iter().copied().filter(|at| *at != EMPTY)
    }

    /// The members that `by` observes.
    pub fn observed_by(&self, by: u32) -> impl Iterator<Item = u32> {
        let observed = move |of: &u32| self.rows[*of as usize].present && self.list(*of).contains(&by);
        (0..self.rows.len() as u32).filter(observed)
    }

    /// Whether one of two members observes the other.
    pub fn is_between(&self, one: u32, other: u32) -> bool {
        let observes = |by, of: u32| self.rows[of as usize].present && self.list(of).contains(&by);
        observes(one, other) || observes(other, one)
    }

    fn row(&mut self, at: u32) -> &mut Row {
        &mut Arc::make_mut(&mut self.rows)[at as usize]
    }

    fn list(&self, of: u32) -> &[u32] {
        &self.lists[of as usize * self.count..][..self.count]
    }

    fn rebuild(&mut self, of: u32) {
        Arc::make_mut(&mut self.lists)[of as usize * self.count..][..self.count].fill(EMPTY);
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
        rest.extend(self.observers(of).map(|other| (weigh(other), other)));
        rest.sort_unstable_by(|one, other| other.cmp(one));

        let place = of as usize * self.count;
        let (mut taken, mut open, mut floor) = (0, false, u64::MAX);
        let lists = Arc::make_mut(&mut self.lists);
        for spread in [true, false] {
            rest.retain(|&(weight, at)| {
                let rack = self.rows[at as usize].rack;
                let doubled = rack != NO_RACK
                    && lists[place..place + taken].iter().any(|other| self.rows[*other as usize].rack == rack);
                if taken == self.count || (spread && doubled) {
                    return true;
                }
                lists[place + taken] = at;
                taken += 1;
                open |= doubled;
                floor = floor.min(weight);
                false
            });
        }
        open |= taken < self.count;
        let row = self.row(of);
        (row.floor, row.open) = (floor, open);
        self.scratch = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PeerId;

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
}

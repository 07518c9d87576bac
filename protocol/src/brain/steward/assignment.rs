//! Who stewards an app: of the peers whose life is a minute old, or not much younger than the oldest, the one that
//! weighs most for it. Nobody votes; all who believe the same of the members reckon the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Steward;
use crate::base::ids::{AppId, PeerId, rendezvous};
use crate::base::time::Now;
use crate::brain::Brain;
use crate::brain::context::Context;
use crate::model::Machine;

/// A life younger than this stewards nothing while there are older ones, ms.
const MATURE_MS: u64 = 60_000;
/// Those who started together mature together: the oldest is not to be the only steward until the others follow, one by
/// one, and every app changes hands each time.
const COHORT_MS: u64 = 15_000;
/// Clocks that differ by less than this do not matter.
pub(in crate::brain) const CLOCKS_MS: u64 = 1_000;
/// For so long after a change of who may be a steward others may still believe what was true before it; who would be
/// the steward only since then waits so long before it places a new app, ms.
pub(super) const DOUBT_MS: u64 = 1_000;
/// As many may be an app's steward as far as this peer can tell: others may hold a few for dead, or for too young.
const PLAUSIBLE: usize = 3;
/// The most earlier beliefs that are kept.
const FORMER_MAX: usize = 8;
/// The most apps whose steward is remembered.
const FOUND_MAX: usize = 65_536;

/// Peers that may be stewards, and their places on the ring.
type Eligible = Arc<Vec<(PeerId, u64)>>;

/// Who may be a steward. Copies hold what is alike once.
#[derive(Clone, Debug)]
pub(super) struct Electorate {
    eligible: Eligible,
    /// The stewards of apps that were asked for lately, by the app's place on the ring: to weigh all peers again for
    /// each record of an app would cost more than reading it.
    found: Arc<BTreeMap<u64, PeerId>>,
    /// Who was eligible before, each with the time until which others may still believe it: monotonic, ms.
    former: Vec<(u64, Eligible)>,
    stale: bool,
    /// When a life matures next: monotonic, ms.
    until_ms: u64,
}

impl Electorate {
    pub fn new(now: Now) -> Self {
        Self { eligible: Arc::default(), found: Arc::default(), former: Vec::new(), stale: true, until_ms: now.ms }
    }

    /// When to look again although nobody came or went.
    pub fn deadline(&self) -> u64 {
        self.until_ms
    }

    /// Whether who is eligible has to be found anew.
    pub fn is_stale(&self, now_ms: u64) -> bool {
        self.stale || self.until_ms <= now_ms
    }

    /// Machines came, went or changed.
    pub fn members_changed(&mut self) {
        self.stale = true;
    }

    /// What is alike in both is held once from now on.
    pub fn share(&mut self, other: &Self) {
        if self.eligible == other.eligible {
            self.eligible = other.eligible.clone();
        }
        if self.found == other.found {
            self.found = other.found.clone();
        }
    }

    fn steward_of(&self, app: &AppId) -> Option<PeerId> {
        let ring = app.ring();
        self.found.get(&ring).copied().or_else(|| heaviest(&self.eligible, ring))
    }

    /// The steward of an app, and it is remembered.
    fn find(&mut self, app: &AppId) -> Option<PeerId> {
        let ring = app.ring();
        let found = self.found.get(&ring).copied();
        found.or_else(|| {
            let steward = heaviest(&self.eligible, ring)?;
            if self.found.len() == FOUND_MAX {
                self.found = Arc::default();
            }
            Arc::make_mut(&mut self.found).insert(ring, steward);
            Some(steward)
        })
    }
}

/// The age of a machine's present life where its clock shows this, as far as it matters to who may be a steward, ms.
pub(in crate::brain) fn maturity_ms(machine: &Machine, wall: u64) -> u64 {
    wall.saturating_sub(machine.life_since).min(MATURE_MS + COHORT_MS)
}

impl Steward {
    /// Whether this peer stewards an app.
    pub(super) fn is_steward_of(&mut self, cx: &Context, app: &AppId) -> bool {
        self.electorate.find(app) == Some(cx.me())
    }

    /// Whether others may hold somebody else for the app's steward, for they learn a little sooner or later than this
    /// peer who may be one. A peer that has just started knows of nobody, and there may be many.
    pub(super) fn is_in_doubt(&self, cx: &Context, app: &AppId) -> bool {
        let (now, ring) = (cx.now().ms, app.ring());
        let former = self.electorate.former.iter().filter(|(until_ms, _)| *until_ms > now);
        former.map(|(_, eligible)| heaviest(eligible, ring)).any(|steward| steward != Some(cx.me()))
    }
}

impl Brain {
    /// Finds the peers that may be stewards; where there are none, all that live. Whether they are others now.
    pub(super) fn find_eligible(&mut self) -> bool {
        let mut ages = Vec::new();
        for peer in self.cluster.members().live() {
            let Some(machine) = self.state.index().machines.get(&peer) else { continue };
            // Who has said goodbye answers nothing until it is back.
            if machine.draining || machine.restarting_until.is_some() {
                continue;
            }
            ages.push((peer, self.age_ms(&peer, machine)));
        }
        let oldest = ages.iter().map(|(_, age)| *age).max().unwrap_or(0);
        let ripe = MATURE_MS.min(oldest.saturating_sub(COHORT_MS));
        let young_ms = ages.iter().filter(|(_, age)| *age < ripe).map(|(_, age)| MATURE_MS - age).min();
        let mut eligible: Vec<(PeerId, u64)> =
            ages.iter().filter(|(_, age)| *age >= ripe).map(|(peer, _)| (*peer, peer.ring())).collect();
        if eligible.is_empty() {
            eligible.extend(self.cluster.members().live().map(|peer| (peer, peer.ring())));
        }
        let now = self.cx.now().ms;
        let electorate = &mut self.steward.electorate;
        electorate.former.retain(|(until_ms, _)| *until_ms > now);
        let changed = eligible != *electorate.eligible;
        if changed {
            let before = std::mem::replace(&mut electorate.eligible, Arc::new(eligible));
            electorate.found = Arc::default();
            electorate.former.truncate(FORMER_MAX - 1);
            electorate.former.insert(0, (now + DOUBT_MS, before));
        }
        electorate.stale = false;
        electorate.until_ms = now + young_ms.map_or(MATURE_MS, |ms| ms.min(MATURE_MS));
        changed
    }

    /// The age of a machine's present life, ms: by its own clock, for ours may show anything, and two peers have to agree
    /// on this. Before its vitals have come ours has to do, or whoever has just started would hold itself for the
    /// only steward (see `hear_vitals`).
    fn age_ms(&self, peer: &PeerId, machine: &Machine) -> u64 {
        let heard = self.state.index().vitals.get(peer).filter(|_| *peer != self.cx.me());
        heard.map_or(self.cx.now().wall, |heard| heard.wall(self.cx.now().ms)).saturating_sub(machine.life_since)
    }

    /// The steward of an app: the heaviest of the eligible.
    pub(crate) fn steward_of(&self, app: &AppId) -> Option<PeerId> {
        self.steward.electorate.steward_of(app)
    }

    /// Whether a peer may hold itself for an app's steward with good reason, though this peer may believe otherwise of
    /// a few: hardly anybody who is eligible weighs more, or it was the steward a moment ago.
    pub fn may_steward(&self, app: &AppId, peer: &PeerId) -> bool {
        let (ring, electorate) = (app.ring(), &self.steward.electorate);
        let weight = rendezvous(ring, peer.ring());
        let heavier = electorate.eligible.iter().filter(|(_, place)| rendezvous(ring, *place) > weight);
        heavier.take(PLAUSIBLE).count() < PLAUSIBLE
            || electorate.former.iter().any(|(_, eligible)| heaviest(eligible, ring) == Some(*peer))
    }
}

fn heaviest(eligible: &[(PeerId, u64)], app: u64) -> Option<PeerId> {
    eligible.iter().map(|(peer, ring)| (rendezvous(app, *ring), peer)).max().map(|(_, peer)| *peer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::test_support::{founder, machine};
    use crate::membership::Member;

    #[test]
    fn who_has_just_started_stewards_nothing_while_others_are_older() {
        for (ages_s, expected) in [
            ([600, 60, 59], [true, true, false]),
            ([70, 55, 54], [true, true, false]),
            ([40, 25, 24], [true, true, false]),
            ([15, 5, 0], [true, true, true]),
        ] {
            let (mut brain, peers) = (founder(), [2, 3, 4].map(|n| PeerId([n; 32])));
            let now = brain.cx.now();
            for (id, age_s) in peers.into_iter().zip(ages_s) {
                let member =
                    Member { id, rack: None, life: 1, restarting_until: None, wall: now.wall, draining: false };
                brain.members_mut().upsert(now, member);
                brain.index_mut().machines.insert(id, machine(now.wall - age_s * 1_000).into());
            }
            brain.find_eligible();
            let eligible = &brain.steward.electorate.eligible;
            let found = peers.map(|peer| eligible.iter().any(|(one, _)| *one == peer));
            assert_eq!(found, expected, "{ages_s:?}");
        }
    }
}

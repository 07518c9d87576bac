//! Assigns each app a steward by rendezvous hashing.
//!
//! A peer is eligible if its incarnation is a minute old, or not much younger than the oldest. There is no vote: peers
//! with the same view of the members compute the same steward.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Env;
use crate::base::ids::{AppId, PeerId, rendezvous};
use crate::base::time::Now;
use crate::brain::context::Context;
use crate::brain::state::SETTLE_MS;
use crate::membership::State;
use crate::model::Machine;

/// An incarnation younger than this is not eligible while older ones exist, in ms.
const MATURE_MS: u64 = 60_000;
/// Peers that started within this time of the oldest become eligible together, in ms. Otherwise the oldest would
/// steward everything first, and apps would move again as each other peer matured.
const COHORT_MS: u64 = 15_000;
/// A higher age has no further effect on eligibility, in ms.
pub(in crate::brain) const MATURITY_MS_MAX: u64 = MATURE_MS + COHORT_MS;
/// Clock differences below this are ignored, in ms.
pub(in crate::brain) const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// How long other peers may still use the previous set of eligible peers after it changes, in ms. A peer that became an
/// app's steward through the change waits this long before it places a new app.
const DOUBT_MS: u64 = 1_000;
/// The settling period after a steward has been marked down, in ms. That steward was suspect for at least the rest of
/// [`SETTLE_MS`], and would have refuted the suspicion if it could still reach this peer.
const SUCCESSION_MS: u64 = 2_000;
/// Number of top-ranked peers accepted as an app's steward. Other peers may consider a few of them dead or too young.
const PLAUSIBLE: usize = 3;
/// Maximum number of previous eligible sets kept.
const FORMER_MAX: usize = 8;
/// Maximum number of cached assignments.
const FOUND_MAX: usize = 65_536;
/// Ranking this many peers costs less than a lookup in the cache.
const UNCACHED_MAX: usize = 32;

/// The eligible peers with their ring positions.
type Eligible = Arc<Vec<(PeerId, u64)>>;

/// A machine's current incarnation.
struct Life {
    peer: PeerId,
    /// Its age by that machine's own clock, in ms. Until the machine's clock report arrives, this peer's clock is used,
    /// or a peer that has just started would consider itself the only steward.
    age_ms: u64,
    /// Its start by the majority's clocks, as the machine states it. Ages would not do for comparing two machines: they
    /// include the delays of reports, so peers would disagree on the cohort for a whole minute.
    began: u64,
}

/// The peers that are eligible as stewards. Clones share memory.
#[derive(Clone, Debug)]
pub(in crate::brain) struct Assignment {
    eligible: Eligible,
    /// Recent assignments, by the app's ring position. Ranking all peers for each record of an app would cost more than
    /// applying the record.
    found: Arc<BTreeMap<u64, PeerId>>,
    /// Previous eligible sets, each with the monotonic time until which other peers may still use it, in ms.
    former: Vec<(u64, Eligible)>,
    /// The monotonic times of the last change of the eligible set and of the one before it, in ms.
    changed_ms: (u64, u64),
    stale: bool,
    /// The monotonic time at which the next incarnation matures, in ms.
    until_ms: u64,
}

impl Assignment {
    pub fn new(now: Now) -> Self {
        Self {
            eligible: Arc::default(),
            found: Arc::default(),
            former: Vec::new(),
            changed_ms: (now.ms, now.ms),
            stale: true,
            until_ms: now.ms,
        }
    }

    /// The time at which to recompute the set even if membership has not changed.
    pub fn deadline(&self) -> u64 {
        self.until_ms
    }

    /// The monotonic time of the last change of the eligible set, in ms.
    pub fn changed_ms(&self) -> u64 {
        self.changed_ms.0
    }

    /// Whether the eligible set must be recomputed.
    pub fn is_stale(&self, now_ms: u64) -> bool {
        self.stale || self.until_ms <= now_ms
    }

    /// Marks the eligible set as out of date.
    pub fn members_changed(&mut self) {
        self.stale = true;
    }

    /// Whether a peer may be a steward.
    pub fn is_eligible(&self, peer: &PeerId) -> bool {
        // The list is in the order of the IDs.
        self.eligible.binary_search_by_key(peer, |(one, _)| *one).is_ok()
    }

    /// Deduplicates memory with another brain in this process.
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

    /// The eligible peers with the highest weights for a ring position, highest first.
    pub fn highest(&self, ring: u64, count: usize) -> Vec<PeerId> {
        let mut highest: Vec<(u64, PeerId)> = Vec::with_capacity(count + 1);
        for (peer, place) in self.eligible.iter() {
            let weight = rendezvous(ring, *place);
            if highest.len() < count || highest.last().is_some_and(|(least, _)| weight > *least) {
                highest.insert(highest.partition_point(|(other, _)| *other > weight), (weight, *peer));
                highest.truncate(count);
            }
        }
        highest.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Computes and caches the steward of an app.
    fn find(&mut self, app: &AppId) -> Option<PeerId> {
        let ring = app.ring();
        if self.eligible.len() <= UNCACHED_MAX {
            return heaviest(&self.eligible, ring);
        }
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

    /// Whether this peer stewards an app.
    pub fn is_steward_of(&mut self, cx: &Context, app: &AppId) -> bool {
        self.find(app) == Some(cx.me())
    }

    /// Whether other peers may still consider another peer the app's steward, because they learn of membership changes
    /// at different times. This also holds for a peer that has just started and knows no members yet.
    pub fn is_in_doubt(&self, cx: &Context, app: &AppId) -> bool {
        let (now, ring) = (cx.now().ms, app.ring());
        let former = self.former.iter().filter(|(until_ms, _)| *until_ms > now);
        former.map(|(_, eligible)| heaviest(eligible, ring)).any(|steward| steward != Some(cx.me()))
    }
}

/// The age of a machine's incarnation when its clock shows `wall`, in ms. It is capped at [`MATURITY_MS_MAX`], and is
/// negative after the clock has gone back.
pub(in crate::brain) fn maturity_ms(machine: &Machine, wall: u64) -> i128 {
    (i128::from(wall) - i128::from(machine.life_since)).min(MATURITY_MS_MAX.into())
}

impl Env {
    /// The number of peers among which the apps are divided.
    pub(crate) fn steward_count(&self) -> usize {
        self.assignment.eligible.len()
    }

    /// Recomputes the eligible peers, and falls back to all live peers if there are none. Returns whether the set
    /// changed.
    pub(in crate::brain) fn find_eligible(&mut self) -> bool {
        let (mut lives, wall) = (Vec::new(), self.majority_now().wall);
        for peer in self.peers.members().live() {
            let Some(machine) = self.state.index().machines.get(&peer) else { continue };
            // A peer that has announced a restart does not respond until it is back.
            if machine.draining || machine.restarting_until.is_some() {
                continue;
            }
            lives.push(self.life_of(peer, machine, wall));
        }
        let first = lives.iter().map(|life| life.began).min().unwrap_or(0);
        let is_ripe = |life: &&Life| life.age_ms >= MATURE_MS || life.began - first <= COHORT_MS;
        let young_ms = lives.iter().filter(|life| !is_ripe(life)).map(|life| MATURE_MS - life.age_ms).min();
        let mut eligible: Vec<(PeerId, u64)> =
            lives.iter().filter(is_ripe).map(|life| (life.peer, life.peer.ring())).collect();
        if eligible.is_empty() {
            eligible.extend(self.peers.members().live().map(|peer| (peer, peer.ring())));
        }
        let (now, doubt_ms) = (self.cx.now().ms, self.doubt_ms());
        let assignment = &mut self.assignment;
        assignment.former.retain(|(until_ms, _)| *until_ms > now);
        let changed = eligible != *assignment.eligible;
        if changed {
            let before = std::mem::replace(&mut assignment.eligible, Arc::new(eligible));
            assignment.found = Arc::default();
            assignment.former.truncate(FORMER_MAX - 1);
            assignment.former.insert(0, (now + doubt_ms, before));
            assignment.changed_ms = (now, assignment.changed_ms.0);
        }
        assignment.stale = false;
        assignment.until_ms = now + young_ms.map_or(MATURE_MS, |ms| ms.min(MATURE_MS));
        changed
    }

    /// [`DOUBT_MS`] on this cluster's links.
    pub(in crate::brain) fn doubt_ms(&self) -> u64 {
        self.wait_for_all_ms(DOUBT_MS, 6)
    }

    /// [`SETTLE_MS`] on this cluster's links.
    pub(in crate::brain) fn settle_ms(&self) -> u64 {
        self.wait_for_all_ms(SETTLE_MS, 24)
    }

    /// The monotonic end of the settling period for an app that this peer takes over now, in ms. The period is shorter
    /// if the previous steward has just been marked down, but it still covers the stewards before that one.
    pub(in crate::brain) fn settling_end(&self, app: &AppId) -> u64 {
        let (now, assignment) = (self.cx.now().ms, &self.assignment);
        let (last_ms, earlier_ms) = assignment.changed_ms;
        let before = assignment.former.first().filter(|_| last_ms == now);
        match before.and_then(|(_, eligible)| heaviest(eligible, app.ring())) {
            Some(steward) if self.peers.members().state(&steward) == State::Down => {
                let cut_ms = self.peers.members().refutation_cut_ms(&steward);
                (now + cut_ms + self.wait_for_all_ms(SUCCESSION_MS, 12)).max(earlier_ms + self.settle_ms())
            }
            _ => now + self.settle_ms(),
        }
    }

    /// Describes a machine's incarnation. `wall` is the time by the majority's clocks.
    fn life_of(&self, peer: PeerId, machine: &Machine, wall: u64) -> Life {
        let (now, report) = (self.cx.now(), self.state.index().vitals.get(&peer));
        let shows = report.filter(|_| peer != self.cx.me()).map_or(now.wall, |heard| heard.wall(now.ms));
        let age_ms = shows.saturating_sub(machine.life_since);
        let ahead_ms = report.and_then(|heard| heard.signed.vitals.ahead_ms).unwrap_or(0);
        let stated = machine.life_since.saturating_add_signed(ahead_ms.saturating_neg());
        // A machine may not know yet that its clock is wrong. If that clock has gone back, the start lies in the future.
        // Taking the present instead would make the cohort depend on the moment at which each peer computes it.
        let estimated = wall.saturating_add(machine.life_since).saturating_sub(shows);
        Life { peer, age_ms, began: if stated.abs_diff(estimated) <= COHORT_MS { stated } else { estimated } }
    }

    /// The steward of an app: the eligible peer with the highest rendezvous weight.
    pub(crate) fn steward_of(&self, app: &AppId) -> Option<PeerId> {
        let incumbent = app.is_framework().then(|| self.incumbent(app)).flatten();
        incumbent.or_else(|| self.assignment.steward_of(app))
    }

    /// The writer of a framework's head stream, if it can go on leading.
    fn incumbent(&self, app: &AppId) -> Option<PeerId> {
        let (head, _) = self.state.journals().get(app)?.head()?;
        let machine = self.state.index().machines.get(&head.writer)?;
        let stays = !machine.draining && machine.restarting_until.is_none();
        (stays && self.peers.members().state(&head.writer) <= State::Suspect).then_some(head.writer)
    }

    /// Whether a peer could reasonably consider itself an app's steward, given that views of the membership differ.
    /// That is the case if fewer than three eligible peers outrank it, or if it was the steward recently.
    pub(in crate::brain) fn is_plausible_steward(&self, app: &AppId, peer: &PeerId) -> bool {
        let (ring, assignment) = (app.ring(), &self.assignment);
        let weight = rendezvous(ring, peer.ring());
        let heavier = assignment.eligible.iter().filter(|(_, place)| rendezvous(ring, *place) > weight);
        heavier.take(PLAUSIBLE).count() < PLAUSIBLE
            || self.state.has_led(app, peer)
            || assignment.former.iter().any(|(_, eligible)| heaviest(eligible, ring) == Some(*peer))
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
    fn young_peer_is_not_eligible_while_older_ones_exist() {
        for (ages_s, expected) in [
            ([600, 60, 59], [true, true, false]),
            ([70, 55, 54], [true, true, false]),
            ([40, 25, 24], [true, true, false]),
            ([15, 5, 0], [true, true, true]),
            // A clock has gone back.
            ([10, 5, -3_600], [true, true, false]),
            ([20, 5, -3_600], [true, true, false]),
        ] {
            let (mut brain, peers) = (founder(), [2, 3, 4].map(|n| PeerId([n; 32])));
            let now = brain.env.cx.now();
            for (id, age_s) in peers.into_iter().zip(ages_s) {
                let member =
                    Member { id, rack: None, life: 1, restarting_until: None, wall: now.wall, draining: false };
                brain.members_mut().upsert(now, member);
                brain.index_mut().machines.insert(id, machine(now.wall.saturating_add_signed(age_s * -1_000)).into());
            }
            brain.env.find_eligible();
            let eligible = &brain.env.assignment.eligible;
            let found = peers.map(|peer| eligible.iter().any(|(one, _)| *one == peer));
            assert_eq!(found, expected, "{ages_s:?}");
        }
    }
}

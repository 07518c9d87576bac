//! Detection of members that do not respond to the leader.
//!
//! Gossip may report a peer as alive while its replica has failed. The leader treats a member that stays unresponsive
//! as down, so that another peer replaces it.

use std::collections::BTreeMap;

use crate::consensus::TICK_MS;
use crate::voters::{Candidate, GRACE_MS, PeerStatus};

/// How long an unresponsive peer is excluded before it may be chosen again, in ms.
const EXCLUSION_MS: u64 = 600_000;

/// The unresponsive members that the leader has seen since it was elected.
#[derive(Debug, Default)]
pub struct Unresponsive {
    /// For each member, the number of ticks without a response. Counting ticks ignores time in which the leader was
    /// paused.
    ticks: BTreeMap<u64, u64>,
    /// The excluded peers, each with the end of its exclusion.
    excluded: BTreeMap<u64, u64>,
}

impl Unresponsive {
    /// Records whether each member is healthy. Called on every tick.
    pub fn observe(&mut self, members: impl IntoIterator<Item = (u64, bool)>, now_ms: u64) {
        let mut ticks = BTreeMap::new();
        for (node, does) in members {
            if does {
                self.excluded.remove(&node);
                continue;
            }
            let silent = self.ticks.get(&node).map_or(1, |ticks| ticks + 1);
            ticks.insert(node, silent);
            if silent * TICK_MS >= GRACE_MS {
                self.excluded.insert(node, now_ms + EXCLUSION_MS);
            }
        }
        self.ticks = ticks;
        self.excluded.retain(|_, until_ms| *until_ms > now_ms);
    }

    /// Lifts the exclusion of peers that gossip also reports as down or departed, so they can rejoin when they return.
    pub fn readmit(&mut self, candidates: &[Candidate]) {
        for one in candidates {
            if matches!(one.standing, PeerStatus::Down(_) | PeerStatus::Departed) {
                self.excluded.remove(&one.node);
            }
        }
    }

    /// Marks the excluded peers as down, overriding gossip.
    pub fn mark_down(&self, candidates: &mut [Candidate]) {
        let silent = candidates.iter_mut().filter(|one| self.excluded.contains_key(&one.node));
        for one in silent.filter(|one| one.standing != PeerStatus::Departed) {
            one.standing = PeerStatus::Down(GRACE_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_member_is_excluded_for_a_while() {
        let alive = PeerStatus::Alive(99_000);
        let gossip = |standing| [Candidate { node: 2, standing, since_ms: 2, rack: None }];
        let standing = |unresponsive: &Unresponsive| {
            let mut gossip = gossip(alive);
            unresponsive.mark_down(&mut gossip);
            gossip[0].standing
        };
        let mut unresponsive = Unresponsive::default();
        (1..GRACE_MS / TICK_MS).for_each(|_| unresponsive.observe([(2, false)], 0));
        assert_eq!(standing(&unresponsive), alive);
        unresponsive.observe([(2, false)], 0);
        assert_eq!(standing(&unresponsive), PeerStatus::Down(GRACE_MS));
        unresponsive.observe([(2, true)], 0);
        assert_eq!(standing(&unresponsive), alive, "the member responded again");

        (0..GRACE_MS / TICK_MS).for_each(|_| unresponsive.observe([(2, false)], 0));
        // The peer is no longer a member.
        unresponsive.observe([], EXCLUSION_MS - 1);
        assert_eq!(standing(&unresponsive), PeerStatus::Down(GRACE_MS));
        unresponsive.observe([], EXCLUSION_MS);
        assert_eq!(standing(&unresponsive), alive, "the exclusion has ended");
        unresponsive.observe([(2, false)], EXCLUSION_MS);
        assert_eq!(standing(&unresponsive), alive, "the grace period starts again");

        (0..GRACE_MS / TICK_MS).for_each(|_| unresponsive.observe([(2, false)], 0));
        unresponsive.readmit(&gossip(alive));
        assert_eq!(standing(&unresponsive), PeerStatus::Down(GRACE_MS));
        unresponsive.readmit(&gossip(PeerStatus::Down(0)));
        assert_eq!(standing(&unresponsive), alive, "the whole machine was down and has returned");
    }
}

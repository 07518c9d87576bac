//! Derives each member's state (alive, suspect, down or left) from the evidence, and updates the mass-failure guard.

use std::collections::BTreeSet;

use super::mass_failure::Visibility;
use super::peer::Peer;
use super::{Action, Membership, State};
use crate::base::ids::PeerId;
use crate::base::time::{Now, wait_ms};

/// The round trips that a suspect has to refute. The suspicion and the refutation may each stall on their way.
const REFUTE_ROUND_TRIPS: u64 = 12;
/// The longest time to refute that slow links can cause, in ms.
const REFUTE_MS_MAX: u64 = 8_000;

impl Membership {
    /// The time that a suspect has to refute.
    pub(super) fn refute_ms(&self) -> u64 {
        let on_slow_links = wait_ms(0, REFUTE_ROUND_TRIPS, self.slowest_ms).min(REFUTE_MS_MAX);
        self.tuning.refute_ms.max(on_slow_links) + self.known as u64 / 10
    }

    /// Refutes a suspicion of this peer by requesting a higher incarnation.
    pub(super) fn refute(&mut self, life: u64) {
        let above = life.saturating_add(1);
        if life >= self.peers[self.me as usize].life && above > self.refuted {
            self.refuted = above;
            self.actions.push(Action::Refute { life: above });
        }
    }

    /// Records a peer's incarnation. A higher one voids all suspicions of earlier incarnations.
    pub(super) fn raise(&mut self, now: Now, at: u32, life: u64) {
        let refute_ms = self.refute_ms();
        let peer = &mut self.peers[at as usize];
        if life > peer.life {
            peer.life = life;
            // A new incarnation is evidence of life, however it arrived.
            peer.last_seen_ms = now.ms;
            let was_false = peer.refuted_soon(now.ms, refute_ms);
            if was_false && peer.suspicion.is_some_and(|suspicion| suspicion.is_unreachable) {
                // The heartbeat timeout was not at fault.
                self.reachability.mark_lossy(now.ms, at);
            } else if was_false && peer.mine.is_some() {
                peer.doubted(now.ms);
                self.health.worsen(now.ms);
            }
            self.touched.insert(at);
        }
    }

    /// Re-evaluates every member that has new evidence or an expired timer.
    pub(super) fn evaluate(&mut self, now: Now) {
        while let Some(alarm) = self.alarms.first().copied().filter(|alarm| alarm.0 <= now.ms) {
            self.alarms.remove(&alarm);
            self.touched.insert(alarm.1);
        }
        let refute_ms = self.refute_ms();
        let mut lost = Vec::new();
        if !self.touched.is_empty() {
            self.suspect_ms = 0;
        }
        for at in std::mem::take(&mut self.touched) {
            let refute_ms = refute_ms - self.refutation_cut_at(at);
            let peer = &mut self.peers[at as usize];
            if peer.mine.is_some_and(|life| life < peer.life || peer.left_ms.is_some()) {
                peer.mine = None;
                self.actions.push(Action::Withdraw { subject: peer.id });
            }
            if !peer.known {
                continue;
            }
            self.alarms.extend(peer.unrecorded_expiry(now.ms).map(|ms| (ms, at)));
            let (state, again) = if at == self.me { peer.evaluated_self() } else { peer.evaluated(now.ms, refute_ms) };
            self.alarms.extend(again.map(|ms| (ms, at)));
            if state == peer.state {
                continue;
            }
            let (was_live, before) = (peer.is_live(), peer.state);
            peer.state = state;
            peer.since_ms = now.ms;
            self.actions.push(Action::Changed { peer: peer.id, state });
            if was_live && state == State::Down && !peer.draining {
                lost.push(peer.id);
            }
            if state == State::Down {
                self.down.insert(peer.id, peer.suspicion.map_or(peer.life, |suspicion| suspicion.life));
                self.remember_stale = true;
            } else if before == State::Down {
                self.down.remove(&peer.id);
                self.remember_stale = true;
            }
            let is_live = peer.is_live();
            if was_live != is_live {
                self.live = if is_live { self.live + 1 } else { self.live - 1 };
                self.epoch += 1;
                self.guard_stale = true;
                self.draw.present(at, is_live);
            }
            if state == State::Left {
                self.known -= 1;
                self.guard_stale = true;
            }
        }
        if !lost.is_empty() {
            let before = || self.peers.iter().filter(|peer| peer.is_live()).map(|peer| peer.id);
            self.guard.lose(now.ms, || before().chain(lost.iter().copied()).collect());
        }
    }

    /// Re-evaluates the mass-failure guard if its inputs have changed or its deadline has passed.
    pub(super) fn review(&mut self, now: Now) {
        if !self.guard_stale && self.guard.deadline().is_none_or(|ms| now.ms < ms) {
            return;
        }
        self.guard_stale = false;
        let reference_before = self.guard.reference().map_or(0, BTreeSet::len);
        let row = |id: &PeerId| self.index.get(id).map(|at| &self.peers[*at as usize]);
        // A draining member counts while it is up, but its shutdown is not a loss.
        let planned = |peer: &Peer| peer.left_ms.is_some() || peer.draining && !peer.is_live();
        self.guard.plan(|id| row(id).is_some_and(planned));
        let lately = now.ms.saturating_sub(self.tuning.loss_ms);
        let mut visibility = Visibility::default();
        for (nth, id) in self.guard.reference().into_iter().flatten().enumerate() {
            let peer = row(id);
            let seen = peer.is_some_and(Peer::is_live);
            visibility.of += 1;
            visibility.sees += u32::from(seen);
            visibility.lowest |= nth == 0 && seen;
            visibility.lost_lately += u32::from(peer.is_some_and(|p| p.state == State::Down && p.since_ms >= lately));
        }
        self.guard.review(now.ms, visibility);
        self.remember_stale |= self.guard.reference().map_or(0, BTreeSet::len) != reference_before;
        let held = self.guard.held(now.ms);
        if held != self.held {
            self.held = held;
            self.actions.push(Action::Held(held));
        }
    }
}

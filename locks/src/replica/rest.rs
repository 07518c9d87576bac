//! The rest of an unused group, which saves the CPU time of idle peers.
//!
//! A resting replica performs one tick in forty, so heartbeats and elections slow down together. Safety never depends on
//! ticks. A group rests only if it has no lease and every member has offered to, which a replica of protocol 2 never
//! does. A request, an election, a lost message, a machine's failure or a silent leader ends the rest on all members.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};

use super::Replica;
use crate::consensus::{HEARTBEAT_TICKS, TICK_MS};
use crate::voters::{Candidate, PeerStatus};
use crate::wire::Body;

/// The interval between the ticks of a resting replica, in ms.
const REST_TICK_MS: u64 = 40 * TICK_MS;
/// The interval between the heartbeats of a resting leader, in ms.
const REST_HEARTBEAT_MS: u64 = HEARTBEAT_TICKS as u64 * REST_TICK_MS;
/// A replica is ready to rest after this long without activity, in ms.
const QUIET_MS: u64 = 3_000;
/// The minimum interval between a follower's offers, and how long the leader relies on one, in ms.
const OFFER_INTERVAL_MS: u64 = 800;
const OFFER_VALID_MS: u64 = 2_500;
/// A follower ends the rest if the leader's heartbeat is this late, in ms.
const LATE_MS: u64 = 400;

/// A replica's part in the rest. All times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Rest {
    is_resting: bool,
    ticked_ms: u64,
    active_ms: u64,
    /// On a follower: the time of the leader's last message, and of this replica's last offer.
    heard_ms: u64,
    offered_ms: u64,
    /// On the leader: the time of each member's last offer.
    offers: BTreeMap<u64, u64>,
    /// The peers' statuses in the last report from gossip.
    statuses: Vec<(u64, Discriminant<PeerStatus>)>,
}

impl Replica {
    /// While the group rests, the time before which [`super::Input::Tick`] has no effect, in ms.
    pub fn rests_until_ms(&self) -> Option<u64> {
        let silent_ms = if self.consensus.is_leader() { u64::MAX } else { self.leader_silent_ms() };
        let rests = self.rest.is_resting && !self.has_diverged();
        rests.then(|| silent_ms.min(self.rest.ticked_ms + REST_TICK_MS))
    }

    /// The time at which a resting follower considers the leader silent.
    fn leader_silent_ms(&self) -> u64 {
        self.rest.heard_ms + REST_HEARTBEAT_MS + self.wait_ms(LATE_MS, 4)
    }

    /// Records activity, and ends the rest on all members.
    pub(super) fn wake(&mut self) {
        self.rest.active_ms = self.now_ms;
        if std::mem::take(&mut self.rest.is_resting) {
            self.announce_rest(false);
        }
    }

    fn announce_rest(&mut self, is_resting: bool) {
        self.other_members().into_iter().for_each(|member| self.send(member, Body::Rest(is_resting)));
    }

    fn is_quiet(&self) -> bool {
        self.rest.active_ms + QUIET_MS <= self.now_ms
    }

    /// Begins or ends the rest. Returns `false` if the tick must be skipped.
    pub(super) fn rest_tick(&mut self) -> bool {
        if self.rests_until_ms().is_some_and(|until_ms| self.now_ms < until_ms) {
            return false;
        }
        self.rest.ticked_ms = self.now_ms;
        let has_leases = self.store.total(|store| usize::from(store.leases().next().is_some())) > 0;
        if has_leases || self.has_diverged() || self.consensus.leader() == 0 || self.consensus.group().changing {
            self.wake();
        } else if self.consensus.is_leader() {
            // An offer responds to a heartbeat, so it may be as old as the last one.
            let valid_ms = self.wait_ms(OFFER_VALID_MS, 12) + if self.rest.is_resting { REST_HEARTBEAT_MS } else { 0 };
            self.rest.offers.retain(|_, offered_ms| self.now_ms < *offered_ms + valid_ms);
            let is_agreed = self.other_members().iter().all(|member| self.rest.offers.contains_key(member));
            if self.rest.is_resting && !is_agreed {
                self.wake();
            } else if !self.rest.is_resting && is_agreed && self.is_quiet() {
                self.rest.is_resting = true;
                self.announce_rest(true);
            }
        } else if self.rest.is_resting && self.leader_silent_ms() <= self.now_ms {
            self.wake();
        }
        true
    }

    /// Handles the arrival of a Raft message. A follower's offer travels with its response.
    pub(super) fn rest_on_message(&mut self, from: u64, is_routine: bool) {
        if !is_routine {
            return self.wake();
        }
        if from == self.consensus.leader() {
            self.rest.heard_ms = self.now_ms;
            if self.is_quiet() && self.rest.offered_ms + OFFER_INTERVAL_MS <= self.now_ms {
                self.rest.offered_ms = self.now_ms;
                self.send(from, Body::Rest(true));
            }
        }
    }

    /// Handles another member's offer, its announcement of the rest, or its announcement of the end.
    pub(super) fn receive_rest(&mut self, from: u64, is_resting: bool) {
        if !is_resting {
            self.wake();
        } else if self.consensus.is_leader() && self.consensus.knows(from) {
            self.rest.offers.insert(from, self.now_ms);
        } else if from == self.consensus.leader() && self.is_quiet() {
            (self.rest.is_resting, self.rest.heard_ms) = (true, self.now_ms);
        } else if from == self.consensus.leader() {
            self.send(from, Body::Rest(false));
        }
    }

    /// Ends the rest if a peer has joined or changed its status, because the voters may have to change.
    pub(super) fn rest_on_candidates(&mut self, candidates: &[Candidate]) {
        let statuses = candidates.iter().map(|one| (one.node, discriminant(&one.standing))).collect();
        if std::mem::replace(&mut self.rest.statuses, statuses) != self.rest.statuses {
            self.wake();
        }
    }
}

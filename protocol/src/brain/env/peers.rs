//! What this peer knows about the other machines: which are alive, which are expected back, and their clocks.

use std::collections::{BTreeMap, BTreeSet};

use super::Env;
use super::clocks::Clocks;
use super::round_trips::RoundTrips;
use super::shares::Accounts;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::brain::context::Context;
use crate::brain::state::{Applied, State};
use crate::ledger::record::{Kind, RecordKey};
use crate::membership::{self, Action, Member, Membership, Probe};
use crate::wire::{Message, Stamp};

/// How long after its own start a peer waits for the other machines, in ms.
const RETURN_MS: u64 = 60_000;
/// How long the finding that a machine is unreachable is believed, in ms. An older one may come from the other side of
/// a partition that has just healed.
const UNREACHABLE_MS: u64 = 1_500;

/// The failure detector and the measurements that belong to it. The component `cluster` drives it.
#[derive(Debug)]
pub(in crate::brain) struct Peers {
    pub(super) members: Membership,
    pub(super) clocks: Clocks,
    pub(super) round_trips: RoundTrips,
    awaited: Awaited,
    /// The observer that has last suspected each machine.
    accusers: BTreeMap<PeerId, PeerId>,
}

/// The machines that shut down together with this one and have not returned.
#[derive(Debug, Default)]
struct Awaited {
    machines: BTreeSet<PeerId>,
    /// Monotonic time, in ms.
    until_ms: u64,
}

impl Peers {
    pub(super) fn new(members: Membership) -> Self {
        Self {
            members,
            clocks: Clocks::default(),
            round_trips: RoundTrips::default(),
            awaited: Awaited::default(),
            accusers: BTreeMap::new(),
        }
    }

    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// How far the majority of neighbouring wall clocks is ahead of this peer's, in ms.
    pub fn majority_offset_ms(&self, now: Now) -> i64 {
        self.clocks.majority_ms(now)
    }

    /// Records that the connection to a peer went up or down.
    pub fn link_changed(&mut self, now: Now, peer: &PeerId, up: bool) {
        self.members.link(now, peer, up);
        if !up {
            self.clocks.forget(peer);
        }
    }

    /// Records a heartbeat for clock estimation, round trips and failure detection.
    pub fn record_heartbeat(&mut self, state: &State, now: Now, from: PeerId, incarnation: u64, clock: &Stamp) {
        if self.clocks.record(now, from, clock).is_some_and(|ms| self.round_trips.record(now.ms, from, ms)) {
            self.round_trips.refresh(state.index(), &mut self.members);
        }
        self.members.heard(now, &from, incarnation);
    }

    /// Whether a change raises a new suspicion or refutes an open one. Ask before [`Peers::observe`].
    pub(super) fn is_news_of_life(&self, applied: &Applied) -> bool {
        match applied {
            Applied::Machine { owner, life, .. } => self.members.is_relief(owner, *life),
            Applied::Suspicion { subject, life, .. } => self.members.is_charge(subject, *life),
            _ => false,
        }
    }

    /// Passes machine records, suspicions and removals to the failure detector.
    pub(super) fn observe(&mut self, cx: &Context, state: &State, applied: &Applied) {
        let now = cx.now();
        match applied {
            Applied::Machine { owner, .. } => {
                let Some(machine) = state.index().machines.get(owner) else { return };
                let member = Member {
                    id: *owner,
                    rack: machine.labels.get("rack").cloned(),
                    life: machine.life,
                    restarting_until: machine.restarting_until,
                    wall: state.index().vitals.get(owner).map_or(now.wall, |heard| heard.wall(now.ms)),
                    draining: machine.draining,
                };
                self.members.upsert(now, member);
                self.members.set_site(owner, machine.site());
                self.members.spread_over_sites(state.index().spreads_over_sites());
                self.stop_awaiting(state, owner);
                self.round_trips.machine_changed(state.index(), &cx.me(), owner);
                self.round_trips.refresh(state.index(), &mut self.members);
            }
            Applied::Suspicion { observer, subject, life, unreachable_at } => {
                if self.members.is_charge(subject, *life) {
                    self.accusers.insert(*subject, *observer);
                }
                let age_ms = |at: u64| now.wall.saturating_add_signed(self.clocks.majority_ms(now)).abs_diff(at);
                match unreachable_at.is_some_and(|at| age_ms(at) <= UNREACHABLE_MS) {
                    true => self.members.verdict_unreachable(now, observer, subject, *life),
                    false => self.members.verdict(now, observer, subject, *life),
                }
            }
            Applied::Departure { peer, .. } => {
                self.accusers.remove(peer);
                self.members.depart(now, peer);
                self.members.spread_over_sites(state.index().spreads_over_sites());
            }
            _ => {}
        }
    }

    /// Returns the failure detector's actions and probes that are due. An older member would neither report on the
    /// machines that it observes nor agree on when they are down, so nothing is probed while there is one.
    pub fn tick(&mut self, now: Now, state: &State) -> (Vec<Action>, Vec<Probe>) {
        self.members.set_probing(!state.index().has_older_members());
        (self.members.tick(now), self.members.take_probes())
    }

    /// Records the result of a probe.
    pub fn link_probed(&mut self, now: Now, peer: &PeerId, is_unacknowledged: bool) {
        self.members.probed(now, peer, is_unacknowledged);
    }

    /// Records that another observer cannot reach a machine.
    pub fn reported_unreachable(&mut self, now: Now, from: &PeerId, subject: &PeerId, life: u64) {
        self.members.reported_unreachable(now, from, subject, life);
    }

    /// The clocks to send in a heartbeat.
    pub fn stamp(&mut self, now: Now, to: &PeerId) -> Stamp {
        self.clocks.stamp(now, to)
    }

    /// Records that this peer did not run for a while.
    pub fn woke(&mut self, now: Now) {
        self.clocks.woke_ms = now.ms;
    }

    /// Makes the machines that are down or shut down count as lost.
    pub fn unfreeze(&mut self, now: Now) {
        self.members.unfreeze(now);
        self.awaited = Awaited::default();
    }

    /// Starts to wait for the machines in the ledger that shut down together with this one.
    pub fn await_switched_off(&mut self, cx: &Context, state: &State) {
        let others = state.index().machines.keys().filter(|peer| **peer != cx.me() && state.is_switched_off(peer));
        self.awaited = Awaited { machines: others.copied().collect(), until_ms: cx.now().ms + RETURN_MS };
    }

    /// Stops waiting for a machine that has returned or was removed.
    fn stop_awaiting(&mut self, state: &State, peer: &PeerId) {
        let liveness = self.members.state(peer);
        if liveness == membership::State::Left || liveness == membership::State::Alive && !state.is_switched_off(peer) {
            self.awaited.machines.remove(peer);
        }
    }
}

impl Env {
    /// Follows the failure detector's new verdict about a machine.
    pub(in crate::brain) fn liveness_changed(&mut self, peer: &PeerId) {
        self.accounts.iter_mut().for_each(Accounts::recount_machines);
        self.peers.stop_awaiting(&self.state, peer);
        self.expect_end_of_tolerance(peer);
        self.peers.round_trips.refresh(self.state.index(), &mut self.peers.members);
        self.assignment.members_changed();
        self.dirty.notify_machines();
    }

    /// Sends a machine the suspicion of itself, if its heartbeat shows that it has not refuted that. Gossip would repair
    /// a lost record only after the machine is down.
    pub(in crate::brain) fn repeat_suspicion(&mut self, machine: PeerId) {
        if !matches!(self.peers.members.state(&machine), membership::State::Suspect | membership::State::Down) {
            return;
        }
        let key = RecordKey { kind: Kind::VERDICT, id: machine.hex().into() };
        let accusers = [self.peers.accusers.get(&machine).copied(), Some(self.cx.me())];
        let verdict = accusers.iter().flatten().find_map(|accuser| self.state.ledger().get(accuser, &key)).cloned();
        if let Some(verdict) = verdict.filter(|_| self.peers.members.is_relief(&machine, u64::MAX)) {
            self.cx.send(machine, Message::Told(vec![verdict]));
        }
    }

    /// Whether the daemon is unsure that its identity is its own, as a clone is.
    pub(crate) fn doubts_identity(&self) -> bool {
        self.standing.is_held
    }

    /// The monotonic time until which a machine's tasks wait for it to return, in ms.
    pub(crate) fn awaited_until(&self, now_ms: u64, machine: &PeerId) -> Option<u64> {
        let Awaited { machines, until_ms } = &self.peers.awaited;
        (now_ms < *until_ms && machines.contains(machine)).then_some(*until_ms)
    }

    /// The monotonic time until which this peer waits for any machine, in ms.
    pub(crate) fn awaits_until(&self, now_ms: u64) -> Option<u64> {
        self.awaited_until(now_ms, self.peers.awaited.machines.first()?)
    }
}

#[cfg(test)]
impl Peers {
    pub fn members_mut(&mut self) -> &mut Membership {
        &mut self.members
    }

    pub fn record_clock(&mut self, now: Now, from: PeerId, clock: &Stamp) {
        self.clocks.record(now, from, clock);
    }
}

//! Membership: failure detection, and the decision whether a failed machine's tasks may be replaced.
//!
//! # Failure detection
//!
//! Each peer is watched by a few *observers*: the live members with the highest rendezvous weight for it. Every peer
//! therefore computes the same observers. An observer and its subject keep a persistent link and exchange heartbeats
//! every second.
//!
//! Whichever end misses several heartbeats writes a *suspicion* (a `verdict` record) against the other's current
//! *incarnation* (its `life`). Both ends must do this. Otherwise a peer that lost all its observers would never notice,
//! never choose new ones, and stay isolated.
//!
//! The suspicion is gossiped like any record. A subject that is alive receives it over any link and refutes it by
//! raising its incarnation. Otherwise every peer marks it *down* shortly afterwards. Observers are then reassigned, so
//! even the failure of most of a cluster is detected in a few rounds.
//!
//! The design follows SWIM (Das et al. 2002), with the local health multiplier of Lifeguard (Dadgar et al. 2018) and
//! the fixed observers of Rapid (Suresh et al. 2018).
//!
//! A machine that is down takes no further part in scheduling. The mass-failure guard decides whether its tasks are
//! *lost* and must be replaced: a peer that suddenly sees less than half of the members first assumes that it is the
//! one that is cut off.
//!
//! # Usage
//!
//! Report each input, then call [`Membership::tick`], and call it again at [`Membership::next_deadline`]. At startup,
//! call [`Membership::new`] with the saved state. Then pass every `machine` record to [`Membership::upsert`], every
//! suspicion (including this peer's) to [`Membership::verdict`] and every departure to [`Membership::depart`], before
//! the first tick.
//!
//! The transport must redial a desired link within seconds, for as long as it is desired. A few peers always want a
//! link to each down member, which reconnects the sides of a partition. Two peers may briefly disagree about who
//! observes whom, so that only one wants the link. A heartbeat that arrives without a persistent link is therefore
//! answered with one heartbeat.
//!
//! # Submodules
//!
//! - `detector`: heartbeat timeouts.
//! - `reachability`: the short path for a machine whose kernel has stopped answering.
//! - `peer` and `evaluate`: the evidence about each member, and the state that follows from it.
//! - `observers` and `links`: who observes whom, and which links to keep.
//! - `mass_failure`: the mass-failure guard.

mod detector;
mod evaluate;
mod links;
mod mass_failure;
mod observers;
mod peer;
mod reachability;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::chunks::Chunks;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use detector::Health;
use links::Probes;
pub use mass_failure::{Held, Pace};
use mass_failure::{MassFailureGuard, SavedState};
use observers::ObserverTable;
use peer::{Peer, Suspicion};
pub use reachability::Probe;
use reachability::Reachability;

/// The parameters of the membership protocol. Durations are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    pub heartbeat_ms: u64,
    /// The number of missed heartbeats, times the health multiplier, after which an observer suspects a peer.
    pub misses: u64,
    /// The time that a suspect has to refute, plus 0.1 ms per member.
    pub refute_ms: u64,
    /// The number of observers per peer. With at most one more member than this, every member observes every other.
    pub observers: usize,
    /// How long a minority holds back replacements. `None` holds indefinitely.
    pub minority_hold_ms: Option<u64>,
    /// A loss ends this long after the last member went down. It is a mass failure if over a fifth of ten or more
    /// members go down within this time.
    pub loss_ms: u64,
    /// After a mass failure, replacement waits until no member has gone down for this long.
    pub quiet_ms: u64,
    /// After the quiet period, replacements are staggered over this time.
    pub spread_ms: u64,
    /// The longest announced restart that is honoured.
    pub restart_ms_max: u64,
    /// The interval at which probes rotate to other down members.
    pub probe_ms: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat_ms: 1000,
            misses: 3,
            refute_ms: 2000,
            observers: 5,
            minority_hold_ms: Some(60_000),
            loss_ms: 60_000,
            quiet_ms: 10_000,
            spread_ms: 10_000,
            restart_ms_max: 60_000,
            probe_ms: 5000,
        }
    }
}

/// The parts of a `machine` record that membership uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: PeerId,
    /// The rack, if known. Observers are spread over racks.
    pub rack: Option<String>,
    pub life: u64,
    /// The end of an announced restart by the member's own clock, in ms.
    pub restarting_until: Option<u64>,
    /// An estimate of that clock's current value, in ms.
    pub wall: u64,
    pub draining: bool,
}

/// The state of a member as this peer sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Alive,
    /// Suspected of having failed, with time left to refute.
    Suspect,
    Down,
    /// Departed or unknown.
    Left,
}

/// An action that the caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a heartbeat over the persistent link.
    Heartbeat { to: PeerId, life: u64 },
    /// Write a suspicion of this incarnation of the subject.
    Accuse { subject: PeerId, life: u64 },
    /// Delete this peer's suspicion of the subject, which is now void.
    Withdraw { subject: PeerId },
    /// Immediately raise the incarnation in this peer's machine record to at least this value.
    Refute { life: u64 },
    /// The desired persistent links have changed. This is the complete, sorted list.
    Links(Vec<PeerId>),
    /// A peer is new or has changed state.
    Changed { peer: PeerId, state: State },
    /// This peer was paused for so long that others may have marked it down and taken over its work.
    Slept,
    /// The hold on replacements began, changed or ended: see [`Membership::held`].
    Held(Option<Held>),
    /// Store these bytes for [`Membership::new`], replacing the previous ones.
    Remember(Vec<u8>),
}

/// Whether a peer's tasks are lost and must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The peer is not down.
    No,
    /// Not yet. Ask again at this time, in monotonic ms.
    Waits {
        until_ms: u64,
    },
    /// The mass-failure guard holds back replacement. With `None`, it does so until members return or a user overrides
    /// it.
    Held {
        until_ms: Option<u64>,
    },
    Lost,
}

/// One peer's view of the membership. It performs no I/O and reads no clock.
#[derive(Debug)]
pub struct Membership {
    tuning: Tuning,
    /// This peer's own index.
    me: u32,
    index: Arc<BTreeMap<PeerId, u32>>,
    /// Keyed by dense index. Entries are never removed.
    peers: Chunks<Peer>,
    draw: ObserverTable,
    /// Members to re-evaluate at the next tick.
    touched: BTreeSet<u32>,
    /// Members to re-evaluate at a given time.
    alarms: BTreeSet<(u64, u32)>,
    /// This peer's observers and the peers that it observes, each with the time when that began.
    watched: BTreeMap<u32, u64>,
    /// The links that are up, each with the time when it came up.
    linked: BTreeMap<u32, u64>,
    /// Peers that get a heartbeat immediately, on a new link or as a reply.
    heartbeat_now: BTreeSet<u32>,
    /// The last [`Action::Links`]. `links_stale` is set when it may need an update.
    wanted: Vec<PeerId>,
    links_stale: bool,
    probes: Probes,
    health: Health,
    reachability: Reachability,
    /// The measured round trips of neighbours, in ms.
    round_trips_ms: BTreeMap<PeerId, u64>,
    /// The longest round trip in the cluster, in ms. It also stands in for those that are not measured.
    slowest_ms: u64,
    /// When this peer last resumed from a pause. Silence before then is not the other peers' fault.
    woke_ms: u64,
    last_ms: u64,
    beat_ms: u64,
    /// The earliest time of the next suspicion. 0 means that it must be recomputed.
    suspect_ms: u64,
    /// The highest incarnation in any [`Action::Refute`] so far.
    refuted: u64,
    guard: MassFailureGuard,
    guard_stale: bool,
    held: Option<Held>,
    /// The members that are down, each with its highest suspected incarnation.
    down: BTreeMap<PeerId, u64>,
    /// The contents of `down` before the last restart, kept until each member's record is loaded.
    down_before: BTreeMap<PeerId, u64>,
    remember_stale: bool,
    known: usize,
    live: usize,
    epoch: u64,
    actions: Vec<Action>,
}

/// A suspicion is ignored if its incarnation is more than this above the last known one. No peer can have seen such an
/// incarnation, and a suspicion of `u64::MAX` could never be refuted.
const INCARNATION_JUMP_MAX: u64 = 1_000_000;

impl Membership {
    /// Creates a view that contains only this peer. `remembered` is the payload of the last [`Action::Remember`], and
    /// is ignored if it cannot be decoded.
    pub fn new(me: PeerId, tuning: Tuning, remembered: Option<&[u8]>, now: Now) -> Self {
        let remembered: SavedState =
            remembered.and_then(|bytes| crate::base::codec::decode(bytes).ok()).unwrap_or_default();
        let mut new = Self {
            tuning,
            me: 0,
            index: Arc::default(),
            peers: Chunks::default(),
            draw: ObserverTable::new(tuning.observers),
            touched: BTreeSet::new(),
            alarms: BTreeSet::new(),
            watched: BTreeMap::new(),
            linked: BTreeMap::new(),
            heartbeat_now: BTreeSet::new(),
            wanted: Vec::new(),
            links_stale: true,
            probes: Probes::new(me, now.ms),
            health: Health::new(now.ms),
            reachability: Reachability::default(),
            round_trips_ms: BTreeMap::new(),
            slowest_ms: 0,
            woke_ms: now.ms,
            last_ms: now.ms,
            beat_ms: now.ms,
            suspect_ms: 0,
            refuted: 0,
            guard: MassFailureGuard::new(&tuning, remembered.reference, now.ms),
            guard_stale: true,
            held: None,
            down: BTreeMap::new(),
            down_before: remembered.down.into_iter().collect(),
            remember_stale: false,
            known: 1,
            live: 1,
            epoch: 1,
            actions: Vec::new(),
        };
        let at = new.intern(me);
        (new.peers[at as usize].known, new.peers[at as usize].state) = (true, State::Alive);
        new.draw.set(at, None, true);
        new
    }

    /// Creates the view of another, freshly started peer with the same members. The two views share memory.
    pub fn beside(&self, me: PeerId, tuning: Tuning, remembered: Option<&[u8]>, now: Now) -> Self {
        let mut new = Self::new(me, tuning, remembered, now);
        let Some(at) = self.index.get(&me) else { return new };
        debug_assert!(self.touched.is_empty() && self.actions.is_empty(), "the original has finished its tick");
        new.me = *at;
        (new.index, new.peers, new.draw) = (self.index.clone(), self.peers.clone(), self.draw.clone());
        (new.alarms, new.down) = (self.alarms.clone(), self.down.clone());
        (new.known, new.live) = (self.known, self.live);
        new.touched.insert(new.me);
        new.watch(now);
        if let Some(suspicion) = new.peers[new.me as usize].suspicion.take() {
            new.refute(suspicion.life);
        }
        new
    }

    /// Reports a new or changed `machine` record, including this peer's own.
    pub fn upsert(&mut self, now: Now, member: Member) {
        self.detect_pause(now);
        let at = self.intern(member.id);
        let peer = &mut self.peers[at as usize];
        let first = !peer.known;
        if peer.left_ms.is_some() {
            return;
        }
        peer.announced(now.ms, member.restarting_until, member.wall, self.tuning.restart_ms_max);
        self.guard_stale |= peer.draining != member.draining;
        peer.draining = member.draining;
        peer.recorded = peer.recorded.max(member.life);
        if first {
            peer.known = true;
            self.guard_stale = true;
            peer.life = member.life;
            peer.state = State::Alive;
            peer.since_ms = now.ms;
            self.known += 1;
            match self.down_before.remove(&member.id) {
                // It was already down before this peer restarted, so it is not a new loss.
                Some(life) if life >= member.life && at != self.me => {
                    peer.suspicion = Some(Suspicion::new(life, now.ms));
                    peer.state = State::Down;
                    self.down.insert(member.id, life);
                }
                _ => {
                    self.live += 1;
                    self.epoch += 1;
                }
            }
            let state = peer.state;
            self.actions.push(Action::Changed { peer: member.id, state });
        }
        let present = self.peers[at as usize].is_live();
        self.draw.set(at, member.rack.as_deref(), present);
        self.raise(now, at, member.life);
        self.touched.insert(at);
    }

    /// Reports a departure, which permanently removes the peer.
    pub fn depart(&mut self, now: Now, peer: &PeerId) {
        self.detect_pause(now);
        let at = self.intern(*peer);
        self.peers[at as usize].left_ms.get_or_insert(now.ms);
        self.touched.insert(at);
    }

    /// Reports that the persistent link to a peer came up or went down.
    pub fn link(&mut self, now: Now, peer: &PeerId, up: bool) {
        self.detect_pause(now);
        let at = self.intern(*peer);
        if at == self.me {
        } else if up {
            self.linked.entry(at).or_insert(now.ms);
            self.heartbeat_now.insert(at);
        } else {
            self.linked.remove(&at);
            self.heartbeat_now.remove(&at);
        }
    }

    /// Reports a heartbeat. It may carry a new incarnation before the record does.
    pub fn heard(&mut self, now: Now, from: &PeerId, life: u64) {
        self.detect_pause(now);
        let Some(&at) = self.index.get(from) else { return };
        if at != self.me && self.peers[at as usize].known {
            if self.peers[at as usize].heard(now.ms) {
                self.suspect_ms = 0;
            }
            // Reply at most once per interval, so that two peers that no longer want a link soon stop.
            let answer = &mut self.peers[at as usize].answered_ms;
            if !self.linked.contains_key(&at) && now.ms >= *answer + self.tuning.heartbeat_ms * 3 / 4 {
                *answer = now.ms;
                self.heartbeat_now.insert(at);
            }
            self.raise(now, at, life);
        }
    }

    /// Reports a suspicion. This peer may be its observer or its subject.
    pub fn verdict(&mut self, now: Now, observer: &PeerId, subject: &PeerId, life: u64) {
        self.detect_pause(now);
        let at = self.intern(*subject);
        if observer == subject || life > self.peers[at as usize].life.saturating_add(INCARNATION_JUMP_MAX) {
            return;
        }
        if at == self.me {
            self.refute(life);
            return;
        }
        let by_me = self.peers[self.me as usize].id == *observer;
        let peer = &mut self.peers[at as usize];
        if peer.suspicion.is_none_or(|suspicion| suspicion.life < life) {
            peer.suspicion = Some(Suspicion::new(life, now.ms));
            self.touched.insert(at);
        }
        if by_me && peer.mine < Some(life) {
            peer.mine = Some(life);
            self.touched.insert(at);
        }
    }

    /// Whether this would be the first suspicion of another peer's current incarnation.
    pub fn is_charge(&self, subject: &PeerId, life: u64) -> bool {
        self.index.get(subject).is_some_and(|at| {
            let peer = &self.peers[*at as usize];
            *at != self.me
                && peer.known
                && peer.left_ms.is_none()
                && life >= peer.life
                && peer.suspicion.is_none_or(|it| it.life < life)
        })
    }

    /// Whether this incarnation refutes an open suspicion of the peer.
    pub fn is_relief(&self, peer: &PeerId, life: u64) -> bool {
        self.index
            .get(peer)
            .is_some_and(|at| self.peers[*at as usize].open_suspicion().is_some_and(|it| it.life < life))
    }

    /// Returns the actions that are due. Call it after reporting any input, and at [`Membership::next_deadline`].
    pub fn tick(&mut self, now: Now) -> Vec<Action> {
        self.detect_pause(now);
        self.suspect_silent(now);
        self.probe_late(now);
        self.evaluate(now);
        self.reassign_observers(now);
        self.review(now);
        self.want_links(now);
        self.beat(now);
        self.remember();
        self.update_deadline();
        std::mem::take(&mut self.actions)
    }

    /// When [`Membership::tick`] is next due, in monotonic ms.
    pub fn next_deadline(&self) -> u64 {
        if !self.touched.is_empty() || !self.actions.is_empty() || !self.heartbeat_now.is_empty() {
            return self.last_ms;
        }
        let evaluate = self.alarms.first().map(|alarm| alarm.0);
        let others = evaluate.into_iter().chain(self.guard.deadline()).chain(self.probe_deadline());
        others.chain(self.reachability.due_ms).fold(self.beat_ms.min(self.suspect_ms), u64::min)
    }

    /// The state of a peer.
    pub fn state(&self, peer: &PeerId) -> State {
        self.index.get(peer).map_or(State::Left, |at| self.peers[*at as usize].state)
    }

    /// When a peer entered its current state, in monotonic ms.
    pub fn since(&self, peer: &PeerId) -> Option<u64> {
        self.index.get(peer).map(|at| self.peers[*at as usize].since_ms)
    }

    /// The payload that [`Action::Remember`] would have now.
    pub fn remembered(&self) -> Vec<u8> {
        let down = self.down.iter().map(|(id, life)| (*id, *life)).collect();
        crate::base::codec::encode(&SavedState { reference: self.guard.reference().cloned(), down })
    }

    /// The highest known incarnation of a peer, from its record or a heartbeat. 0 for an unknown peer.
    pub fn life(&self, peer: &PeerId) -> u64 {
        self.index.get(peer).map_or(0, |at| self.peers[*at as usize].life)
    }

    /// The members that are alive or suspect, including this peer, in ID order.
    pub fn live(&self) -> impl Iterator<Item = PeerId> {
        self.index.iter().filter(|(_, at)| self.peers[**at as usize].is_live()).map(|(id, _)| *id)
    }

    /// Whether two members should keep a persistent link to each other.
    pub fn are_linked(&self, one: &PeerId, other: &PeerId) -> bool {
        let at = |peer| self.index.get(peer).copied();
        at(one).zip(at(other)).is_some_and(|(one, other)| self.draw.is_between(one, other))
    }

    /// Uses the random number `draw` to pick another member that is alive or suspect.
    pub fn random(&self, draw: u64) -> Option<PeerId> {
        let peers = self.peers.len() as u64;
        let able = |at: &u64| *at != u64::from(self.me) && self.peers[*at as usize].is_live();
        // If the pick is down, step to the next member that is not.
        let at = (0..peers).map(|step| (draw % peers + step) % peers).find(able)?;
        Some(self.peers[at as usize].id)
    }

    /// How many [`Membership::live`] yields.
    pub fn live_count(&self) -> usize {
        self.live
    }

    /// The number of members, including those that are down but not those that departed.
    pub fn known_count(&self) -> usize {
        self.known
    }

    /// The number of members, excluding those that this peer has seen down for at least `down_ms`.
    pub fn expected_count(&self, now_ms: u64, down_ms: u64) -> usize {
        let is_gone = |peer: &&Peer| peer.state == State::Down && now_ms.saturating_sub(peer.since_ms) >= down_ms;
        self.known - self.peers.iter().filter(is_gone).count()
    }

    /// A counter that increases whenever [`Membership::live`] changes.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether to replace the tasks of `peer` that count as lost `lost_after_ms` after it goes down.
    pub fn loss(&self, now: Now, peer: &PeerId, lost_after_ms: u64) -> Loss {
        let Some(&at) = self.index.get(peer) else { return Loss::No };
        let row = &self.peers[at as usize];
        if let Some(left_ms) = row.left_ms {
            // A departure is an explicit decision, so the guard does not apply.
            let until_ms = left_ms.saturating_add(lost_after_ms);
            return if now.ms < until_ms { Loss::Waits { until_ms } } else { Loss::Lost };
        }
        if row.state != State::Down {
            return Loss::No;
        }
        // After a pause, unread heartbeats may show that the peer is back.
        let awake_ms = self.woke_ms + 2 * self.tuning.heartbeat_ms;
        let until_ms = row.since_ms.saturating_add(lost_after_ms).max(awake_ms);
        if now.ms < until_ms { Loss::Waits { until_ms } } else { self.guard.loss(now.ms, row.ring) }
    }

    /// The hold on replacements, if the mass-failure guard is active.
    pub fn held(&self, now: Now) -> Option<Held> {
        self.guard.held(now.ms)
    }

    /// The pacing of replacements after a mass failure. It applies once there is no hold.
    pub fn pace(&self, now: Now) -> Option<Pace> {
        self.guard.pace(now.ms)
    }

    /// Overrides the mass-failure guard at a user's request. Members that are down count as lost, and the next failure
    /// starts a new loss.
    pub fn unfreeze(&mut self, now: Now) {
        self.detect_pause(now);
        self.guard.open(now.ms);
        self.guard_stale = true;
        self.remember_stale = true;
    }

    /// Returns the dense index of a peer, assigning one if the peer is new.
    fn intern(&mut self, id: PeerId) -> u32 {
        if let Some(at) = self.index.get(&id) {
            return *at;
        }
        let at = self.peers.len() as u32;
        let peer = Peer::unknown(id);
        self.draw.push(peer.ring);
        self.peers.push(peer);
        Arc::make_mut(&mut self.index).insert(id, at);
        at
    }

    /// Reassigns observers after members have come or gone.
    fn reassign_observers(&mut self, now: Now) {
        if self.draw.settle() {
            self.watch(now);
        }
    }

    /// Recomputes this peer's observers and the peers that it observes.
    fn watch(&mut self, now: Now) {
        let before = std::mem::take(&mut self.watched);
        let since = |at: u32| (at, before.get(&at).copied().unwrap_or(now.ms));
        self.reachability.observed = self.draw.observed_by(self.me).collect();
        let observed = self.reachability.observed.iter().copied();
        self.watched = self.draw.observers(self.me).chain(observed).map(since).collect();
        self.suspect_ms = 0;
        self.links_stale = true;
    }

    /// Sends heartbeats: on every link once per interval, and immediately on a new link or in reply to a peer without a
    /// link.
    fn beat(&mut self, now: Now) {
        let mut to = std::mem::take(&mut self.heartbeat_now);
        if now.ms >= self.beat_ms {
            self.beat_ms = now.ms + self.tuning.heartbeat_ms;
            to.extend(self.linked.keys());
            self.repeat_suspicions(now);
        }
        let life = self.peers[self.me as usize].life;
        let order = |at: u32| Action::Heartbeat { to: self.peers[at as usize].id, life };
        self.actions.extend(to.into_iter().map(order));
    }

    fn remember(&mut self) {
        if std::mem::take(&mut self.remember_stale) {
            self.actions.push(Action::Remember(self.remembered()));
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::Action as Order;

//! The failure detector: decides when a silent peer becomes suspect, and allows for this peer's own slowness.

use std::collections::BTreeMap;

use super::{Action, Membership, State};
use crate::base::ids::PeerId;
use crate::base::time::{Now, wait_ms};
use crate::membership::peer::Suspicion;

/// The maximum multiplier for the heartbeat timeout.
const MULTIPLIER_MAX: u64 = 8;
/// The round trips of silence after which a peer is suspected. TCP doubles its retransmission timeout after each loss,
/// so three losses in a row hold heartbeats up for about this long.
const SILENT_ROUND_TRIPS: u64 = 24;
/// The longest heartbeat timeout that a slow link can cause, in ms.
const SILENT_MS_MAX: u64 = 15_000;
/// The time without a refutation after which the multiplier falls by one, in ms.
const RECOVERY_MS: u64 = 10_000;

/// The time that a peer that is marked down but connected has to refute other peers' suspicions, in ms.
const REMIND_MS: u64 = 10_000;

/// The local health multiplier of Lifeguard, from 1 (healthy) to 8. It lengthens this peer's timeouts.
#[derive(Debug)]
pub(super) struct Health {
    multiplier: u64,
    changed_ms: u64,
}

impl Health {
    pub fn new(now_ms: u64) -> Self {
        Self { multiplier: 1, changed_ms: now_ms }
    }

    pub fn is_good(&self) -> bool {
        self.multiplier == 1
    }

    /// Raises the multiplier after a false suspicion or a pause.
    pub fn worsen(&mut self, now_ms: u64) {
        self.multiplier = MULTIPLIER_MAX.min(self.multiplier + 1);
        self.changed_ms = now_ms;
    }

    /// Lowers the multiplier as time passes. Returns whether a recovery interval has elapsed.
    fn recover(&mut self, now_ms: u64) -> bool {
        let steps = now_ms.saturating_sub(self.changed_ms) / RECOVERY_MS;
        if steps > 0 {
            self.multiplier = self.multiplier.saturating_sub(steps).max(1);
            self.changed_ms += steps * RECOVERY_MS;
        }
        steps > 0
    }
}

impl Membership {
    /// Runs at the start of every call to detect a pause of this process.
    ///
    /// A call that is much later than requested means that heartbeats may still be unread in the sockets. All timeouts
    /// then restart, and suspects get their full time to refute.
    pub(super) fn detect_pause(&mut self, now: Now) {
        let gap = now.ms.saturating_sub(self.last_ms);
        self.last_ms = now.ms.max(self.last_ms);
        if self.health.recover(now.ms) {
            self.suspect_ms = 0;
        }
        if gap <= 2 * self.tuning.heartbeat_ms {
            return;
        }
        if gap > self.tuning.heartbeat_ms * self.tuning.misses {
            self.actions.push(Action::Slept);
        }
        self.woke_ms = now.ms;
        self.suspect_ms = 0;
        self.health.worsen(now.ms);
        self.guard.slept(gap);
        self.guard_stale = true;
        self.touched.extend(self.alarms.iter().map(|alarm| alarm.1));
        for at in &self.touched {
            if let Some(suspicion) = &mut self.peers[*at as usize].suspicion {
                *suspicion = Suspicion::new(suspicion.life, now.ms);
            }
        }
    }

    /// Sets the round trips that the timeouts follow: those of neighbours, and the longest in the cluster.
    pub(crate) fn set_round_trips(&mut self, measured: impl Iterator<Item = (PeerId, u64)>, slowest_ms: u64) {
        let measured: BTreeMap<PeerId, u64> = measured.filter(|(_, ms)| *ms > 0 || slowest_ms > 0).collect();
        if (&measured, slowest_ms) != (&self.round_trips_ms, self.slowest_ms) {
            (self.round_trips_ms, self.slowest_ms) = (measured, slowest_ms);
            self.suspect_ms = 0;
        }
    }

    /// The silence after which a healthy observer suspects a peer, in ms.
    pub(crate) fn silence_ms(&self, peer: &PeerId) -> u64 {
        let round_trip_ms = self.round_trips_ms.get(peer).copied().unwrap_or(self.slowest_ms);
        let on_slow_link = wait_ms(0, SILENT_ROUND_TRIPS, round_trip_ms).min(SILENT_MS_MAX);
        on_slow_link.max(self.tuning.heartbeat_ms * self.tuning.misses)
    }

    /// The shortest silence after which a peer that is down can have been marked so, in ms.
    pub(crate) fn least_detection_ms(&self, peer: &PeerId) -> u64 {
        let suspicion = self.index.get(peer).and_then(|at| self.peers[*at as usize].suspicion);
        match suspicion.is_some_and(|suspicion| suspicion.is_unreachable) {
            true => 2 * self.tuning.heartbeat_ms,
            false => self.tuning.heartbeat_ms * self.tuning.misses.saturating_sub(1) + self.tuning.refute_ms,
        }
    }

    /// When a peer last showed a sign of life, in monotonic ms. Only peers with a link send heartbeats.
    pub(crate) fn last_seen_ms(&self, peer: &PeerId) -> u64 {
        self.index.get(peer).map_or(0, |at| self.peers[*at as usize].last_seen_ms)
    }

    /// The time at which a watched peer becomes suspect if it stays silent. `None` if it is already suspected.
    pub(super) fn due(&self, at: u32, watched_since: u64) -> Option<u64> {
        let peer = &self.peers[at as usize];
        if peer.state != State::Alive || peer.open_suspicion().is_some() {
            return None;
        }
        let multiplier = MULTIPLIER_MAX.min(self.health.multiplier * peer.doubt());
        let timeout = self.silence_ms(&peer.id) + self.tuning.heartbeat_ms * self.tuning.misses * (multiplier - 1);
        let silent_since = watched_since.max(peer.last_seen_ms).max(self.woke_ms);
        Some(peer.restarting_until_ms().max(silent_since + timeout))
    }

    /// Suspects the watched peers that have been silent for too long.
    pub(super) fn suspect_silent(&mut self, now: Now) {
        debug_assert!(!self.watched.contains_key(&self.me));
        if now.ms < self.suspect_ms {
            return;
        }
        self.suspect_ms = 0;
        let due = |(at, since): (&u32, &u64)| self.due(*at, *since).is_some_and(|ms| ms <= now.ms).then_some(*at);
        let silent: Vec<u32> = self.watched.iter().filter_map(due).collect();
        for at in silent {
            let peer = &mut self.peers[at as usize];
            peer.suspicion = Some(Suspicion::new(peer.life, now.ms));
            peer.mine = Some(peer.life);
            self.actions.push(Action::Accuse { subject: peer.id, life: peer.life });
            self.touched.insert(at);
        }
    }

    /// Recomputes the next suspicion deadline if it was invalidated. Heartbeats postpone the deadline, but they are
    /// frequent and change nothing else, so that is noticed only when it expires.
    pub(super) fn update_deadline(&mut self) {
        if self.suspect_ms == 0 {
            let due = self.watched.iter().filter_map(|(at, since)| self.due(*at, *since));
            self.suspect_ms = due.min().unwrap_or(u64::MAX);
        }
    }

    /// Whether a peer is marked down although its link has been up for a while. If it then sends a heartbeat, the
    /// suspicion was lost on its way. Regular anti-entropy would not deliver it, because that skips down members.
    pub(crate) fn has_missed_suspicion(&self, now: Now, peer: &PeerId) -> bool {
        let Some(at) = self.index.get(peer).filter(|_| self.down.contains_key(peer)) else { return false };
        self.peers[*at as usize].open_suspicion().is_some()
            && self.linked.get(at).is_some_and(|since_ms| now.ms >= since_ms + self.tuning.refute_ms)
    }

    /// Repeats the suspicion of peers that are marked down but have been sending heartbeats for a while. They cannot
    /// refute a suspicion that they have not seen, and the original may have been lost with its author.
    pub(super) fn repeat_suspicions(&mut self, now: Now) {
        for (at, since) in &self.linked {
            let peer = &mut self.peers[*at as usize];
            let heard = now.ms <= peer.last_seen_ms + 2 * self.tuning.heartbeat_ms && now.ms >= since + REMIND_MS;
            let Some(suspicion) = peer.open_suspicion().filter(|_| peer.state == State::Down && heard) else {
                continue;
            };
            if peer.mine < Some(suspicion.life) {
                peer.mine = Some(suspicion.life);
                self.actions.push(Action::Accuse { subject: peer.id, life: suspicion.life });
            }
        }
    }
}

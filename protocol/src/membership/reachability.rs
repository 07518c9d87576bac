//! The short path to a verdict, for a machine whose kernel has stopped answering.
//!
//! Missing heartbeats do not tell a dead machine from a stalled daemon, so their timeouts are long. A running kernel
//! acknowledges TCP segments however busy its daemon is, and closes the connections of a daemon that has exited. An
//! observer therefore probes the link as soon as a heartbeat is late, and tells the other observers if its segments stay
//! unacknowledged. A machine is *unreachable* once all its observers agree. It then has less time to refute.
//!
//! Any doubt leaves the decision to the heartbeat timeout: a slow or lossy link, an observer that was paused or misses
//! another neighbour too, and a cluster of two.

use std::collections::BTreeMap;

use super::peer::Suspicion;
use super::{Action, Membership, State};
use crate::base::ids::PeerId;
use crate::base::time::Now;

/// A heartbeat is late this long after it was due, in ms.
const LATE_MS: u64 = 200;
/// The interval between probes, in ms.
const PROBE_MS: u64 = 200;
/// The number of consecutive failed probes that an observer reports. They span two retransmission timeouts.
const FAILURES_MIN: u32 = 4;
/// How long a report counts, in ms. Its observer repeats it after each probe.
const REPORT_MS: u64 = 500;
/// The number of observers that a machine needs. A single one could itself be cut off.
const OBSERVERS_MIN: usize = 2;
/// The time that an unreachable machine has to refute, in ms. It covers TCP's next retransmission.
const REFUTE_MS: u64 = 1_000;
/// How long a link counts as lossy after it has recovered from a failed probe, in ms.
const LOSSY_MS: u64 = 60_000;

/// An action of the short path that the caller must perform. [`Action`] is closed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Probe {
    /// Find out whether the link's segments stay unacknowledged, and call [`Membership::probed`].
    Link { peer: PeerId },
    /// Have another observer call [`Membership::reported_unreachable`].
    Report { to: PeerId, subject: PeerId, life: u64 },
}

/// An observed peer whose heartbeat is late. Times are monotonic, in ms.
#[derive(Debug, Default)]
struct Late {
    /// Its last sign of life.
    seen_ms: u64,
    probed_ms: u64,
    /// The number of consecutive failed probes.
    failures: u32,
    /// The time of each observer's last report, including this peer's.
    reports: BTreeMap<u32, u64>,
}

/// The state of the short path. Peers are given by their dense index.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    is_enabled: bool,
    /// The peers that this peer observes.
    pub observed: Vec<u32>,
    late: BTreeMap<u32, Late>,
    /// The lossy links, each with the monotonic time at which it is trusted again, in ms.
    lossy: BTreeMap<u32, u64>,
    /// The time of the next probe, in monotonic ms.
    pub due_ms: Option<u64>,
    probes: Vec<Probe>,
}

impl Reachability {
    /// Records that a link has lost packets for a while and recovered.
    pub fn mark_lossy(&mut self, now_ms: u64, at: u32) {
        self.lossy.retain(|_, until_ms| now_ms < *until_ms);
        self.lossy.insert(at, now_ms + LOSSY_MS);
    }
}

impl Membership {
    /// Switches the short path on or off. While it is on, call [`Membership::take_probes`] after each tick.
    pub fn set_probing(&mut self, is_enabled: bool) {
        self.reachability.is_enabled = is_enabled;
    }

    /// Returns the probes and reports that are due.
    pub fn take_probes(&mut self) -> Vec<Probe> {
        std::mem::take(&mut self.reachability.probes)
    }

    /// Reports the result of [`Probe::Link`].
    pub fn probed(&mut self, now: Now, peer: &PeerId, is_unacknowledged: bool) {
        self.detect_pause(now);
        let Some(&at) = self.index.get(peer) else { return };
        let is_witness = self.is_witness(now.ms, at);
        let Some(late) = self.reachability.late.get_mut(&at) else { return };
        if !is_unacknowledged {
            late.reports.clear();
            if std::mem::take(&mut late.failures) > 0 {
                self.reachability.mark_lossy(now.ms, at);
            }
            return;
        }
        late.failures += 1;
        if late.failures >= FAILURES_MIN && is_witness {
            late.reports.insert(self.me, now.ms);
            let life = self.peers[at as usize].life;
            for other in self.draw.observers(at).filter(|other| *other != self.me) {
                let to = self.peers[other as usize].id;
                self.reachability.probes.push(Probe::Report { to, subject: *peer, life });
            }
        }
    }

    /// Reports another observer's [`Probe::Report`].
    pub fn reported_unreachable(&mut self, now: Now, from: &PeerId, subject: &PeerId, life: u64) {
        self.detect_pause(now);
        let (Some(&by), Some(&at)) = (self.index.get(from), self.index.get(subject)) else { return };
        if let Some(late) = self.reachability.late.get_mut(&at)
            && life == self.peers[at as usize].life
            && self.draw.observers(at).any(|observer| observer == by)
        {
            late.reports.insert(by, now.ms);
        }
    }

    /// Like [`Membership::verdict`], for a recent suspicion by an observer that had [`Membership::is_unreachable`].
    pub fn verdict_unreachable(&mut self, now: Now, observer: &PeerId, subject: &PeerId, life: u64) {
        let is_first = self.is_charge(subject, life);
        self.verdict(now, observer, subject, life);
        if is_first && let Some(&at) = self.index.get(subject) {
            let suspicion = self.peers[at as usize].suspicion.iter_mut().filter(|one| one.life == life);
            suspicion.for_each(|suspicion| suspicion.is_unreachable = true);
        }
    }

    /// Whether a peer is suspect or down because all its observers found it unreachable. A heartbeat shortly before
    /// the suspicion, or any after it, overrules them.
    pub fn is_unreachable(&self, peer: &PeerId) -> bool {
        self.index.get(peer).is_some_and(|at| self.is_unreachable_at(*at))
    }

    /// Whether any member is down and unreachable.
    pub(crate) fn has_unreachable(&self) -> bool {
        self.down.keys().any(|peer| self.is_unreachable(peer))
    }

    /// By how much the short path cuts a peer's time to refute, in ms.
    pub(crate) fn refutation_cut_ms(&self, peer: &PeerId) -> u64 {
        self.index.get(peer).map_or(0, |at| self.refutation_cut_at(*at))
    }

    pub(super) fn refutation_cut_at(&self, at: u32) -> u64 {
        if self.is_unreachable_at(at) { self.tuning.refute_ms.saturating_sub(REFUTE_MS) } else { 0 }
    }

    fn is_unreachable_at(&self, at: u32) -> bool {
        let peer = &self.peers[at as usize];
        let silent_ms = peer.last_seen_ms + self.tuning.heartbeat_ms;
        peer.open_suspicion().is_some_and(|suspicion| suspicion.is_unreachable && silent_ms <= suspicion.seen_ms)
    }

    /// Suspects the peers that all observers have reported, and starts the probes that are due.
    pub(super) fn probe_late(&mut self, now: Now) {
        self.reachability.due_ms = None;
        if !self.reachability.is_enabled {
            return self.reachability.late.clear();
        }
        for (at, late) in std::mem::take(&mut self.reachability.late) {
            if late.seen_ms != self.peers[at as usize].last_seen_ms {
                if late.failures > 0 {
                    self.reachability.mark_lossy(now.ms, at);
                }
            } else if !self.may_probe(now.ms, at) {
                // The heartbeat timeout decides.
            } else if self.is_unanimous(now.ms, at, &late) && self.is_witness(now.ms, at) {
                let peer = &mut self.peers[at as usize];
                peer.suspicion = Some(Suspicion { life: peer.life, seen_ms: now.ms, is_unreachable: true });
                peer.mine = Some(peer.life);
                self.actions.push(Action::Accuse { subject: peer.id, life: peer.life });
                self.touched.insert(at);
            } else {
                self.reachability.late.insert(at, late);
            }
        }
        for nth in 0..self.reachability.observed.len() {
            let at = self.reachability.observed[nth];
            let (peer, seen_ms) = (self.peers[at as usize].id, self.peers[at as usize].last_seen_ms);
            let probed_ms = self.reachability.late.get(&at).map(|late| late.probed_ms);
            let mut due_ms = probed_ms.map_or(self.late_ms(at), |ms| ms + PROBE_MS);
            if due_ms <= now.ms {
                if !self.may_probe(now.ms, at) {
                    continue;
                }
                if probed_ms.is_none() {
                    // The kernel needs a segment to retransmit.
                    self.heartbeat_now.insert(at);
                }
                self.reachability.late.entry(at).or_insert(Late { seen_ms, ..Late::default() }).probed_ms = now.ms;
                self.reachability.probes.push(Probe::Link { peer });
                due_ms = now.ms + PROBE_MS;
            }
            self.reachability.due_ms = Some(self.reachability.due_ms.map_or(due_ms, |ms| ms.min(due_ms)));
        }
    }

    /// The time from which a peer's next heartbeat is late.
    fn late_ms(&self, at: u32) -> u64 {
        self.peers[at as usize].last_seen_ms + self.tuning.heartbeat_ms + LATE_MS
    }

    /// Whether the link to an unsuspected peer is up, has carried a heartbeat, and is fast and reliable, and this
    /// peer is healthy.
    fn may_probe(&self, now_ms: u64, at: u32) -> bool {
        let peer = &self.peers[at as usize];
        let is_expected =
            peer.state == State::Alive && peer.open_suspicion().is_none() && peer.restarting_until_ms() <= now_ms;
        let is_linked = self.linked.get(&at).is_some_and(|since_ms| *since_ms <= peer.last_seen_ms);
        let is_near = self.slowest_ms == 0 && self.round_trips_ms.get(&peer.id).is_none_or(|ms| *ms == 0);
        let is_reliable = peer.doubt() == 1 && self.reachability.lossy.get(&at).is_none_or(|ms| *ms <= now_ms);
        self.health.is_good() && is_expected && is_linked && is_near && is_reliable
    }

    /// Whether this peer hears all its other neighbours. Otherwise the fault may be its own, or so wide that the
    /// mass-failure guard must see all of it before anything is replaced.
    fn is_witness(&self, now_ms: u64, of: u32) -> bool {
        self.watched.keys().all(|at| *at == of || now_ms < self.late_ms(*at))
    }

    fn is_unanimous(&self, now_ms: u64, at: u32, late: &Late) -> bool {
        let has_reported = |by: u32| late.reports.get(&by).is_some_and(|ms| now_ms < ms + REPORT_MS);
        has_reported(self.me)
            && self.draw.observers(at).count() >= OBSERVERS_MIN
            && self.draw.observers(at).all(has_reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Member, Tuning};

    const SUBJECT: PeerId = PeerId([2; 32]);
    const OBSERVER: PeerId = PeerId([3; 32]);

    /// Returns how long the subject is suspect after a verdict at 11 s, if its last heartbeat arrives at `heard_ms`.
    fn suspect_ms(heard_ms: u64, follows_ordinary_verdict: bool) -> u64 {
        let at = |ms| Now { ms, wall: ms };
        let mut members = Membership::new(PeerId([1; 32]), Tuning::default(), None, at(9_000));
        for id in [SUBJECT, OBSERVER] {
            let member = Member { id, rack: None, life: 1, restarting_until: None, wall: 0, draining: false };
            members.upsert(at(9_000), member);
        }
        for ms in (9_000..20_000).step_by(50) {
            if ms == heard_ms {
                members.heard(at(ms), &SUBJECT, 1);
            }
            if ms == 11_000 {
                if follows_ordinary_verdict {
                    members.verdict(at(ms), &OBSERVER, &SUBJECT, 1);
                }
                members.verdict_unreachable(at(ms), &OBSERVER, &SUBJECT, 1);
            }
            members.tick(at(ms));
            if members.state(&SUBJECT) == State::Down {
                return ms - 11_000;
            }
        }
        panic!("the subject is never down");
    }

    #[test]
    fn a_heartbeat_or_an_earlier_suspicion_restores_the_full_time_to_refute() {
        assert_eq!(suspect_ms(9_200, false), REFUTE_MS);
        for (heard_ms, follows_ordinary_verdict) in [(10_500, false), (11_500, false), (9_200, true)] {
            assert_eq!(suspect_ms(heard_ms, follows_ordinary_verdict), Tuning::default().refute_ms, "{heard_ms}");
        }
    }
}

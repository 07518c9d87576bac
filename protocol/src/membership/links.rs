//! Chooses the peers to keep persistent links with: this peer's observers, the peers that it observes, and a rotating
//! few that are down.
//!
//! After a partition each side has marked the other down. They reconnect only because some peers keep probing.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::{Action, Membership};
use crate::base::ids::{PeerId, rendezvous};
use crate::base::time::Now;

/// The number of down members that are probed at a time.
const PROBES: usize = 3;
/// The approximate number of peers that probe one down member. If all did, they would all connect and send it
/// everything when it returns.
const TRIED_BY: u64 = 10;
/// How long a link to a down member is kept, in ms. The member needs this time to learn of the suspicion, refute it,
/// and connect to its observers.
const KEEP_MS: u64 = 30_000;

/// The down members that are being probed.
#[derive(Debug)]
pub(super) struct Probes {
    /// Each member, with the time at which its probe began.
    current: Vec<(u32, u64)>,
    /// The round-robin position in ID order. It starts at this peer's ID, so that each peer starts elsewhere.
    last: PeerId,
    rotate_ms: u64,
}

impl Probes {
    pub fn new(me: PeerId, now_ms: u64) -> Self {
        Self { current: Vec::new(), last: me, rotate_ms: now_ms }
    }
}

impl Membership {
    /// The time of the next probe rotation. `None` if no member is down.
    pub(super) fn probe_deadline(&self) -> Option<u64> {
        (!self.down.is_empty() || !self.probes.current.is_empty()).then_some(self.probes.rotate_ms)
    }

    /// Emits the desired links if they have changed.
    pub(super) fn want_links(&mut self, now: Now) {
        if self.probe_deadline().is_some_and(|ms| ms <= now.ms) {
            self.rotate_probes(now);
        }
        if !std::mem::take(&mut self.links_stale) {
            return;
        }
        let probed = self.probes.current.iter().map(|(at, _)| *at);
        let wanted: BTreeSet<PeerId> =
            self.watched.keys().copied().chain(probed).map(|at| self.peers[at as usize].id).collect();
        if !wanted.iter().eq(self.wanted.iter()) {
            self.wanted = wanted.into_iter().collect();
            self.actions.push(Action::Links(self.wanted.clone()));
        }
    }

    /// Keeps the probes that connected for a while, and replaces the others with the next members.
    fn rotate_probes(&mut self, now: Now) {
        self.probes.rotate_ms = now.ms + self.tuning.probe_ms;
        let mut current = std::mem::take(&mut self.probes.current);
        let keep = |(at, since): &(u32, u64)| {
            self.linked.contains_key(at) && now.ms < since + KEEP_MS && self.peers[*at as usize].left_ms.is_none()
        };
        current.retain(keep);
        let after = (Bound::Excluded(self.probes.last), Bound::Unbounded);
        let (live, turn) = (self.live.max(1) as u64, now.ms / self.tuning.probe_ms);
        let me = self.peers[self.me as usize].ring;
        let round = self.down.range(after).chain(self.down.range(..=self.probes.last)).map(|(id, _)| *id);
        for id in round {
            if current.len() == PROBES {
                break;
            }
            let at = self.index[&id];
            let is_ours = rendezvous(self.peers[at as usize].ring ^ turn, me) % live < TRIED_BY;
            if is_ours && current.iter().all(|(other, _)| *other != at) {
                current.push((at, now.ms));
                self.probes.last = id;
            }
        }
        self.probes.current = current;
        self.links_stale = true;
    }
}

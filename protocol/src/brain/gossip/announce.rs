//! Announcements: sends the sequence numbers of frames to lazy links and the versions of clock reports to all links,
//! and requests announced data that has not arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Gossip;
use super::anti_entropy::answer_pull;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::state::State;
use crate::wire::{Have, Message};

/// Delay before an announced frame is requested, normally and under load, in ms. An eager link has almost always
/// delivered the frame by then.
const FRAME_MS: (u64, u64) = (120, 350);
/// Random jitter added to that delay, in ms. One of the peers that miss a frame requests it first and pushes it to the
/// others.
const JITTER_MS: u64 = 100;
/// Maximum number of owners with awaited frames. Anti-entropy recovers the rest.
const AWAITED_MAX: usize = 1_024;
/// Number of requests for a frame. The requested peer may lack it too.
const TRIES: u32 = 3;
/// Interval between those requests, in ms.
const AGAIN_MS: u64 = 1_000;
/// Up to this cluster size, a peer's clock reports are not announced to peers that have a direct link to it. In a
/// larger cluster nearly every announcement concerns an unlinked peer, so the check is not worthwhile.
const SMALL_CLUSTER_MAX: usize = 32;

/// Announcements to send, and announced frames that have not arrived.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// The last sequence number pushed over eager links, by the owner's ring position.
    pushed: BTreeMap<u64, u64>,
    /// The last sequence number obtained by request. Eager links have not received these records either.
    pulled: BTreeMap<u64, u64>,
    frames: Awaited,
    /// By owner, the last out-of-band record that was requested from a peer that announced it.
    asked: BTreeMap<PeerId, u64>,
}

/// Announced frames that have not arrived.
#[derive(Debug, Default)]
struct Awaited {
    /// By owner, the highest announced sequence number and a peer that has it.
    wanted: BTreeMap<PeerId, (u64, PeerId)>,
    /// Time of the next request, owner, and number of requests so far.
    due: BTreeSet<(u64, PeerId, u32)>,
}

impl Awaited {
    fn add(&mut self, owner: PeerId, number: u64, due_ms: u64, from: PeerId) {
        if let Some(wanted) = self.wanted.get_mut(&owner) {
            if wanted.0 <= number {
                *wanted = (number, from);
            }
        } else if self.due.len() < AWAITED_MAX {
            self.wanted.insert(owner, (number, from));
            self.due.insert((due_ms, owner, 0));
        }
    }

    /// Returns the overdue owners for which `lacks` still holds, each with a peer that has the records.
    fn overdue(&mut self, now_ms: u64, lacks: impl Fn(&PeerId, u64) -> bool) -> Vec<(PeerId, PeerId)> {
        let mut overdue = Vec::new();
        while let Some((due_ms, owner, tries)) = self.due.first().copied().filter(|due| due.0 <= now_ms) {
            self.due.remove(&(due_ms, owner, tries));
            match self.wanted.get(&owner) {
                Some((number, from)) if tries < TRIES && lacks(&owner, *number) => {
                    overdue.push((owner, *from));
                    self.due.insert((now_ms + AGAIN_MS, owner, tries + 1));
                }
                _ => drop(self.wanted.remove(&owner)),
            }
        }
        overdue
    }
}

impl Announcements {
    /// Records that a frame was pushed over the eager links.
    pub fn pushed(&mut self, owner: &PeerId, last: u64) {
        raise(&mut self.pushed, owner, last);
    }

    /// Records that records were obtained by request.
    pub fn pulled(&mut self, owner: &PeerId, last: u64) {
        raise(&mut self.pulled, owner, last);
    }

    pub fn deadline(&self) -> Option<u64> {
        self.frames.due.first().map(|due| due.0)
    }
}

fn raise(numbers: &mut BTreeMap<u64, u64>, owner: &PeerId, last: u64) {
    let number = numbers.entry(owner.ring()).or_default();
    *number = last.max(*number);
}

impl Gossip {
    /// Waits for a frame that another peer has, and schedules a request in case it does not arrive.
    pub(super) fn await_frame(&mut self, env: &mut Env, owner: PeerId, last: u64, from: PeerId) {
        let loaded = self.batch.is_loaded(env.cx.now().ms);
        let after_ms = env.wait_for_ms(&from, if loaded { FRAME_MS.1 } else { FRAME_MS.0 }, 3);
        let due_ms = env.cx.now().ms + after_ms + env.cx.draw() % JITTER_MS;
        self.announcements.frames.add(owner, last, due_ms, from);
    }

    /// Handles an announcement: waits for missing frames and requests newer clock reports.
    pub(in crate::brain) fn take_have(&mut self, env: &mut Env, from: PeerId, have: &Have) {
        for (ring, last) in &have.frames {
            let lacking = env.state.ledger().owner_at(*ring).filter(|owner| owner.lacks(*last));
            if let Some(owner) = lacking.map(|owner| owner.id).filter(|owner| *owner != env.cx.me()) {
                self.await_frame(env, owner, *last, from);
                self.pull_out_of_band(&mut env.cx, &env.state, owner, *last, from);
            }
        }
        self.request_reports(&mut env.cx, &env.state, from, &have.vitals);
    }

    /// Requests an out-of-band record from the first peer that announces it. Such records are never pushed.
    fn pull_out_of_band(&mut self, cx: &mut Context, state: &State, owner: PeerId, announced: u64, from: PeerId) {
        let Some(named) = self.last_out_of_band(&owner).filter(|named| *named <= announced) else { return };
        if self.lacks_out_of_band(cx, state, &owner)
            && !self.budgets.is_spent(cx.now().ms, &owner)
            && self.announcements.asked.insert(owner, named).is_none_or(|before| before < named)
        {
            let after = vec![(owner, state.complete(&owner))];
            cx.send(from, Message::Pull { after, on: false });
        }
    }

    /// Requests the announced frames that are overdue, and makes the links that have them eager.
    pub(super) fn graft_overdue(&mut self, cx: &mut Context, state: &State) {
        if self.announcements.deadline().is_none_or(|due_ms| due_ms > cx.now().ms) {
            return;
        }
        let mut asks: BTreeMap<PeerId, Vec<(PeerId, u64)>> = BTreeMap::new();
        let lacks = |owner: &PeerId, last| state.ledger().owner(owner).is_some_and(|held| held.lacks(last));
        for (owner, from) in self.announcements.frames.overdue(cx.now().ms, lacks) {
            let after = state.complete(&owner);
            let is_unfillable = self.anti_entropy.is_unfillable(cx.now().ms, &owner, after);
            if !is_unfillable && !self.budgets.is_spent(cx.now().ms, &owner) {
                asks.entry(from).or_default().push((owner, after));
            }
        }
        for (peer, after) in asks {
            self.tree.graft(cx.now().ms, &peer);
            cx.send(peer, Message::Graft { after });
        }
    }

    /// Sends pending announcements. Lazy links learn of pushed frames, and all links learn of pulled records. Clock
    /// reports are included if they are due.
    pub(super) fn flush_announcements(&mut self, env: &mut Env, with_reports: bool) {
        let pushed = std::mem::take(&mut self.announcements.pushed);
        // An out-of-band record is announced only after it has arrived here.
        let waits = |ring: &u64| {
            env.state
                .ledger()
                .owner_at(*ring)
                .is_some_and(|owner| self.lacks_out_of_band(&env.cx, &env.state, &owner.id))
        };
        let (later, mut frames) = pushed.into_iter().partition::<BTreeMap<_, _>, _>(|(ring, _)| waits(ring));
        self.announcements.pushed = later;
        let pulled = std::mem::take(&mut self.announcements.pulled);
        let vitals = if with_reports { self.fresh_reports(&env.cx, &env.peers) } else { Vec::new() };
        let to_eager = Have { frames: pulled.iter().map(|(ring, last)| (*ring, *last)).collect(), vitals };
        for (ring, last) in pulled {
            let number = frames.entry(ring).or_default();
            *number = last.max(*number);
        }
        let to_lazy = Have { frames: frames.into_iter().collect(), vitals: to_eager.vitals.clone() };
        announce(env, to_eager, self.tree.eager().collect());
        announce(env, to_lazy, self.tree.lazy().collect());
    }

    /// Handles a graft: sends the missing records and makes the link eager.
    pub(in crate::brain) fn take_graft(&mut self, env: &mut Env, from: PeerId, after: &[(PeerId, u64)]) {
        self.tree.graft(env.cx.now().ms, &from);
        answer_pull(env, from, after, false);
    }
}

fn announce(env: &mut Env, have: Have, to: Vec<PeerId>) {
    let have = Arc::new(have);
    for peer in to {
        let news = announcement_for(env, &peer, &have);
        if !news.frames.is_empty() || !news.vitals.is_empty() {
            env.cx.send(peer, Message::Have(news));
        }
    }
}

/// The announcement for one peer, without its own clock reports and those that it gets directly from their owner.
fn announcement_for(env: &Env, peer: &PeerId, have: &Arc<Have>) -> Arc<Have> {
    if env.peers.members().live_count() > SMALL_CLUSTER_MAX {
        return have.clone();
    }
    let is_known = |(ring, _): &&(u64, u64)| {
        let of = env.state.ledger().peer_at(*ring).map(|(of, _)| of).filter(|of| **of != env.cx.me());
        of.is_some_and(|of| of == peer || env.peers.members().are_linked(of, peer))
    };
    if !have.vitals.iter().any(|one| is_known(&one)) {
        return have.clone();
    }
    let vitals = have.vitals.iter().filter(|one| !is_known(one)).copied().collect();
    Arc::new(Have { frames: have.frames.clone(), vitals })
}

//! What is announced: the numbers of frames to lazy links, those of vitals to all, and what is done about
//! what others announce and is not here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Gossip;
use crate::base::ids::PeerId;
use crate::brain::Brain;
use crate::brain::context::Context;
use crate::brain::state::State;
use crate::wire::{Have, Message};

/// What is announced and not here is asked for after this, ms, and under load after that: by then an eager link has
/// nearly always brought it.
const FRAME_MS: (u64, u64) = (120, 350);
/// and so much at random, ms: of those that lack the same, one asks first, and the others have it from there.
const APART_MS: u64 = 100;
/// The most that is waited for at once; the rest is left to anti-entropy.
const AWAITED_MAX: usize = 1_024;
/// Whoever was asked may lack it, too: it is asked for so often,
const TRIES: u32 = 3;
/// with this between, ms.
const AGAIN_MS: u64 = 1_000;
/// Up to so many members, whoever keeps a link with another hears of its vitals from itself, and from nobody else. Among
/// more, what is announced at a time is nearly always of somebody with whom the hearer has no link: to look is no use.
const ACQUAINTED_MAX: usize = 32;

/// Numbers on their way to others, and what others announced and is not here.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// What went over eager links: by place on the ring.
    pushed: BTreeMap<u64, u64>,
    /// What was asked for and came: eager links do not have it either.
    pulled: BTreeMap<u64, u64>,
    frames: Awaited,
    /// By owner, the last record that travels apart for which somebody who told of it was asked.
    asked: BTreeMap<PeerId, u64>,
}

/// What is waited for.
#[derive(Debug, Default)]
struct Awaited {
    /// The highest number that was announced, and who has it.
    wanted: BTreeMap<PeerId, (u64, PeerId)>,
    /// When to ask, for what, and how often that was done.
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

    /// What should have come by now and has not, as `lacks` says, and who has it.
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
    /// It went over eager links.
    pub fn pushed(&mut self, owner: &PeerId, last: u64) {
        raise(&mut self.pushed, owner, last);
    }

    /// It was asked for, and came.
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
    /// What another has and this peer lacks may come by itself; if not, it is asked for.
    pub(super) fn await_frame(&mut self, cx: &mut Context, owner: PeerId, last: u64, from: PeerId) {
        let loaded = self.forwarding.is_loaded(cx.now().ms);
        let after_ms = if loaded { FRAME_MS.1 } else { FRAME_MS.0 };
        let due_ms = cx.now().ms + after_ms + cx.draw() % APART_MS;
        self.announcements.frames.add(owner, last, due_ms, from);
    }

    /// Another tells what there is: frames that are not here are waited for, vitals are asked for.
    pub(in crate::brain) fn take_have(&mut self, cx: &mut Context, state: &State, from: PeerId, have: &Have) {
        for (ring, last) in &have.frames {
            let lacking = state.ledger().owner_at(*ring).filter(|owner| owner.lacks(*last));
            if let Some(owner) = lacking.map(|owner| owner.id).filter(|owner| *owner != cx.me()) {
                self.await_frame(cx, owner, *last, from);
                self.ask_for_apart(cx, state, owner, *last, from);
            }
        }
        self.want_vitals(cx, state, from, &have.vitals);
    }

    /// No link brings by itself what travels apart: the first who tells of it is asked at once.
    fn ask_for_apart(&mut self, cx: &mut Context, state: &State, owner: PeerId, told: u64, from: PeerId) {
        let Some(named) = self.apart_of(&owner).filter(|named| *named <= told) else { return };
        if self.lacks_apart(cx, state, &owner)
            && !self.budgets.is_spent(cx.now().ms, &owner)
            && self.announcements.asked.insert(owner, named).is_none_or(|before| before < named)
        {
            let after = vec![(owner, state.complete(&owner))];
            cx.send(from, Message::Pull { after, on: false });
        }
    }

    /// What was announced and did not come is asked for; the link that has it becomes an eager one.
    pub(super) fn graft_overdue(&mut self, cx: &mut Context, state: &State) {
        if self.announcements.deadline().is_none_or(|due_ms| due_ms > cx.now().ms) {
            return;
        }
        let mut asks: BTreeMap<PeerId, Vec<(PeerId, u64)>> = BTreeMap::new();
        let lacks = |owner: &PeerId, last| state.ledger().owner(owner).is_some_and(|held| held.lacks(last));
        for (owner, from) in self.announcements.frames.overdue(cx.now().ms, lacks) {
            let after = state.complete(&owner);
            let is_fruitless = self.comparing.is_fruitless(cx.now().ms, &owner, after);
            if !is_fruitless && !self.budgets.is_spent(cx.now().ms, &owner) {
                asks.entry(from).or_default().push((owner, after));
            }
        }
        for (peer, after) in asks {
            self.tree.graft(cx.now().ms, &peer);
            cx.send(peer, Message::Graft { after });
        }
    }
}

impl Brain {
    /// Tells lazy links of the frames that went over eager ones, and all links of what came otherwise; and of vitals,
    /// where these are due.
    pub(super) fn flush_news(&mut self, with_vitals: bool) {
        let pushed = std::mem::take(&mut self.gossip.announcements.pushed);
        // What a frame only names is told of when it is here.
        let waits = |ring: &u64| {
            self.state
                .ledger()
                .owner_at(*ring)
                .is_some_and(|owner| self.gossip.lacks_apart(&self.cx, &self.state, &owner.id))
        };
        let (later, mut frames) = pushed.into_iter().partition::<BTreeMap<_, _>, _>(|(ring, _)| waits(ring));
        self.gossip.announcements.pushed = later;
        let pulled = std::mem::take(&mut self.gossip.announcements.pulled);
        let vitals = if with_vitals { self.gossip.fresh_vitals(&self.cx, &self.cluster) } else { Vec::new() };
        let to_eager = Have { frames: pulled.iter().map(|(ring, last)| (*ring, *last)).collect(), vitals };
        for (ring, last) in pulled {
            let number = frames.entry(ring).or_default();
            *number = last.max(*number);
        }
        let to_lazy = Have { frames: frames.into_iter().collect(), vitals: to_eager.vitals.clone() };
        self.announce(to_eager, self.gossip.tree.eager().collect());
        self.announce(to_lazy, self.gossip.tree.lazy().collect());
    }

    fn announce(&mut self, have: Have, to: Vec<PeerId>) {
        let have = Arc::new(have);
        for peer in to {
            let news = self.news_for(&peer, &have);
            if !news.frames.is_empty() || !news.vitals.is_empty() {
                self.cx.send(peer, Message::Have(news));
            }
        }
    }

    /// What is announced, less the vitals that this peer makes, or hears of from whom they are of.
    fn news_for(&self, peer: &PeerId, have: &Arc<Have>) -> Arc<Have> {
        if self.cluster.members().live_count() > ACQUAINTED_MAX {
            return have.clone();
        }
        let is_known = |(ring, _): &&(u64, u64)| {
            let of = self.state.ledger().peer_at(*ring).map(|(of, _)| of).filter(|of| **of != self.cx.me());
            of.is_some_and(|of| of == peer || self.cluster.members().are_linked(of, peer))
        };
        if !have.vitals.iter().any(|one| is_known(&one)) {
            return have.clone();
        }
        let vitals = have.vitals.iter().filter(|one| !is_known(one)).copied().collect();
        Arc::new(Have { frames: have.frames.clone(), vitals })
    }

    /// The other end lacks something, and wants everything from now on.
    pub(in crate::brain) fn take_graft(&mut self, from: PeerId, after: &[(PeerId, u64)]) {
        self.gossip.tree.graft(self.cx.now().ms, &from);
        self.answer_pull(from, after, false);
    }
}

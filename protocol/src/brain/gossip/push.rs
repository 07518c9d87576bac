//! Pushes frames to other peers.
//!
//! A frame is pushed once over each eager link. Anti-entropy repairs any loss, so correctness never depends on the
//! push.

use std::sync::Arc;

use super::Gossip;
use super::batch::hold_ms;
use crate::action::Action;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::brain::env::{Env, Peers};
use crate::brain::state::State;
use crate::ledger::record::{Frame, Kind, RecordKey, Stored};
use crate::wire::Message;

/// Minimum interval between removal notices to one peer, in ms.
const RESEND_MS: u64 = 1_000;

impl Gossip {
    /// Handles a message with no new content. It updates only the link statistics, and no tick follows.
    pub(in crate::brain) fn received_duplicate(&mut self, cx: &mut Context, from: PeerId, message: &Message) {
        match message {
            // Liveness frames arrive over every link by design.
            Message::Frame(frame) if frame.tells_of_life() => {}
            Message::Frame(frame) => {
                self.batch.has(from, frame);
                self.brought(cx, from, false);
            }
            _ => {}
        }
    }

    /// Counts a frame on a link, and prunes the least useful link if that is due.
    pub(super) fn brought(&mut self, cx: &mut Context, from: PeerId, is_news: bool) {
        if let Some(useless) = self.tree.brought(cx.now().ms, &from, is_news) {
            cx.send(useless, Message::Prune);
        }
    }

    /// Handles a prune request. If this peer cannot spare the link, it grafts the link again.
    pub(in crate::brain) fn pruned(&mut self, cx: &mut Context, by: PeerId) {
        if !self.tree.pruned(cx.now().ms, &by) {
            cx.send(by, Message::Graft { after: Vec::new() });
        }
    }

    /// Pushes a frame over every eager link except its source, and announces it on the others. Own frames and liveness
    /// frames go immediately. Other frames are batched under load.
    pub(in crate::brain) fn push(&mut self, cx: &mut Context, peers: &Peers, frame: &Arc<Frame>, from: &PeerId) {
        let members = peers.members().live_count();
        if frame.tells_of_life() {
            // The frames of one owner must stay in order.
            for (waiting, by) in self.batch.all() {
                self.send_frame(cx, &waiting, &by);
            }
            self.send_frame(cx, frame, &[*from]);
        } else if *from == cx.me() || self.batch.admit(cx.now().ms, frame, from, || hold_ms(cx, members)) {
            self.send_frame(cx, frame, &[*from]);
        }
        self.announcements.pushed(&frame.owner, frame.last());
        self.gather_frames(cx.now().ms, members);
    }

    /// Sends a frame over every eager link, except to the peers in `by`. Liveness frames go over all links: a suspected
    /// peer has 2 s to reach everyone, and the tree may depend on the very link that failed.
    pub(super) fn send_frame(&mut self, cx: &mut Context, frame: &Arc<Frame>, by: &[PeerId]) {
        let everywhere = frame.tells_of_life();
        let tree = &self.tree;
        let links = tree.eager().chain(tree.lazy().filter(|_| everywhere));
        let links = links.filter(|peer| !by.contains(peer) && *peer != frame.owner);

        cx.emit_all(links.map(|to| Action::Send { to, message: Message::Frame(frame.clone()).into() }));
    }

    /// Whether a frame must be forwarded even if the ledger holds its records.
    pub(in crate::brain) fn must_forward(&self, frame: &Frame) -> bool {
        self.unforwarded.contains(frame)
    }

    /// Whether a frame refers to out-of-band records and is the latest such frame of its owner.
    pub(super) fn is_first_reference(&self, frame: &Frame) -> bool {
        frame.apart() > 0 && self.apart.get(&frame.owner).is_none_or(|last| *last < frame.last())
    }

    /// Whether an out-of-band record of an owner is still expected. A record that no peer could supply is not.
    pub(super) fn lacks_out_of_band(&self, cx: &Context, state: &State, owner: &PeerId) -> bool {
        let named = self.last_out_of_band(owner).zip(state.ledger().owner(owner));
        let is_unfillable = |complete| self.anti_entropy.is_unfillable(cx.now().ms, owner, complete);
        named.is_some_and(|(last, held)| held.lacks(last) && !is_unfillable(held.complete))
    }

    /// Sends a removed peer its departure record, with the admission chain that proves the record's authority.
    pub(in crate::brain) fn notify_removed(&mut self, cx: &mut Context, state: &State, to: PeerId) {
        if self.notified_removed.get(&to).is_some_and(|again| *again > cx.now().ms) {
            return;
        }
        let key = RecordKey { kind: Kind::DEPARTURE, id: to.hex().into() };
        let order = state.ledger().owners().find_map(|owner| state.ledger().get(&owner.id, &key)).cloned();
        let Some(order) = order else { return };
        self.notified_removed.insert(to, cx.now().ms + RESEND_MS);
        let mut proof = state.chain_of(&order.record.owner).unwrap_or_default();
        // With the cutoff, the peer removes the machines that it admitted since. No other member may know them.
        proof.extend(state.ledger().get(&order.record.owner, &RecordKey { kind: Kind::CUTOFF, ..key }).cloned());
        proof.push(order);
        cx.send(to, Message::Told(proof));
    }

    /// Queues the tombstones among these records for expiry.
    pub(in crate::brain) fn track_tombstones(&mut self, cx: &Context, stored: &[Arc<Stored>]) {
        for one in stored.iter().filter(|one| one.record.value.is_none()) {
            let record = &one.record;
            self.tombstones.push_back((cx.now().ms, record.owner, record.key.clone(), record.seq));
        }
    }

    pub(in crate::brain) fn stored(&mut self, cx: &mut Context, token: u64) {
        if let Some((to, token, applicable)) = self.keeping.remove(&token) {
            cx.send(to, Message::Kept { token, applicable });
        }
    }

    /// Forwards a suspicion or refutation that did not arrive in a frame. Frames are pushed on, but anti-entropy
    /// results are not. Without this, the suspected peer would be the last to learn of the suspicion and would refute
    /// it late.
    pub(in crate::brain) fn forward_liveness(
        &mut self,
        cx: &mut Context,
        state: &State,
        owner: PeerId,
        key: &RecordKey,
        from: Option<PeerId>,
    ) {
        let by_frame = from.is_some() && !state.is_syncing();
        let Some(stored) = state.ledger().get(&owner, key).filter(|_| !by_frame).cloned() else { return };
        let links = self.links().filter(|peer| *peer != owner && Some(*peer) != from);
        for peer in links.collect::<Vec<_>>() {
            cx.send(peer, Message::Told(vec![stored.clone()]));
        }
    }

    pub(in crate::brain) fn linked(&mut self, env: &mut Env, peer: PeerId, up: bool) {
        if !up {
            if let Some(spare) = self.tree.down(env.cx.now().ms, &peer) {
                env.cx.send(spare, Message::Graft { after: Vec::new() });
            }
        } else if env.state.index().departed.contains_key(&peer) {
            self.notify_removed(&mut env.cx, &env.state, peer);
        } else {
            self.tree.up(peer);
            self.anti_entropy.request_now(peer);
        }
    }
}

#[cfg(test)]
mod tests;

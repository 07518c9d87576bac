//! Pushes frames to other peers, and validates and stores the records that arrive.
//!
//! A frame is pushed once over each eager link. Anti-entropy repairs any loss, so correctness never depends on the
//! push.

use std::sync::Arc;

use super::Gossip;
use super::batch::hold_ms;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::cluster::Cluster;
use crate::brain::context::Context;
use crate::brain::state::{State, Value, app_of_change};
use crate::effect::{BadInput, Effect};
use crate::ledger::Responder;
use crate::ledger::budget::HELD_BYTES_MAX;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::record::{Entry, Frame, Hash, Kind, Record, RecordKey, Stored, VALUE_BYTES_MAX};
use crate::ledger::replica::MergeResult;
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::{Mark, Records};
use crate::wire::Message;

/// Minimum interval between removal notices to one peer, in ms.
const RESEND_MS: u64 = 1_000;
/// Number of random draws to find a second peer when a response is in doubt.
const ANOTHER_TRIES: usize = 4;
/// A change that arrives by anti-entropy is reported as an event only if it is younger than this, in wall-clock ms.
const RECENT_MS: u64 = 60_000;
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
    fn brought(&mut self, cx: &mut Context, from: PeerId, is_news: bool) {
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
    pub(in crate::brain) fn push(&mut self, cx: &mut Context, cluster: &Cluster, frame: &Arc<Frame>, from: &PeerId) {
        let members = cluster.members().live_count();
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

        cx.emit_all(links.map(|to| Effect::Send { to, message: Message::Frame(frame.clone()) }));
    }

    /// Notes new records that arrived outside a frame. While all links are eager, no other peer depends on this one.
    fn arrived_without_frame(&mut self, records: &[Arc<Stored>]) {
        if self.tree.lazy().next().is_some() {
            self.unforwarded.add(records);
        }
    }

    /// Whether a frame must be forwarded even if the ledger holds its records.
    pub(in crate::brain) fn must_forward(&self, frame: &Frame) -> bool {
        self.unforwarded.contains(frame)
    }

    /// Whether a frame refers to out-of-band records and is the latest such frame of its owner.
    fn is_first_reference(&self, frame: &Frame) -> bool {
        frame.apart() > 0 && self.apart.get(&frame.owner).is_none_or(|last| *last < frame.last())
    }

    /// Whether an out-of-band record of an owner is still expected. A record that no peer could supply is not.
    pub(super) fn lacks_out_of_band(&self, cx: &Context, state: &State, owner: &PeerId) -> bool {
        let named = self.last_out_of_band(owner).zip(state.ledger().owner(owner));
        let is_unfillable = |complete| self.anti_entropy.is_unfillable(cx.now().ms, owner, complete);
        named.is_some_and(|(last, held)| held.lacks(last) && !is_unfillable(held.complete))
    }

    /// Charges new records to their owner's write budget. Returns `false` and reports the owner if the budget is
    /// exceeded. Duplicates cost nothing, whichever peer sends them. `frame` is the enclosing frame, if it may be
    /// forwarded unchanged.
    fn is_within_budget(
        &mut self,
        cx: &mut Context,
        state: &State,
        owner: &PeerId,
        records: &[Arc<Stored>],
        frame: Option<&Frame>,
    ) -> bool {
        let held = state.ledger().owner(owner);
        let new = || records.iter().filter(|one| held.is_none_or(|held| held.wants(one, false)));
        let (bytes, count) = new().fold((0, 0), |(bytes, count), one| (bytes + one.record.size(), count + 1));
        let held_bytes = held.map_or(0, |held| held.bytes);
        // Finding out what a record replaces is slow, and matters only near the size limit.
        let more: u64 = match held.filter(|_| held_bytes + bytes as u64 > HELD_BYTES_MAX) {
            Some(held) => new().map(|one| (one.record.size() as u64).saturating_sub(held.frees(one))).sum(),
            None => bytes as u64,
        };
        // Records that do not increase the owner's size are exempt from the size limit. An owner must always be able to
        // shrink and to refute a suspicion.
        let in_all = if more == 0 { 0 } else { held_bytes + more };
        // An out-of-band record is charged on arrival. It may never arrive, but its hash is forwarded with the frame,
        // so the hash is charged now.
        let hashes = frame.filter(|frame| count > 0 || self.is_first_reference(frame)).map_or(0, Frame::apart);
        let (bytes, count) = (bytes + hashes * size_of::<Hash>(), count + hashes);
        let granted = count == 0
            || cx.has(InjectedBug::IgnoreBudgets)
            || self.budgets.spend(cx.now().ms, owner, bytes, count, in_all);
        if !granted {
            cx.report(Some(*owner), BadInput::OverBudget);
        }
        granted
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
}

impl Brain {
    pub(in crate::brain) fn linked(&mut self, peer: PeerId, up: bool) {
        self.cluster.link_changed(self.cx.now(), &peer, up);
        self.identity.link_changed(&peer, up);
        if !up {
            if let Some(spare) = self.gossip.tree.down(self.cx.now().ms, &peer) {
                self.cx.send(spare, Message::Graft { after: Vec::new() });
            }
        } else if self.state.index().departed.contains_key(&peer) {
            self.gossip.notify_removed(&mut self.cx, &self.state, peer);
        } else {
            self.gossip.tree.up(peer);
            self.gossip.anti_entropy.request_now(peer);
        }
    }

    pub(in crate::brain) fn take_frame(&mut self, from: PeerId, frame: &Arc<Frame>) {
        let unfit = |record: &Record| record.size() > VALUE_BYTES_MAX || !self.preserves_admissions(record);
        if !frame.is_sound() || frame.entries.iter().any(|entry| matches!(entry, Entry::Whole(one) if unfit(one))) {
            return self.cx.report(Some(from), BadInput::Malformed);
        }
        if frame.owner == self.cx.me() {
            return self.check_own_records(frame.stored());
        }
        if !self.state.ledger().is_admitted(&frame.owner) {
            self.cx.report(Some(from), BadInput::Unadmitted);
            return self.gossip.anti_entropy.with(from);
        }
        let is_overtaken = self.gossip.unforwarded.take(frame);
        if !self.state.ledger().is_news(frame) {
            if is_overtaken {
                self.gossip.brought(&mut self.cx, from, true);
                self.gossip.push(&mut self.cx, &self.cluster, frame, &from);
            }
            return;
        }
        if !self.gossip.is_within_budget(&mut self.cx, &self.state, &frame.owner, frame.stored(), Some(frame)) {
            return;
        }
        self.gossip.brought(&mut self.cx, from, true);
        let taken = self.state.insert_frame(frame);
        // Forward a frame that has a new record or the first reference to an out-of-band record.
        let is_first_reference = self.gossip.is_first_reference(frame);
        if is_first_reference {
            self.gossip.apart.insert(frame.owner, frame.last());
        }
        if is_first_reference || is_overtaken || !taken.news.is_empty() {
            self.gossip.push(&mut self.cx, &self.cluster, frame, &from);
        }
        let gap = taken.gap;
        if gap && self.cx.has(InjectedBug::JumpGaps) {
            self.state.skip_gap(frame.owner, frame.last());
        }
        self.apply_taken(&frame.owner, taken, Some(from));
        if gap {
            self.gossip.pull_gap(&mut self.cx, &self.state, from, frame.owner);
            // The sender may have the same gap and fill it shortly.
            self.gossip.await_frame(&mut self.cx, frame.owner, frame.last(), from);
        }
    }

    pub(in crate::brain) fn take_records(&mut self, from: PeerId, mut answer: Records) {
        if answer.owner == self.cx.me() {
            self.pull_foreign(from, &answer);
            return self.check_own_records(&answer.records);
        }
        let unfit = |one: &Arc<Stored>| one.record.owner != answer.owner || one.record.size() > VALUE_BYTES_MAX;
        if answer.through < answer.after || answer.records.iter().any(unfit) {
            return self.cx.report(Some(from), BadInput::Malformed);
        }
        if !self.state.ledger().is_admitted(&answer.owner) {
            return self.gossip.anti_entropy.with(from);
        }
        // Skip only the records that would revoke an admission. Rejecting the whole response would lose the rest
        // permanently.
        let all = answer.records.len();
        answer.records.retain(|one| self.preserves_admissions(&one.record));
        if answer.records.len() < all {
            self.cx.report(Some(answer.owner), BadInput::Malformed);
        }
        if !self.gossip.is_within_budget(&mut self.cx, &self.state, &answer.owner, &answer.records, None) {
            return;
        }
        let blindly = self.cx.has(InjectedBug::TrustThrough);
        let teller = Responder { peer: from, sole: self.cluster.members().live_count() <= 2, blindly };
        let taken = self.state.insert_records(&answer, teller);
        let gap = taken.gap;
        if taken.doubt {
            let others = (0..ANOTHER_TRIES).filter_map(|_| self.cluster.members().random(self.cx.draw()));
            others.filter(|peer| *peer != from).take(1).for_each(|peer| self.gossip.anti_entropy.with(peer));
        }
        if !taken.news.is_empty() {
            let complete = self.state.ledger().owner(&answer.owner).map_or(0, |held| held.complete);
            self.gossip.announcements.pulled(&answer.owner, complete);
            self.gossip.arrived_without_frame(&taken.news);
        }
        self.gossip.gather_frames(self.cx.now().ms, self.cluster.members().live_count());
        let brought = !taken.news.is_empty();
        self.state.begin_sync();
        self.apply_taken(&answer.owner, taken, Some(from));
        self.state.end_sync();
        if gap {
            self.gossip.pull_gap(&mut self.cx, &self.state, from, answer.owner);
        } else {
            self.gossip.pull_rest(&mut self.cx, from, &answer, brought);
        }
    }

    pub(in crate::brain) fn take_forwarded(&mut self, records: &[Arc<Stored>]) {
        for one in records {
            self.take_alone(one);
        }
    }

    /// Stores one record that arrived outside a frame. Returns `true` if it is new.
    fn take_alone(&mut self, one: &Arc<Stored>) -> bool {
        let owner = one.record.owner;
        if owner == self.cx.me() {
            self.check_own_records(std::slice::from_ref(one));
            return false;
        }
        let fits = one.record.size() <= VALUE_BYTES_MAX
            && self.preserves_admissions(&one.record)
            && self.state.ledger().is_admitted(&owner)
            && self.gossip.is_within_budget(&mut self.cx, &self.state, &owner, std::slice::from_ref(one), None);
        let before = self.state.complete(&owner);
        let taken = if fits { self.state.insert_single(one) } else { MergeResult::default() };
        let is_news = !taken.news.is_empty();
        if is_news {
            self.gossip.arrived_without_frame(&taken.news);
            self.apply_taken(&owner, taken, None);
        } else if self.state.complete(&owner) > before {
            // The record was already held, but it now closes a gap. Persist the new sequence numbers.
            self.cx.store_all(self.state.ledger().numbers(&owner));
        }
        // This record and its successors can be announced now.
        self.gossip.gather_frames(self.cx.now().ms, self.cluster.members().live_count());
        is_news
    }

    /// Persists and applies the records that the ledger accepted.
    fn apply_taken(&mut self, owner: &PeerId, mut taken: MergeResult, from: Option<PeerId>) {
        if self.cx.has(InjectedBug::DropUnknown) {
            taken.news.retain(|one| one.record.key.kind.name() != "unknown");
        }
        let (changes, others): (Vec<_>, Vec<_>) =
            taken.dropped.into_iter().partition(|one| one.record.key.kind == Kind::CHANGE);
        self.drop_collected(&changes);
        for one in others {
            self.cx.store(one.deletion());
            self.read(*owner, &one.record.key, Value::Gone, from);
        }
        self.cx.store_all(taken.news.iter().cloned().map(StoreOp::Put));
        for one in taken.news {
            if one.record.value.is_none() {
                self.gossip.tombstones.push_back((self.cx.now().ms, *owner, one.record.key.clone(), one.record.seq));
            }
            self.read(*owner, &one.record.key, Value::Stored(&one), from);
            // Report other peers' changes as they happen, but not the backlog after an outage.
            let is_recent = self.cx.now().wall.saturating_sub(one.record.stamp) < RECENT_MS;
            if one.record.key.kind == Kind::CHANGE && (is_recent || !self.state.is_syncing()) {
                self.report_change(&one);
            }
        }
        self.cx.store_all(self.state.ledger().numbers(owner));
    }

    fn report_change(&mut self, one: &Stored) {
        let change = one.record.value.as_deref().and_then(ClassifiedChange::decode);
        if let Some(change) = change.filter(|change| !change.class.by_steward).map(|change| change.value) {
            let at = self.state.machine_name(&one.record.owner);
            let text = format!("{} at {at}: {}", change.author, change.summary);
            self.note_here_in(&change.app.namespace, "changed", &change.app.name, text);
        }
    }

    /// Checks another peer's latest mark for this identity. A mark proves nothing, so a conflicting one triggers a
    /// request for the signed record.
    pub(in crate::brain) fn check_mark(&mut self, from: PeerId, yours: Mark) {
        if yours.seq > self.cx.writer().last() || self.cx.writer().wrote_otherwise(yours) {
            self.cx.send(from, Message::Pull { after: vec![(self.cx.me(), yours.seq - 1)], on: false });
        } else if yours.seq > 0 {
            self.cx.resume_writes();
            self.witnessed(from);
        }
    }

    /// Whether any other member could hold records of this peer.
    pub(in crate::brain) fn has_other_members(&self) -> bool {
        let departed = &self.state.index().departed;
        self.state
            .ledger()
            .owners()
            .any(|owner| owner.admitted && owner.id != self.cx.me() && !departed.contains_key(&owner.id))
    }

    /// Checks records of this identity that came from another peer. A record that this run did not write retires the
    /// peer.
    fn check_own_records(&mut self, records: &[Arc<Stored>]) {
        self.adopt_lost_records(records);
        if self.take_foreign(records) {
            return;
        }
        let other = |one: &&Arc<Stored>| {
            self.cx.writer().wrote_otherwise(Mark { seq: one.record.seq, head: one.proof.signature.head() })
        };
        if let Some(other) = records.iter().find(other) {
            return self.cx.retire(format!(
                "other peers hold a different version of this peer's record {}: the data directory is an old copy",
                other.record.seq
            ));
        }
        self.check_own_sequence(records.iter().map(|one| one.record.seq).max().unwrap_or(0));
    }

    /// Retires this peer if another peer holds a sequence number that this peer never wrote. That means the disk is an
    /// old copy, and a later run has written under this identity.
    fn check_own_sequence(&mut self, seq: u64) {
        if seq > self.cx.writer().last() {
            self.cx.retire(format!(
                "other peers hold record {seq} of this peer, but its last record is {}: the data directory is \
                     an old copy",
                self.cx.writer().last()
            ));
        }
    }

    /// Stores durable copies of records at another peer's request.
    pub(in crate::brain) fn keep(&mut self, from: PeerId, token: u64, records: &[Arc<Stored>]) {
        for one in records {
            self.take_alone(one);
        }
        let applicable = records.iter().filter(|one| one.record.key.kind == Kind::CHANGE).all(|one| {
            let app = one.record.value.as_deref().and_then(app_of_change);
            app.and_then(|app| self.state.documents().get(&app)).is_some_and(|document| !document.has_waiting())
        });
        // Records that exceeded their owner's budget were not stored.
        let kept = |one: &Arc<Stored>| {
            let held = self.state.ledger().get(&one.record.owner, &one.record.key);
            held.is_some_and(|held| held.record.seq >= one.record.seq)
        };
        let are_kept = records.iter().all(kept);
        let mut segments = records.iter().map(|one| &one.record).filter(|one| one.key.kind == Kind::JOURNAL);
        let is_replayed = segments.all(|one| self.confirm_segment(one.owner, &one.key.id));
        if !is_replayed {
            self.gossip.pull_gap(&mut self.cx, &self.state, from, from);
        }
        let applicable = applicable && is_replayed && are_kept;
        let own = self.gossip.next_token;
        self.gossip.next_token += 1;
        self.gossip.keeping.insert(own, (from, token, applicable));
        self.cx.flush_store(Some(own));
    }
}

#[cfg(test)]
mod tests;

//! How news spreads: frames are pushed once over each standing link, and anti-entropy with one
//! random peer makes whole what the push has missed. Correctness never depends on the push.

use std::sync::Arc;

use super::Gossip;
use crate::base::codec::decode;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::cluster::Cluster;
use crate::brain::context::Context;
use crate::brain::state::{State, Value, app_of_change};
use crate::effect::{BadInput, Effect};
use crate::ledger::record::{Entry, Frame, Hash, Kind, Record, RecordKey, Stored, VALUE_BYTES_MAX};
use crate::ledger::replica::MergeResult;
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::{Mark, Records};
use crate::ledger::{ChangeValue, Responder};
use crate::model::app::STEWARD;
use crate::wire::Message;

/// A peer that is a member no more is told so at most this often, ms.
const TELL_AGAIN_MS: u64 = 1_000;
/// So often another peer is drawn, where the one that is known does not do.
const ANOTHER_TRIES: usize = 4;
/// A change made so long ago at most is news, though it was asked for rather than pushed, ms of wall clock.
const RECENT_MS: u64 = 60_000;
impl Gossip {
    /// A message that holds nothing new: all it says is something about its link, and nothing else
    /// of the brain takes a turn.
    pub(in crate::brain) fn received_again(&mut self, cx: &mut Context, from: PeerId, message: &Message) {
        match message {
            // This comes over every link by design.
            Message::Frame(frame) if frame.tells_of_life() => {}
            Message::Frame(frame) => {
                self.forwarding.has(from, frame);
                self.brought(cx, from, false);
            }
            _ => {}
        }
    }

    /// A link has brought a frame; the least useful turns lazy.
    fn brought(&mut self, cx: &mut Context, from: PeerId, is_news: bool) {
        if let Some(useless) = self.tree.brought(cx.now().ms, &from, is_news) {
            cx.send(useless, Message::Prune);
        }
    }

    /// The other end wants only numbers; it is asked to think again where this end cannot spare the link.
    pub(in crate::brain) fn pruned(&mut self, cx: &mut Context, by: PeerId) {
        if !self.tree.pruned(cx.now().ms, &by) {
            cx.send(by, Message::Graft { after: Vec::new() });
        }
    }

    /// Pushes a frame over every eager link but the one it came by, and announces it to the others: its own at once,
    /// another's when there are few, and what tells of life and death at once in any case.
    pub(in crate::brain) fn push(&mut self, cx: &mut Context, cluster: &Cluster, frame: &Arc<Frame>, from: &PeerId) {
        if frame.tells_of_life() {
            // The frames of one owner keep their order.
            for (waiting, by) in self.forwarding.all() {
                self.hand_on(cx, &waiting, &by);
            }
            self.hand_on(cx, frame, &[*from]);
        } else if *from == cx.me() || self.forwarding.goes(cx.now().ms, frame, from) {
            self.hand_on(cx, frame, &[*from]);
        }
        self.announcements.pushed(&frame.owner, frame.last());
        self.gather_frames(cx.now().ms, cluster.members().live_count());
    }

    /// Sends a frame over every eager link but to those who have it. What tells of life and death goes over all links:
    /// an accused has 2 s to be heard everywhere, and the tree may hang on the very link over which nothing comes.
    pub(super) fn hand_on(&mut self, cx: &mut Context, frame: &Arc<Frame>, by: &[PeerId]) {
        let everywhere = frame.tells_of_life();
        let tree = &self.tree;
        let links = tree.eager().chain(tree.lazy().filter(|_| everywhere));
        let links = links.filter(|peer| !by.contains(peer) && *peer != frame.owner);

        cx.emit_all(links.map(|to| Effect::Send { to, message: Message::Frame(frame.clone()) }));
    }

    /// Whether a frame names records that travel apart, and nothing so late was named before.
    fn is_first_word(&self, frame: &Frame) -> bool {
        frame.apart() > 0 && self.apart.get(&frame.owner).is_none_or(|last| *last < frame.last())
    }

    /// Whether a record of an owner that travels apart was named, and has yet to come: what nobody has will not.
    pub(super) fn lacks_apart(&self, cx: &Context, state: &State, owner: &PeerId) -> bool {
        let named = self.apart_of(owner).zip(state.ledger().owner(owner));
        let is_fruitless = |complete| self.comparing.is_fruitless(cx.now().ms, owner, complete);
        named.is_some_and(|(last, held)| held.lacks(last) && !is_fruitless(held.complete))
    }

    /// Whether an owner may have written so much that is new here; if not, it is counted, and goes no
    /// further. What is sent again costs its owner nothing, whoever sends it. `frame`: what the records came in, where
    /// that may go on as it is.
    fn is_within_budget(
        &mut self,
        cx: &mut Context,
        state: &State,
        owner: &PeerId,
        records: &[Arc<Stored>],
        frame: Option<&Frame>,
    ) -> bool {
        let held = state.ledger().owner(owner);
        let new = records.iter().filter(|one| held.is_none_or(|held| held.wants(one, false)));
        let (bytes, count) = new.fold((0, 0), |(bytes, count), one| (bytes + one.record.size(), count + 1));
        let new = records.iter().filter(|one| held.is_none_or(|held| held.wants(one, false)));
        let replaced = |one: &Arc<Stored>| held.map_or(0, |held| held.frees(one));
        let more: u64 = new.map(|one| (one.record.size() as u64).saturating_sub(replaced(one))).sum();
        // What makes nothing larger is taken however much is held: an owner has to be able to shrink, and to say that it lives.
        let in_all = if more == 0 { 0 } else { held.map_or(0, |held| held.bytes) + more };
        // What travels apart costs when it comes. It may never, and its hash goes on with the frame all the same.
        let hashes = frame.filter(|frame| count > 0 || self.is_first_word(frame)).map_or(0, Frame::apart);
        let (bytes, count) = (bytes + hashes * size_of::<Hash>(), count + hashes);
        let granted = count == 0
            || cx.has(InjectedBug::IgnoreBudgets)
            || self.budgets.spend(cx.now().ms, owner, bytes, count, in_all);
        if !granted {
            cx.report(Some(*owner), BadInput::OverBudget);
        }
        granted
    }

    /// A peer that is a member no more hears why nobody listens to it, with what proves the order to it.
    pub(in crate::brain) fn tell_of_departure(&mut self, cx: &mut Context, state: &State, to: PeerId) {
        if self.told_departed.get(&to).is_some_and(|again| *again > cx.now().ms) {
            return;
        }
        let key = RecordKey { kind: Kind::DEPARTURE, id: to.hex().into() };
        let order = state.ledger().owners().find_map(|owner| state.ledger().get(&owner.id, &key)).cloned();
        let Some(order) = order else { return };
        self.told_departed.insert(to, cx.now().ms + TELL_AGAIN_MS);
        let mut proof = state.chain_of(&order.record.owner).unwrap_or_default();
        proof.push(order);
        cx.send(to, Message::Told(proof));
    }

    /// Own tombstones are forgotten in their time, too.
    pub(in crate::brain) fn buried(&mut self, cx: &Context, stored: &[Arc<Stored>]) {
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

    /// Hands on a verdict, or what makes one void, that came by no frame. A frame is pushed by whomever it is news to;
    /// what comes by anti-entropy is not, and then the accused would be the last to hear of what others
    /// hold against it, and late to refute.
    pub(in crate::brain) fn pass_on(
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
        if !up {
            if let Some(spare) = self.gossip.tree.down(self.cx.now().ms, &peer) {
                self.cx.send(spare, Message::Graft { after: Vec::new() });
            }
        } else if self.state.index().departed.contains_key(&peer) {
            self.gossip.tell_of_departure(&mut self.cx, &self.state, peer);
        } else {
            self.gossip.tree.up(peer);
            self.gossip.comparing.with_at_once(peer);
        }
    }

    pub(in crate::brain) fn take_frame(&mut self, from: PeerId, frame: &Arc<Frame>) {
        let unfit = |record: &Record| record.size() > VALUE_BYTES_MAX || !self.spares_members(record);
        if !frame.is_sound() || frame.entries.iter().any(|entry| matches!(entry, Entry::Whole(one) if unfit(one))) {
            return self.cx.report(Some(from), BadInput::Malformed);
        }
        if frame.owner == self.cx.me() {
            return self.heard_own(frame.stored());
        }
        if !self.state.ledger().is_admitted(&frame.owner) {
            self.cx.report(Some(from), BadInput::Unadmitted);
            return self.gossip.comparing.with(from);
        }
        if !self.state.ledger().is_news(frame) {
            return;
        }
        if !self.gossip.is_within_budget(&mut self.cx, &self.state, &frame.owner, frame.stored(), Some(frame)) {
            return;
        }
        self.gossip.brought(&mut self.cx, from, true);
        let taken = self.state.insert_frame(frame);
        // A frame that brings a record, or the first word of one that travels apart, is handed on.
        let is_first_word = self.gossip.is_first_word(frame);
        if is_first_word {
            self.gossip.apart.insert(frame.owner, frame.last());
        }
        if is_first_word || !taken.news.is_empty() {
            self.gossip.push(&mut self.cx, &self.cluster, frame, &from);
        }
        let gap = taken.gap;
        if gap && self.cx.has(InjectedBug::JumpGaps) {
            self.state.skip_gap(frame.owner, frame.last());
        }
        self.digest_taken(&frame.owner, taken, Some(from));
        if gap {
            self.gossip.pull_gap(&mut self.cx, &self.state, from, frame.owner);
            // Whoever pushed it may have the same gap, and learn what is missing in a moment.
            self.gossip.await_frame(&mut self.cx, frame.owner, frame.last(), from);
        }
    }

    pub(in crate::brain) fn take_records(&mut self, from: PeerId, mut answer: Records) {
        if answer.owner == self.cx.me() {
            return self.heard_own(&answer.records);
        }
        let unfit = |one: &Arc<Stored>| one.record.owner != answer.owner || one.record.size() > VALUE_BYTES_MAX;
        if answer.through < answer.after || answer.records.iter().any(unfit) {
            return self.cx.report(Some(from), BadInput::Malformed);
        }
        if !self.state.ledger().is_admitted(&answer.owner) {
            return self.gossip.comparing.with(from);
        }
        // What would take a member away is passed over alone: refused with it, the rest would be missing for ever.
        let all = answer.records.len();
        answer.records.retain(|one| self.spares_members(&one.record));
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
            others.filter(|peer| *peer != from).take(1).for_each(|peer| self.gossip.comparing.with(peer));
        }
        if !taken.news.is_empty() {
            let complete = self.state.ledger().owner(&answer.owner).map_or(0, |held| held.complete);
            self.gossip.announcements.pulled(&answer.owner, complete);
        }
        self.gossip.gather_frames(self.cx.now().ms, self.cluster.members().live_count());
        let brought = !taken.news.is_empty();
        self.state.begin_sync();
        self.digest_taken(&answer.owner, taken, Some(from));
        self.state.end_sync();
        if gap {
            self.gossip.pull_gap(&mut self.cx, &self.state, from, answer.owner);
        } else {
            self.gossip.pull_rest(&mut self.cx, from, &answer, brought);
        }
    }

    pub(in crate::brain) fn take_told(&mut self, records: &[Arc<Stored>]) {
        for one in records {
            self.take_alone(one);
        }
    }

    /// Holds one record that came by itself; `true` where it is news.
    fn take_alone(&mut self, one: &Arc<Stored>) -> bool {
        let owner = one.record.owner;
        if owner == self.cx.me() {
            self.heard_own(std::slice::from_ref(one));
            return false;
        }
        let fits = one.record.size() <= VALUE_BYTES_MAX
            && self.spares_members(&one.record)
            && self.state.ledger().is_admitted(&owner)
            && self.gossip.is_within_budget(&mut self.cx, &self.state, &owner, std::slice::from_ref(one), None);
        let before = self.state.complete(&owner);
        let taken = if fits { self.state.insert_single(one) } else { MergeResult::default() };
        let is_news = !taken.news.is_empty();
        if is_news {
            self.digest_taken(&owner, taken, None);
        } else if self.state.complete(&owner) > before {
            // It was held already, and now nothing is missing before it: the disk has to know.
            self.cx.store_all(self.state.ledger().numbers(&owner));
        }
        // Others can be told of it now, and of what came after it.
        self.gossip.gather_frames(self.cx.now().ms, self.cluster.members().live_count());
        is_news
    }

    /// What was taken goes to disk and is read.
    fn digest_taken(&mut self, owner: &PeerId, mut taken: MergeResult, from: Option<PeerId>) {
        if self.cx.has(InjectedBug::DropUnknown) {
            taken.news.retain(|one| one.record.key.kind.name() != "unknown");
        }
        let (changes, others): (Vec<_>, Vec<_>) =
            taken.dropped.into_iter().partition(|one| one.record.key.kind == Kind::CHANGE);
        self.changes_forgotten(&changes);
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
            // What people change elsewhere is told as it comes; not what a peer that was away catches up with.
            let is_recent = self.cx.now().wall.saturating_sub(one.record.stamp) < RECENT_MS;
            if one.record.key.kind == Kind::CHANGE && (is_recent || !self.state.is_syncing()) {
                self.tell_of_change(&one);
            }
        }
        self.cx.store_all(self.state.ledger().numbers(owner));
    }

    fn tell_of_change(&mut self, one: &Stored) {
        let change = one.record.value.as_deref().and_then(|value| decode::<ChangeValue>(value).ok());
        if let Some(change) = change.filter(|change| change.author != STEWARD) {
            let at = self.state.machine_name(&one.record.owner);
            self.cx.note_here("changed", change.app.name, format!("{} at {at}: {}", change.author, change.summary));
        }
    }

    /// Somebody holds this of this identity's writes. That proves nothing: the record itself would.
    pub(super) fn look_at_mark(&mut self, from: PeerId, yours: Mark) {
        if yours.seq > self.cx.writer().last() || self.cx.writer().wrote_otherwise(yours) {
            self.cx.send(from, Message::Pull { after: vec![(self.cx.me(), yours.seq - 1)], on: false });
        } else if yours.seq > 0 {
            self.cx.resume_writes();
            self.witnessed(from);
        }
    }

    /// Whether there are others that may know what this peer wrote.
    pub(in crate::brain) fn has_company(&self) -> bool {
        let departed = &self.state.index().departed;
        self.state
            .ledger()
            .owners()
            .any(|owner| owner.admitted && owner.id != self.cx.me() && !departed.contains_key(&owner.id))
    }

    /// Records of this identity came from elsewhere: this life wrote them, or an earlier one did.
    fn heard_own(&mut self, records: &[Arc<Stored>]) {
        let other = |one: &&Arc<Stored>| {
            self.cx.writer().wrote_otherwise(Mark { seq: one.record.seq, head: one.proof.signature.head() })
        };
        if let Some(other) = records.iter().find(other) {
            return self.cx.retire(format!(
                "others hold another record {} of this peer than it wrote: the data folder is an old copy",
                other.record.seq
            ));
        }
        self.heard_of_own(records.iter().map(|one| one.record.seq).max().unwrap_or(0));
    }

    /// Somebody holds records of this identity up to `seq`. A number that was never written here
    /// means that this disk is an old one: a later life wrote, and this one must stop.
    fn heard_of_own(&mut self, seq: u64) {
        if seq > self.cx.writer().last() {
            self.cx.retire(format!(
                "others hold record {seq} of this peer, which has written only {}: the data folder is an old copy",
                self.cx.writer().last()
            ));
        }
    }

    /// Another peer asks that records be durable here.
    pub(in crate::brain) fn keep(&mut self, from: PeerId, token: u64, records: &[Arc<Stored>]) {
        for one in records {
            self.take_alone(one);
        }
        let applicable = records.iter().filter(|one| one.record.key.kind == Kind::CHANGE).all(|one| {
            let app = one.record.value.as_deref().and_then(app_of_change);
            app.and_then(|app| self.state.documents().get(&app)).is_some_and(|document| !document.has_waiting())
        });
        // What was refused, because its owner wrote too much, is not kept.
        let kept = |one: &Arc<Stored>| {
            let held = self.state.ledger().get(&one.record.owner, &one.record.key);
            held.is_some_and(|held| held.record.seq >= one.record.seq)
        };
        let applicable = applicable && records.iter().all(kept);
        let own = self.gossip.next_token;
        self.gossip.next_token += 1;
        self.gossip.keeping.insert(own, (from, token, applicable));
        self.cx.flush_store(Some(own));
    }
}

#[cfg(test)]
mod tests;

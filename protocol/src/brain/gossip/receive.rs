//! Validates the records that arrive, and adds them to the ledger. The brain applies those that are new.
//!
//! # Invariants
//!
//! - A correctly signed record is stored and forwarded whatever it contains; otherwise other peers would have a gap.
//!   The exception is an invalid admission record, which would remove a member at peers that start later.

use std::sync::Arc;

use super::Gossip;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Context;
use crate::brain::env::{Env, Signal};
use crate::brain::state::{State, app_of_change, preserves_admissions};
use crate::effect::BadInput;
use crate::ledger::Responder;
use crate::ledger::budget::HELD_BYTES_MAX;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::record::{Entry, Frame, Hash, Kind, Record, Stored, VALUE_BYTES_MAX};
use crate::ledger::replica::MergeResult;
use crate::ledger::sync::{Mark, Records};
use crate::wire::Message;

/// Number of random draws to find a second peer when a response is in doubt.
const ANOTHER_TRIES: usize = 4;
/// A change that arrives by anti-entropy is reported as an event only if it is younger than this, in wall-clock ms.
const RECENT_MS: u64 = 60_000;

impl Gossip {
    /// Notes new records that arrived outside a frame. While all links are eager, no other peer depends on this one.
    fn arrived_without_frame(&mut self, records: &[Arc<Stored>]) {
        if self.tree.lazy().next().is_some() {
            self.unforwarded.add(records);
        }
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
        let new = || records.iter().filter(|stored| held.is_none_or(|held| held.wants(stored, false)));
        let mut bytes: usize = 0;
        let mut count: usize = 0;
        for stored in new() {
            bytes += stored.record.size();
            count += 1;
        }

        // Finding out what a record replaces is slow, and matters only near the size limit.
        let held_bytes = held.map_or(0, |held| held.bytes);
        let growth: u64 = match held {
            Some(held) if held_bytes + bytes as u64 > HELD_BYTES_MAX => {
                new().map(|stored| (stored.record.size() as u64).saturating_sub(held.frees(stored))).sum()
            }
            _ => bytes as u64,
        };
        // Records that do not increase the owner's size are exempt from the size limit. An owner must always be able to
        // shrink and to refute a suspicion.
        let total_bytes = if growth == 0 { 0 } else { held_bytes + growth };

        // An out-of-band record is charged on arrival. It may never arrive, but its hash is forwarded with the frame,
        // so the hash is charged now.
        if let Some(frame) = frame
            && (count > 0 || self.is_first_reference(frame))
        {
            let hashes = frame.apart();
            bytes += hashes * size_of::<Hash>();
            count += hashes;
        }

        let granted = count == 0
            || cx.has(InjectedBug::IgnoreBudgets)
            || self.budgets.spend(cx.now().ms, owner, bytes, count, total_bytes);
        if !granted {
            cx.report(Some(*owner), BadInput::OverBudget);
        }
        granted
    }

    /// Adds another owner's frame to the ledger, and forwards it. Returns `None` if it is refused or holds nothing new.
    pub(in crate::brain) fn merge_frame(
        &mut self,
        env: &mut Env,
        from: PeerId,
        frame: &Arc<Frame>,
    ) -> Option<MergeResult> {
        if !env.state.ledger().is_admitted(&frame.owner) {
            env.cx.report(Some(from), BadInput::Unadmitted);
            self.anti_entropy.with(from);
            return None;
        }

        // A frame is forwarded even if its records came another way first, because the peers behind this one need it.
        let is_overtaken = self.unforwarded.take(frame);
        if !env.state.ledger().is_news(frame) {
            if is_overtaken {
                self.brought(&mut env.cx, from, true);
                self.push(&mut env.cx, &env.peers, frame, &from);
            }
            return None;
        }

        if !self.is_within_budget(&mut env.cx, &env.state, &frame.owner, frame.stored(), Some(frame)) {
            return None;
        }
        self.brought(&mut env.cx, from, true);
        let taken = env.state.insert_frame(frame);

        // Forward a frame that has a new record or the first reference to an out-of-band record.
        let is_first_reference = self.is_first_reference(frame);
        if is_first_reference {
            self.apart.insert(frame.owner, frame.last());
        }
        if is_first_reference || is_overtaken || !taken.news.is_empty() {
            self.push(&mut env.cx, &env.peers, frame, &from);
        }

        if taken.gap && env.cx.has(InjectedBug::JumpGaps) {
            env.state.skip_gap(frame.owner, frame.last());
        }
        Some(taken)
    }

    /// Requests the records that are missing before a frame.
    pub(in crate::brain) fn fill_gap(&mut self, env: &mut Env, from: PeerId, frame: &Frame) {
        self.pull_gap(env, from, frame.owner);
        // The sender may have the same gap and fill it shortly.
        self.await_frame(env, frame.owner, frame.last(), from);
    }

    /// Adds an anti-entropy response about another owner to the ledger. Returns `None` if it is refused.
    pub(in crate::brain) fn merge_records(
        &mut self,
        env: &mut Env,
        from: PeerId,
        answer: &mut Records,
    ) -> Option<MergeResult> {
        let unfit =
            |stored: &Arc<Stored>| stored.record.owner != answer.owner || stored.record.size() > VALUE_BYTES_MAX;
        if answer.through < answer.after || answer.records.iter().any(unfit) {
            env.cx.report(Some(from), BadInput::Malformed);
            return None;
        }
        if !env.state.ledger().is_admitted(&answer.owner) {
            self.anti_entropy.with(from);
            return None;
        }

        // Skip only the records that would revoke an admission. Rejecting the whole response would lose the rest
        // permanently.
        let all = answer.records.len();
        answer.records.retain(|stored| preserves_admissions(&env.cx, &stored.record));
        if answer.records.len() < all {
            env.cx.report(Some(answer.owner), BadInput::Malformed);
        }

        if !self.is_within_budget(&mut env.cx, &env.state, &answer.owner, &answer.records, None) {
            return None;
        }

        let blindly = env.cx.has(InjectedBug::TrustThrough);
        let responder = Responder { peer: from, sole: env.peers.members().live_count() <= 2, blindly };
        let taken = env.state.insert_records(answer, responder);

        // A response that is in doubt is checked with a second peer.
        if taken.doubt {
            let mut drawn = (0..ANOTHER_TRIES).filter_map(|_| env.peers.members().random(env.cx.draw()));
            if let Some(other) = drawn.find(|peer| *peer != from) {
                self.anti_entropy.with(other);
            }
        }

        if !taken.news.is_empty() {
            let complete = env.state.ledger().owner(&answer.owner).map_or(0, |held| held.complete);
            self.announcements.pulled(&answer.owner, complete);
            self.arrived_without_frame(&taken.news);
        }
        self.announce_soon(env);
        Some(taken)
    }

    /// Continues an anti-entropy exchange after a response.
    pub(in crate::brain) fn pull_more(
        &mut self,
        env: &mut Env,
        from: PeerId,
        answer: &Records,
        has_gap: bool,
        had_news: bool,
    ) {
        if has_gap {
            self.pull_gap(env, from, answer.owner);
        } else {
            self.pull_rest(&mut env.cx, from, answer, had_news);
        }
    }

    /// Adds another owner's record that arrived outside a frame to the ledger. Returns `None` unless it is new.
    pub(in crate::brain) fn merge_single(&mut self, env: &mut Env, stored: &Arc<Stored>) -> Option<MergeResult> {
        let owner = stored.record.owner;
        let fits = stored.record.size() <= VALUE_BYTES_MAX
            && preserves_admissions(&env.cx, &stored.record)
            && env.state.ledger().is_admitted(&owner)
            && self.is_within_budget(&mut env.cx, &env.state, &owner, std::slice::from_ref(stored), None);
        if !fits {
            return None;
        }

        let before = env.state.complete(&owner);
        let taken = env.state.insert_single(stored);
        if !taken.news.is_empty() {
            self.arrived_without_frame(&taken.news);
            return Some(taken);
        }

        if env.state.complete(&owner) > before {
            // The record was already held, but it now closes a gap. Persist the new sequence numbers.
            env.cx.store_all(env.state.ledger().numbers(&owner));
        }
        None
    }

    /// Schedules the announcement of the records that have arrived.
    pub(in crate::brain) fn announce_soon(&mut self, env: &Env) {
        self.gather_frames(env.cx.now().ms, env.peers.members().live_count());
    }

    /// Acknowledges the copies that another peer asked this one to keep, once they are durable. `is_replayed` means
    /// that the journal segments among them were applied.
    pub(in crate::brain) fn acknowledge_copies(
        &mut self,
        env: &mut Env,
        from: PeerId,
        token: u64,
        records: &[Arc<Stored>],
        is_replayed: bool,
    ) {
        let changes_apply = records.iter().filter(|stored| stored.record.key.kind == Kind::CHANGE).all(|stored| {
            let app = stored.record.value.as_deref().and_then(app_of_change);
            app.and_then(|app| env.state.documents().get(&app)).is_some_and(|document| !document.has_waiting())
        });

        // Records that exceeded their owner's budget were not stored.
        let kept = |stored: &Arc<Stored>| {
            let held = env.state.ledger().get(&stored.record.owner, &stored.record.key);
            held.is_some_and(|held| held.record.seq >= stored.record.seq)
        };
        let are_kept = records.iter().all(kept);

        if !is_replayed {
            self.pull_gap(env, from, from);
        }

        let applicable = changes_apply && is_replayed && are_kept;
        let own_token = self.next_token;
        self.next_token += 1;
        self.keeping.insert(own_token, (from, token, applicable));
        env.cx.flush_store(Some(own_token));
    }
}

/// Whether a frame is consistent, and holds no record that peers refuse.
pub(in crate::brain) fn is_well_formed(env: &Env, frame: &Frame) -> bool {
    let unfit = |record: &Record| record.size() > VALUE_BYTES_MAX || !preserves_admissions(&env.cx, record);
    frame.is_sound() && !frame.entries.iter().any(|entry| matches!(entry, Entry::Whole(record) if unfit(record)))
}

/// Reports another peer's change to an app as it happens, but not the backlog after an outage.
pub(in crate::brain) fn report_change(env: &mut Env, stored: &Stored) {
    let is_recent = env.cx.now().wall.saturating_sub(stored.record.stamp) < RECENT_MS;
    let is_backlog = env.state.is_syncing() && !is_recent;
    if stored.record.key.kind != Kind::CHANGE || is_backlog {
        return;
    }

    let change = stored.record.value.as_deref().and_then(ClassifiedChange::decode);
    if let Some(change) = change.filter(|change| !change.class.by_steward).map(|change| change.value) {
        let at = env.state.machine_name(&stored.record.owner);
        let text = format!("{} at {at}: {}", change.author, change.summary);
        env.note_here_in(&change.app.namespace, "changed", &change.app.name, text);
    }
}

/// Checks another peer's latest mark for this identity. A mark proves nothing, so a conflicting one triggers a
/// request for the signed record.
pub(in crate::brain) fn check_mark(env: &mut Env, from: PeerId, yours: Mark) {
    if yours.seq > env.cx.writer().last() || env.cx.writer().wrote_otherwise(yours) {
        env.cx.send(from, Message::Pull { after: vec![(env.cx.me(), yours.seq - 1)], on: false });
    } else if yours.seq > 0 {
        env.end_first_contact_wait();
        env.signal(Signal::Witnessed(from));
    }
}

/// Checks records of this identity that came from another peer. A record that this run did not write retires the
/// peer.
pub(in crate::brain) fn check_own_records(env: &mut Env, records: &[Arc<Stored>]) {
    let is_foreign = |stored: &&Arc<Stored>| {
        env.cx.writer().wrote_otherwise(Mark { seq: stored.record.seq, head: stored.proof.signature.head() })
    };
    if let Some(other) = records.iter().find(is_foreign) {
        return env.cx.retire(format!(
            "other peers hold a different version of this peer's record {}: the data directory is an old copy",
            other.record.seq
        ));
    }
    check_own_sequence(env, records.iter().map(|stored| stored.record.seq).max().unwrap_or(0));
}

/// Retires this peer if another peer holds a sequence number that this peer never wrote. That means the disk is an
/// old copy, and a later run has written under this identity.
fn check_own_sequence(env: &mut Env, seq: u64) {
    if seq > env.cx.writer().last() {
        env.cx.retire(format!(
            "other peers hold record {seq} of this peer, but its last record is {}: the data directory is \
                 an old copy",
            env.cx.writer().last()
        ));
    }
}

//! Takes records into the ledger, and applies each one before the next.

use std::sync::Arc;

use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::state::Value;
use crate::brain::{Brain, Restored, gossip};
use crate::effect::BadInput;
use crate::ledger::record::{Frame, Kind, Signature, Stored};
use crate::ledger::replica::MergeResult;
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::Records;

impl Brain {
    /// Restores the stored state.
    pub(in crate::brain) fn restore(&mut self, restored: Restored) {
        let records = self.env.state.load(&mut self.env.cx, restored);
        self.gossip.track_tombstones(&self.env.cx, &records);
        for one in records {
            self.env.apply(one.record.owner, &one.record.key, Value::Stored(&one), None);
            self.deliver_changes();
        }
        self.env.state.close_documents();
    }

    pub(super) fn take_frame(&mut self, from: PeerId, frame: &Arc<Frame>) {
        if !gossip::is_well_formed(&self.env, frame) {
            return self.env.cx.report(Some(from), BadInput::Malformed);
        }
        if frame.owner == self.env.cx.me() {
            return self.take_own_records(frame.stored());
        }
        let Some(merged) = self.gossip.merge_frame(&mut self.env, from, frame) else { return };
        let has_gap = merged.gap;
        self.apply_merged(frame.owner, merged, Some(from));
        if has_gap {
            self.gossip.fill_gap(&mut self.env, from, frame);
        }
    }

    pub(super) fn take_records(&mut self, from: PeerId, mut answer: Records) {
        if answer.owner == self.env.cx.me() {
            self.identity.pull_foreign(&mut self.env, from, &answer);
            return self.take_own_records(&answer.records);
        }
        let Some(merged) = self.gossip.merge_records(&mut self.env, from, &mut answer) else { return };
        let (has_gap, had_news) = (merged.gap, !merged.news.is_empty());
        self.env.state.begin_sync();
        self.apply_merged(answer.owner, merged, Some(from));
        self.env.state.end_sync();
        self.gossip.pull_more(&mut self.env, from, &answer, has_gap, had_news);
    }

    /// Takes one record that arrived outside a frame.
    pub(super) fn take_alone(&mut self, one: &Arc<Stored>) {
        if one.record.owner == self.env.cx.me() {
            return self.take_own_records(std::slice::from_ref(one));
        }
        if let Some(merged) = self.gossip.merge_single(&mut self.env, one) {
            self.apply_merged(one.record.owner, merged, None);
        }
        self.gossip.announce_soon(&self.env);
    }

    /// Handles records of this identity that came from another peer: lost ones, a clone's, or those of a later run.
    fn take_own_records(&mut self, records: &[Arc<Stored>]) {
        self.repaired.adopt_lost_records(
            &mut self.env,
            &mut self.agent,
            &mut self.retention,
            &mut self.gossip,
            records,
        );
        self.deliver_changes();
        if !self.identity.take_foreign(&self.env, records) {
            gossip::check_own_records(&mut self.env, records);
        }
    }

    /// Persists and applies the records that the ledger accepted.
    fn apply_merged(&mut self, owner: PeerId, mut merged: MergeResult, from: Option<PeerId>) {
        if self.env.cx.has(InjectedBug::DropUnknown) {
            merged.news.retain(|one| one.record.key.kind.name() != "unknown");
        }
        let (changes, others): (Vec<_>, Vec<_>) =
            merged.dropped.into_iter().partition(|one| one.record.key.kind == Kind::CHANGE);
        self.retention.drop_collected(&mut self.env, &mut self.agent, &changes);
        for one in others {
            self.env.cx.store(one.deletion());
            self.env.apply(owner, &one.record.key, Value::Gone, from);
            self.deliver_changes();
        }
        self.env.cx.store_all(merged.news.iter().cloned().map(StoreOp::Put));
        for one in merged.news {
            self.gossip.track_tombstones(&self.env.cx, std::slice::from_ref(&one));
            self.env.apply(owner, &one.record.key, Value::Stored(&one), from);
            self.deliver_changes();
            gossip::report_change(&mut self.env, &one);
        }
        self.env.cx.store_all(self.env.state.ledger().numbers(&owner));
    }

    /// Handles a durable commit: adds the records to the ledger, pushes them, and releases the actions that waited.
    pub(super) fn committed(&mut self, commit: u64, signatures: &[Signature]) {
        let Some(durable) = self.env.cx.complete_commit(commit, signatures) else { return };
        let forgotten = self.env.state.insert_own(&durable.stored);
        self.retention.drop_collected(&mut self.env, &mut self.agent, &forgotten);
        let me = self.env.cx.me();
        for frame in durable.frames {
            self.gossip.push(&mut self.env.cx, &self.env.peers, &frame, &me);
        }
        self.copies.send_orders(&mut self.env, &self.agent);
        self.env.cx.emit_all(durable.held);
        self.gossip.track_tombstones(&self.env.cx, &durable.stored);
        self.requests.handle_durable(&mut self.env, &self.gossip, &durable.stored);
        self.confined.committed(&mut self.env);
        self.cluster.reply_to_admitted(&mut self.env);
        self.journals.journals_committed(&mut self.env, &self.gossip);
        self.steward.wake_gangs(&self.env.cx);
    }
}

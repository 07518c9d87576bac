//! The journals of frameworks: writes those that this peer leads, and confirms those of other leaders.
//!
//! The components `frameworks` and `steward` both append to a journal.
//!
//! - `log`: writes a leader's operations as records, and has them confirmed.
//! - `receipts`: keeps a merge from dropping what this peer has confirmed or shown.

mod log;
mod receipts;

use std::collections::BTreeMap;

use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::env::Env;
use crate::brain::state::State;
use crate::framework::{Cause, Op, Submission, Table, TaskState, Update};
use crate::wire::Message;
use crate::wire::framework::{Body, FrameworkMessage};
pub(super) use log::Deferred;
pub(super) use log::check_write_budget;
pub(super) use receipts::{confirm_segments, promised, review_receipts, vouch_for_head};

/// A framework counts as present for this long after a contact, in ms. It is shorter than the detection of a failure,
/// so a framework that is present when a machine is lost is on this side of any partition.
const PRESENT_MS: u64 = 3_000;

/// The write path of each framework that this peer leads, and this peer's contact with all frameworks.
#[derive(Debug, Default)]
pub(super) struct Journals {
    logs: BTreeMap<AppId, log::Log>,
    /// The monotonic time of the last contact with each framework, in ms.
    contacts: BTreeMap<AppId, u64>,
}

impl Journals {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.logs.values().filter_map(log::Log::deadline).min()
    }

    /// Starts to write a new stream. `next_index` is the first unused index for this peer's records of the journal.
    pub(super) fn begin_stream(&mut self, app: &AppId, stream: u32, next_index: u32) {
        self.logs.insert(app.clone(), log::Log::new(stream, next_index));
    }

    /// The stream that this peer writes, if it leads the framework.
    pub(super) fn stream_of(&self, app: &AppId) -> Option<u32> {
        self.logs.get(app).map(|log| log.stream)
    }

    /// Whether the checkpoint of this peer's stream is confirmed. `None` if this peer does not lead the framework.
    pub(super) fn has_confirmed(&self, app: &AppId) -> Option<bool> {
        self.logs.get(app).map(log::Log::has_confirmed)
    }

    /// Whether a request for confirmation must be repeated.
    pub(super) fn is_retry_due(&self, now_ms: u64, app: &AppId) -> bool {
        self.logs.get(app).is_some_and(|log| log.is_due(now_ms))
    }

    /// The monotonic time of the last contact with a framework, in ms.
    pub(super) fn contact_ms(&self, app: &AppId) -> Option<u64> {
        self.contacts.get(app).copied()
    }

    /// Forgets the contacts with frameworks that are closed.
    pub(super) fn forget_closed(&mut self, state: &State) {
        self.contacts.retain(|app, _| state.table(app).is_some_and(Table::is_open));
    }

    pub(super) fn is_present(&self, now_ms: u64, app: &AppId) -> bool {
        self.contacts.get(app).is_some_and(|contact_ms| now_ms < contact_ms + PRESENT_MS)
    }

    pub(super) fn note_contact(&mut self, env: &mut Env, app: &AppId) {
        if env.state.journals().contains_key(app) {
            self.contacts.insert(app.clone(), env.cx.now().ms);
            vouch_for_head(env, app);
        }
    }

    /// Whether this peer may act for a framework. A minority does so only for a framework that is on its side, or it
    /// would repeat the majority's work.
    pub(super) fn may_act_for(&self, env: &Env, app: &AppId) -> bool {
        sees_majority(env) || self.is_present(env.cx.now().ms, app)
    }

    /// Handles a machine's statement that it has no claim for these tasks of an award.
    pub(super) fn award_not_held(
        &mut self,
        env: &mut Env,
        app: &AppId,
        bid: BidId,
        submissions: impl Iterator<Item = u64>,
    ) {
        let Some(table) = env.state.table(app) else { return };
        let op = |submission: Submission| {
            let task = table.tasks().get(&submission).filter(|task| !task.state.is_finished())?;
            task.placement.as_ref().filter(|placement| placement.bid == bid)?;
            let reason = "its machine no longer has a record of it";
            Some(match task.state == TaskState::Pending && task.rank.is_none() {
                true => Op::Unplace(submission),
                false => Op::Update(Update::without_claim(submission, TaskState::Lost, Cause::MachineLost, reason)),
            })
        };
        let ops: Vec<Op> = submissions.map(Submission).filter_map(op).collect();
        if !ops.is_empty() {
            self.append(env, app, ops);
        }
    }
}

pub(super) fn send_about(env: &mut Env, to: PeerId, app: &AppId, body: Body) {
    env.cx.send(to, Message::Framework(Box::new(build!(FrameworkMessage { app: app.clone(), body }))));
}

/// Whether this peer sees more than half of the machines.
pub(super) fn sees_majority(env: &Env) -> bool {
    env.peers.members().live_count() * 2 > env.peers.members().known_count()
}

//! Moves volumes between machines. [`crate::model::volume_move`] describes the records and the rule that keeps one
//! writable copy.
//!
//! - `group`: finds the volumes and tasks that must move together.
//! - `blocks`: follows the block volumes of a move, whose copies the component `copies` builds and drops.
//! - `destination`: checks and chooses the target.
//! - `source`: leads a move from its request to the deletion of the old data.
//! - `target`: accepts a move, prepares its tasks and adopts the copies.
//!
//! # Invariants
//!
//! - The source stops using a volume before the target may, and deletes its data only after the target has recorded the
//!   copy. `volumes::transit_of` keeps tasks away in between.

mod blocks;
mod destination;
mod group;
mod source;
mod target;

use std::collections::BTreeMap;

use crate::action::Action;
use crate::base::ids::MoveId;
use crate::brain::agent::Agent;
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::state::{Applied, ClaimChange};
use crate::brain::steward::Steward;
pub(crate) use crate::brain::volumes::{family, is_bound, tasks_tied_to};
use crate::model::volume_move::{Transfer, TransferReport};
pub(crate) use target::expected_copy;

/// The interval at which unfinished moves are evaluated again, in ms.
const REVIEW_MS: u64 = 250;
/// The delay before a failed deletion is repeated, in ms.
const DELETE_AGAIN_MS: u64 = 60_000;

/// This peer's memory of the moves that it takes part in. The ledger has everything that must survive a restart.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// The reversible moves that this run of the peer has started.
    outgoing: BTreeMap<MoveId, source::Outgoing>,
    /// For each move that was handed over, the monotonic time from which the old data may be deleted, in ms.
    deletable_ms: BTreeMap<MoveId, u64>,
    incoming: BTreeMap<MoveId, target::Incoming>,
    /// The checks and deletions that the driver was asked for.
    jobs: BTreeMap<MoveId, Job>,
    review_ms: Option<u64>,
}

/// The state of a check or a deletion.
#[derive(Debug)]
enum Job {
    Running,
    /// It ended at this monotonic time, in ms.
    Ended(u64, Result<(), String>),
}

impl Moves {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.review_ms
    }

    fn review_by(&mut self, ms: u64) {
        self.review_ms = Some(self.review_ms.map_or(ms, |earlier| earlier.min(ms)));
    }

    /// Has the next tick evaluate the moves, if a change concerns one that this machine takes part in.
    pub(super) fn observe(&mut self, cx: &Context, applied: &Applied) {
        let me = cx.me();
        let is_concerned = match applied {
            Applied::VolumeMove { owner, id, record, has_new_phase } => {
                if *owner == me && *has_new_phase {
                    self.outgoing.entry(*id).and_modify(|outgoing| outgoing.since_ms = cx.now().ms);
                }
                *owner == me || record.to == me
            }
            Applied::Arrival { owner, source, .. } => *owner == me || *source == Some(me),
            _ => {
                let has_ended = |change: &ClaimChange| change.owner == me && change.frees_resources();
                !self.outgoing.is_empty() && applied.claims().iter().any(has_ended)
            }
        };
        if is_concerned {
            self.review_by(0);
        }
    }

    pub(super) fn tick(&mut self, env: &mut Env, agent: &mut Agent, steward: &Steward) {
        let now = env.cx.now().ms;
        if self.review_ms.take_if(|review_ms| *review_ms <= now).is_some() {
            self.review_outgoing(env, agent);
            self.review_incoming(env, agent, steward);
        }
    }

    /// Handles the driver's report about an [`Action::Transfer`].
    pub(super) fn handle_transfer(&mut self, env: &mut Env, id: MoveId, report: TransferReport) {
        match (self.jobs.get_mut(&id), report) {
            (Some(job), TransferReport::Ended(result)) => {
                *job = Job::Ended(env.cx.now().ms, result);
                self.review_by(0);
            }
            (_, report) => self.handle_pass(env, id, report),
        }
    }

    /// Starts a job once all writes so far are durable, unless one is running. Returns the result once it has ended.
    fn run_job(&mut self, env: &mut Env, id: MoveId, transfer: Transfer) -> Option<Result<(), String>> {
        match self.jobs.remove(&id) {
            Some(Job::Ended(_, result)) => return Some(result),
            Some(Job::Running) => {}
            None => env.cx.hold(Action::Transfer { id, transfer }),
        }
        self.jobs.insert(id, Job::Running);
        None
    }

    /// Runs a deletion, and repeats it after a failure. Returns whether it has succeeded.
    fn run_deletion(&mut self, env: &mut Env, id: MoveId, transfer: Transfer) -> bool {
        if let Some(Job::Ended(ended_ms, Err(_))) = self.jobs.get(&id) {
            let again_ms = ended_ms + DELETE_AGAIN_MS;
            if env.cx.now().ms < again_ms {
                self.review_by(again_ms);
                return false;
            }
            self.jobs.remove(&id);
        }
        self.run_job(env, id, transfer).is_some()
    }
}

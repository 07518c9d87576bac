//! Moves volumes between machines. [`crate::model::volume_move`] describes the records and the rule that keeps one
//! writable copy.
//!
//! - `group`: finds the volumes and tasks that must move together.
//! - `destination`: checks and chooses the target.
//! - `source`: leads a move from its request to the deletion of the old data.
//! - `target`: accepts a move, prepares its tasks and adopts the copies.

mod destination;
mod group;
mod source;
mod target;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::codec::decode;
use crate::base::ids::{MoveId, PeerId};
use crate::brain::Brain;
use crate::effect::{BadInput, Effect};
use crate::model::volume_move::{Arrival, MOVED_VOLUMES_MAX, Transfer, TransferReport, VolumeMove};

/// The interval at which unfinished moves are evaluated again, in ms.
const REVIEW_MS: u64 = 250;
/// The delay before a failed deletion is repeated, in ms.
const DELETE_AGAIN_MS: u64 = 60_000;

/// This peer's memory of the moves that it takes part in. The ledger has everything that must survive a restart.
#[derive(Debug, Default)]
pub(super) struct Moves {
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

    /// Has the next tick evaluate the moves from this machine, because one of its tasks has ended.
    pub(super) fn task_ended(&mut self) {
        if !self.outgoing.is_empty() {
            self.review_by(0);
        }
    }
}

impl Brain {
    /// Applies a `volume move` record.
    pub(in crate::brain) fn read_move(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let (id, record) = match (MoveId::from_hex(id), value.map(decode::<VolumeMove>)) {
            (Some(id), Some(Ok(record))) if record.is_valid() && record.to != owner => (id, Some(Arc::new(record))),
            (Some(id), None) => (id, None),
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        let changed = record.clone().or_else(|| self.state.index().volumes.moves.get(&(owner, id)).cloned());
        self.state.volume_moves_mut().set_move((owner, id), record);
        let Some(changed) = changed else { return };
        if [owner, changed.to].contains(&self.cx.me()) {
            self.moves.review_by(0);
        }
        self.wake_tasks_of(&changed);
        self.volumes_changed();
    }

    /// Applies an `arrival` record.
    pub(in crate::brain) fn read_arrival(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let (id, arrival) = match (MoveId::from_hex(id), value.map(decode::<Arrival>)) {
            (Some(id), Some(Ok(arrival))) if arrival.copies.len() <= MOVED_VOLUMES_MAX => (id, Some(arrival)),
            (Some(id), None) => (id, None),
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        let from = arrival.as_ref().map(|arrival| arrival.from);
        self.state.volume_moves_mut().set_arrival(owner, id, arrival);
        if owner == self.cx.me() || from == Some(self.cx.me()) {
            self.moves.review_by(0);
        }
        if let Some(record) = from.and_then(|from| self.state.index().volumes.moves.get(&(from, id))).cloned() {
            self.wake_tasks_of(&record);
        }
    }

    /// Has the stewards of a move's tasks try to place them again.
    fn wake_tasks_of(&mut self, record: &VolumeMove) {
        record.tasks.iter().for_each(|task| self.dirty.mark_app(task.app.clone()));
    }

    /// The move because of which no task may use or create the volume with this stored name now.
    pub(crate) fn transit_of(&self, name: &str) -> Option<&VolumeMove> {
        let (index, mut moves) = (self.state.index(), self.state.index().volumes.moves.of_name(name));
        let found = moves.find(|((source, _), record)| match self.holder(name) {
            Some((holder, volume)) => holder == *source && record.has(&volume.id) && record.phase.is_frozen(),
            // The source has deleted its volume, and the record of the copy is still on its way here.
            None => {
                record.phase.has_moved()
                    && [source, &record.to].iter().all(|peer| !index.departed.contains_key(*peer))
                    && self.state.complete(&record.to) < record.adopted_seq
            }
        });
        found.map(|(_, record)| &**record)
    }

    pub(in crate::brain) fn moves_tick(&mut self) {
        let now = self.cx.now().ms;
        if self.moves.review_ms.take_if(|review_ms| *review_ms <= now).is_some() {
            self.review_outgoing();
            self.review_incoming();
        }
    }

    /// Handles the driver's report about an [`Effect::Transfer`].
    pub(in crate::brain) fn handle_transfer(&mut self, id: MoveId, report: TransferReport) {
        match (self.moves.jobs.get_mut(&id), report) {
            (Some(job), TransferReport::Ended(result)) => {
                *job = Job::Ended(self.cx.now().ms, result);
                self.moves.review_by(0);
            }
            (_, report) => self.handle_pass(id, report),
        }
    }

    /// Starts a job once all writes so far are durable, unless one is running. Returns the result once it has ended.
    fn run_job(&mut self, id: MoveId, transfer: Transfer) -> Option<Result<(), String>> {
        match self.moves.jobs.remove(&id) {
            Some(Job::Ended(_, result)) => return Some(result),
            Some(Job::Running) => {}
            None => self.cx.hold(Effect::Transfer { id, transfer }),
        }
        self.moves.jobs.insert(id, Job::Running);
        None
    }

    /// Runs a deletion, and repeats it after a failure. Returns whether it has succeeded.
    fn run_deletion(&mut self, id: MoveId, transfer: Transfer) -> bool {
        if let Some(Job::Ended(ended_ms, Err(_))) = self.moves.jobs.get(&id) {
            let again_ms = ended_ms + DELETE_AGAIN_MS;
            if self.cx.now().ms < again_ms {
                self.moves.review_by(again_ms);
                return false;
            }
            self.moves.jobs.remove(&id);
        }
        self.run_job(id, transfer).is_some()
    }
}

//! The target's side of a move.

use super::REVIEW_MS;
use crate::base::codec::encode;
use crate::base::ids::{MoveId, PeerId, TaskId, VolumeId};
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::brain::resources::volume_limit;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::Volume;
use crate::model::volume_move::{Arrival, ArrivalState, MovePhase, Transfer, VolumeMove, bounded_reason, copy_id};
use crate::wire::prepare::{PrepareStatus, Prepared};

/// The maximum number of moves that one machine accepts at once.
const ARRIVALS_MAX: usize = 16;
/// How long a task may lack room before the move is refused, in ms. Open bids can reserve that room briefly.
const NO_ROOM_MS: u64 = 5_000;

/// The preparation of an accepted move.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// The monotonic time since which a task has lacked room, in ms.
    no_room_ms: Option<u64>,
    /// Why the executor could not prepare a task.
    failure: Option<String>,
}

impl Brain {
    /// The ID and the stored name of the copy that `from` may write for one of its volumes now.
    pub(crate) fn expected_copy(&self, from: &PeerId, id: &MoveId, volume: &VolumeId) -> Option<(VolumeId, String)> {
        let (moves, key) = (&self.state.index().volumes.moves, (*from, *id));
        let record = moves.get(&key).filter(|record| record.to == self.cx.me() && record.phase.is_reversible())?;
        let is_open = |arrival: &&Arrival| matches!(arrival.state, ArrivalState::Accepted | ArrivalState::Ready);
        let (arrival, copy) = (moves.answer(&key).filter(is_open)?, copy_id(from, id, volume));
        let name = &record.volumes.iter().find(|one| one.id == *volume)?.name;
        arrival.copies.contains(&copy).then(|| (copy, name.clone()))
    }

    fn write_arrival(&mut self, id: MoveId, arrival: &Arrival, state: ArrivalState) {
        let value = encode(&Arrival { state, ..arrival.clone() });
        self.write_and_read(Kind::ARRIVAL, &id.hex(), Some(value), Urgency::Now);
    }

    pub(super) fn review_incoming(&mut self) {
        let (me, index) = (self.cx.me(), self.state.index());
        let is_new = |(source, id): &(PeerId, MoveId), record: &VolumeMove| {
            record.to == me
                && matches!(record.phase, MovePhase::Copying | MovePhase::HandedOver)
                && !index.departed.contains_key(source)
                && index.volumes.moves.arrivals(&me).all(|(known, _)| known != *id)
                && index.volumes.moves.get(&(me, *id)).is_none()
        };
        let new = index.volumes.moves.iter().filter(|(key, record)| is_new(key, record));
        for ((from, id), record) in new.map(|(key, record)| (*key, record.clone())).collect::<Vec<_>>() {
            self.answer_move(from, id, &record);
        }
        let own = self.state.index().volumes.moves.arrivals(&me).map(|(id, arrival)| (id, arrival.clone()));
        for (id, arrival) in own.collect::<Vec<_>>() {
            self.moves.review_by(self.cx.now().ms + REVIEW_MS);
            self.review_arrival(id, &arrival);
        }
    }

    fn answer_move(&mut self, from: PeerId, id: MoveId, record: &VolumeMove) {
        let (me, volumes) = (self.cx.me(), &self.state.index().volumes);
        // Refusals are records too. Beyond twice the limit, the source gets no answer and times out.
        let open = volumes.moves.arrivals(&me).count();
        if open >= 2 * ARRIVALS_MAX || volumes.moves.arrivals(&me).any(|(known, _)| known == id) {
            return;
        }
        let copies: Vec<VolumeId> = record.volumes.iter().map(|volume| copy_id(&from, &id, &volume.id)).collect();
        let is_adopted = volumes.of(&me).any(|volume| copies.contains(&volume.id));
        if record.phase == MovePhase::HandedOver {
            // A repair of the ledger has lost the earlier answer. The copies on the disk decide.
            let state = if is_adopted { ArrivalState::Adopted } else { ArrivalState::Ready };
            return self.write_arrival(id, &Arrival { from, copies, state: state.clone() }, state);
        }
        let refusal = if is_adopted {
            Some("it has completed this move before".into())
        } else if open >= ARRIVALS_MAX {
            Some(format!("it already takes part in {ARRIVALS_MAX} moves"))
        } else if self.changed_hardware().is_some() {
            Some("its hardware changed and is not confirmed".into())
        } else if self.agent.is_disk_full() {
            Some("its disk is full".into())
        } else if copies.len() > self.volume_room(record.namespace()) {
            Some(format!("it would exceed the limit of {}", volume_limit(record.namespace())))
        } else {
            self.unfit_as_target(record, &me)
        };
        let (copies, state) = match refusal {
            Some(reason) => (Vec::new(), ArrivalState::Refused(bounded_reason(&reason))),
            None => (copies, ArrivalState::Accepted),
        };
        self.write_arrival(id, &Arrival { from, copies, state: ArrivalState::Accepted }, state);
    }

    fn review_arrival(&mut self, id: MoveId, arrival: &Arrival) {
        let index = self.state.index();
        let record = index.volumes.moves.get(&(arrival.from, id)).filter(|record| record.to == self.cx.me()).cloned();
        let is_orphan = record.is_none() || index.departed.contains_key(&arrival.from);
        let is_open = record.as_ref().is_some_and(|record| !record.phase.is_settled()) && !is_orphan;
        match (&arrival.state, record) {
            (ArrivalState::Adopted, _) if !is_open => self.drop_arrival(id),
            (ArrivalState::Adopted | ArrivalState::Lost(_), _) if is_open => {}
            // The source is ahead of the hand-over only if a repair of the ledger has lost this machine's confirmation.
            (state, Some(record)) if record.phase.is_handed_over() && !matches!(state, ArrivalState::Lost(_)) => {
                self.adopt(id, arrival, &record);
            }
            (ArrivalState::Refused(_), _) if is_open => {}
            (_, Some(record)) if is_open => self.prepare_arrival(id, arrival, &record),
            (_, record) => {
                if let (Some(_), Some(record)) = (self.moves.incoming.remove(&id), &record) {
                    record.tasks.iter().for_each(|task| self.end_preparation(task));
                }
                // Unless the source is known to have kept its volumes, a verified copy may be the only one left.
                let keep_complete = record.is_none_or(|record| record.phase != MovePhase::Failed);
                if self.run_deletion(id, Transfer::Delete { volumes: arrival.copies.clone(), keep_complete }) {
                    self.drop_arrival(id);
                }
            }
        }
    }

    fn drop_arrival(&mut self, id: MoveId) {
        self.moves.incoming.remove(&id);
        self.write_and_read(Kind::ARRIVAL, &id.hex(), None, Urgency::Urgent);
    }

    /// Keeps room for a move's tasks and obtains their images, so that the tasks can start right after the hand-over.
    fn prepare_arrival(&mut self, id: MoveId, arrival: &Arrival, record: &VolumeMove) {
        let now = self.cx.now().ms;
        let mut refusal = self.moves.incoming.entry(id).or_default().failure.take();
        if self.cluster.members().state(&arrival.from) > State::Suspect {
            refusal = Some(format!("it cannot reach {}", self.state.machine_name(&arrival.from)));
        }
        let (mut is_ready, mut no_room) = (true, None);
        for task in record.tasks.iter().filter(|_| refusal.is_none()) {
            match self.prepare_moved(task) {
                Ok(is_done) => is_ready &= is_done,
                Err(reason) => (is_ready, no_room) = (false, Some(reason)),
            }
        }
        let no_room_ms = &mut self.moves.incoming.entry(id).or_default().no_room_ms;
        *no_room_ms = no_room.as_ref().map(|_| no_room_ms.unwrap_or(now));
        if no_room_ms.is_some_and(|since_ms| now >= since_ms + NO_ROOM_MS) {
            refusal = no_room;
        }
        match refusal {
            Some(reason) => self.write_arrival(id, arrival, ArrivalState::Refused(bounded_reason(&reason))),
            None if is_ready && arrival.state == ArrivalState::Accepted => {
                self.write_arrival(id, arrival, ArrivalState::Ready);
            }
            None => {}
        }
    }

    /// Starts or renews the preparation of one task. Returns whether it is done, or why the task has no room.
    fn prepare_moved(&mut self, task: &TaskId) -> Result<bool, String> {
        // A batch task may never run again.
        let Some(service) = self.desired_service(task).filter(|service| !service.is_batch()).cloned() else {
            return Ok(true);
        };
        self.prepare_for_move(task, &service).map_err(|reason| format!("it cannot run {task}: {reason}"))
    }

    /// Notes the result of a preparation that this machine has requested from itself.
    pub(in crate::brain) fn move_prepared(&mut self, prepared: &Prepared) {
        let moves = &self.state.index().volumes.moves;
        for (id, arrival) in moves.arrivals(&self.cx.me()) {
            let has_task = moves.get(&(arrival.from, id)).is_some_and(|record| record.tasks.contains(&prepared.task));
            if let Some(incoming) = self.moves.incoming.get_mut(&id).filter(|_| has_task) {
                if let PrepareStatus::Failed(reason) = &prepared.status {
                    incoming.failure = Some(format!("it cannot start {}: {reason}", prepared.task));
                }
                self.moves.review_by(0);
            }
        }
    }

    /// Records the copies as this machine's volumes, after the driver has confirmed that they are complete.
    fn adopt(&mut self, id: MoveId, arrival: &Arrival, record: &VolumeMove) {
        if self.changed_hardware().is_some() {
            return;
        }
        let copies: Vec<VolumeId> = record.volumes.iter().map(|one| copy_id(&arrival.from, &id, &one.id)).collect();
        let checked = match copies == arrival.copies {
            true => self.run_job(id, Transfer::Check { copies: copies.clone() }),
            false => Some(Err("it never accepted these volumes".into())),
        };
        match checked {
            None => return,
            Some(Err(reason)) => return self.write_arrival(id, arrival, ArrivalState::Lost(bounded_reason(&reason))),
            Some(Ok(())) => {}
        }
        for (moved, copy) in record.volumes.iter().zip(copies) {
            let original = Volume { id: moved.id, name: moved.name.clone(), made_at: moved.made_at, given_up: false };
            let given_up = !self.state.index().volumes.counts(&original);
            // The older of two volumes wins their name, so every peer that knows both prefers the copy.
            self.write_volume(&Volume { id: copy, made_at: moved.made_at.saturating_sub(1), given_up, ..original });
            self.set_volume_size(copy, moved.size);
        }
        self.write_arrival(id, arrival, ArrivalState::Adopted);
    }
}

//! The target's side of a move.

use super::destination::unfit_as_target;
use super::group::desired_service;
use super::{Moves, REVIEW_MS};
use crate::base::codec::encode;
use crate::base::ids::{MoveId, PeerId, TaskId, VolumeId};
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::steward::Steward;
use crate::brain::volumes::{self, volume_limit};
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

impl Moves {
    pub(super) fn review_incoming(&mut self, env: &mut Env, agent: &mut Agent, steward: &Steward) {
        let (me, index) = (env.cx.me(), env.state.index());
        let is_new = |(source, id): &(PeerId, MoveId), record: &VolumeMove| {
            record.to == me
                && matches!(record.phase, MovePhase::Copying | MovePhase::HandedOver)
                && !index.departed.contains_key(source)
                && index.volumes.moves.arrivals(&me).all(|(known, _)| known != *id)
                && index.volumes.moves.get(&(me, *id)).is_none()
        };
        let new = index.volumes.moves.iter().filter(|(key, record)| is_new(key, record));
        for ((from, id), record) in new.map(|(key, record)| (*key, record.clone())).collect::<Vec<_>>() {
            answer_move(env, agent, steward, from, id, &record);
        }
        let own = env.state.index().volumes.moves.arrivals(&me).map(|(id, arrival)| (id, arrival.clone()));
        for (id, arrival) in own.collect::<Vec<_>>() {
            self.review_by(env.cx.now().ms + REVIEW_MS);
            self.review_arrival(env, agent, id, &arrival);
        }
    }

    fn review_arrival(&mut self, env: &mut Env, agent: &mut Agent, id: MoveId, arrival: &Arrival) {
        let index = env.state.index();
        let record = index.volumes.moves.get(&(arrival.from, id)).filter(|record| record.to == env.cx.me()).cloned();
        let is_orphan = record.is_none() || index.departed.contains_key(&arrival.from);
        let is_open = record.as_ref().is_some_and(|record| !record.phase.is_settled()) && !is_orphan;
        match (&arrival.state, record) {
            (ArrivalState::Adopted, _) if !is_open => self.drop_arrival(env, id),
            (ArrivalState::Adopted | ArrivalState::Lost(_), _) if is_open => {}
            // The source is ahead of the hand-over only if a repair of the ledger has lost this machine's confirmation.
            (state, Some(record)) if record.phase.is_handed_over() && !matches!(state, ArrivalState::Lost(_)) => {
                self.adopt(env, agent, id, arrival, &record);
            }
            (ArrivalState::Refused(_), _) if is_open => {}
            (_, Some(record)) if is_open => self.prepare_arrival(env, agent, id, arrival, &record),
            (_, record) => {
                if let (Some(_), Some(record)) = (self.incoming.remove(&id), &record) {
                    record.tasks.iter().for_each(|task| agent.end_preparation(task));
                }
                // Unless the source is known to have kept its volumes, a verified copy may be the only one left.
                let keep_complete = record.is_none_or(|record| record.phase != MovePhase::Failed);
                if self.run_deletion(env, id, Transfer::Delete { volumes: arrival.copies.clone(), keep_complete }) {
                    self.drop_arrival(env, id);
                }
            }
        }
    }

    fn drop_arrival(&mut self, env: &mut Env, id: MoveId) {
        self.incoming.remove(&id);
        env.write_and_apply(Kind::ARRIVAL, &id.hex(), None, Urgency::Urgent);
    }

    /// Keeps room for a move's tasks and obtains their images, so that the tasks can start right after the hand-over.
    fn prepare_arrival(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        id: MoveId,
        arrival: &Arrival,
        record: &VolumeMove,
    ) {
        let now = env.cx.now().ms;
        let mut refusal = self.incoming.entry(id).or_default().failure.take();
        if env.peers.members().state(&arrival.from) > State::Suspect {
            refusal = Some(format!("it cannot reach {}", env.state.machine_name(&arrival.from)));
        }
        let (mut is_ready, mut no_room) = (true, None);
        for task in record.tasks.iter().filter(|_| refusal.is_none()) {
            match prepare_moved(env, agent, task) {
                Ok(is_done) => is_ready &= is_done,
                Err(reason) => (is_ready, no_room) = (false, Some(reason)),
            }
        }
        let no_room_ms = &mut self.incoming.entry(id).or_default().no_room_ms;
        *no_room_ms = no_room.as_ref().map(|_| no_room_ms.unwrap_or(now));
        if no_room_ms.is_some_and(|since_ms| now >= since_ms + NO_ROOM_MS) {
            refusal = no_room;
        }
        match refusal {
            Some(reason) => write_arrival(env, id, arrival, ArrivalState::Refused(bounded_reason(&reason))),
            None if is_ready && arrival.state == ArrivalState::Accepted => {
                write_arrival(env, id, arrival, ArrivalState::Ready);
            }
            None => {}
        }
    }

    /// Notes the result of a preparation that this machine has requested from itself.
    pub(in crate::brain) fn move_prepared(&mut self, env: &Env, prepared: &Prepared) {
        let moves = &env.state.index().volumes.moves;
        for (id, arrival) in moves.arrivals(&env.cx.me()) {
            let has_task = moves.get(&(arrival.from, id)).is_some_and(|record| record.tasks.contains(&prepared.task));
            if let Some(incoming) = self.incoming.get_mut(&id).filter(|_| has_task) {
                if let PrepareStatus::Failed(reason) = &prepared.status {
                    incoming.failure = Some(format!("it cannot start {}: {reason}", prepared.task));
                }
                self.review_by(0);
            }
        }
    }

    /// Records the copies as this machine's volumes, after the driver has confirmed that they are complete.
    fn adopt(&mut self, env: &mut Env, agent: &mut Agent, id: MoveId, arrival: &Arrival, record: &VolumeMove) {
        if env.changed_hardware().is_some() {
            return;
        }
        let copies: Vec<VolumeId> = record.plain().map(|one| copy_id(&arrival.from, &id, &one.id)).collect();
        let checked = match copies == arrival.copies {
            true => self.run_job(env, id, Transfer::Check { copies: copies.clone() }),
            false => Some(Err("it never accepted these volumes".into())),
        };
        match checked {
            None => return,
            Some(Err(reason)) => return write_arrival(env, id, arrival, ArrivalState::Lost(bounded_reason(&reason))),
            Some(Ok(())) => {}
        }
        for (moved, copy) in record.plain().zip(copies) {
            let original = Volume { id: moved.id, name: moved.name.clone(), made_at: moved.made_at, given_up: false };
            let given_up = !env.state.index().volumes.counts(&original);
            // The older of two volumes wins their name, so every peer that knows both prefers the copy.
            volumes::write_volume(
                env,
                &Volume { id: copy, made_at: moved.made_at.saturating_sub(1), given_up, ..original },
            );
            agent.set_volume_size(env, copy, moved.size);
        }
        write_arrival(env, id, arrival, ArrivalState::Adopted);
    }
}

/// The ID and the stored name of the copy that `from` may write for one of its volumes now. A conversion is a
/// move from this machine to itself.
pub(crate) fn expected_copy(env: &Env, from: &PeerId, id: &MoveId, volume: &VolumeId) -> Option<(VolumeId, String)> {
    if *from == env.cx.me() {
        let conversion = env.state.index().volumes.copies.conversion(from, volume);
        let conversion = conversion.filter(|conversion| conversion.transfer == *id && conversion.is_running())?;
        return Some((conversion.to, conversion.name.clone()));
    }
    let (moves, key) = (&env.state.index().volumes.moves, (*from, *id));
    let record = moves.get(&key).filter(|record| record.to == env.cx.me() && record.phase.is_reversible())?;
    let is_open = |arrival: &&Arrival| matches!(arrival.state, ArrivalState::Accepted | ArrivalState::Ready);
    let (arrival, copy) = (moves.answer(&key).filter(is_open)?, copy_id(from, id, volume));
    let name = &record.volumes.iter().find(|one| one.id == *volume)?.name;
    arrival.copies.contains(&copy).then(|| (copy, name.clone()))
}

fn write_arrival(env: &mut Env, id: MoveId, arrival: &Arrival, state: ArrivalState) {
    let value = encode(&Arrival { state, ..arrival.clone() });
    env.write_and_apply(Kind::ARRIVAL, &id.hex(), Some(value), Urgency::Now);
}

fn answer_move(env: &mut Env, agent: &Agent, steward: &Steward, from: PeerId, id: MoveId, record: &VolumeMove) {
    let (me, volumes) = (env.cx.me(), &env.state.index().volumes);
    // Refusals are records too. Beyond twice the limit, the source gets no answer and times out.
    let open = volumes.moves.arrivals(&me).count();
    if open >= 2 * ARRIVALS_MAX || volumes.moves.arrivals(&me).any(|(known, _)| known == id) {
        return;
    }
    let copies: Vec<VolumeId> = record.plain().map(|volume| copy_id(&from, &id, &volume.id)).collect();
    let is_adopted = volumes.of(&me).any(|volume| copies.contains(&volume.id));
    if record.phase == MovePhase::HandedOver {
        // A repair of the ledger has lost the earlier answer. The copies on the disk decide.
        let state = if is_adopted { ArrivalState::Adopted } else { ArrivalState::Ready };
        return write_arrival(env, id, &Arrival { from, copies, state: state.clone() }, state);
    }
    let refusal = if is_adopted {
        Some("it has completed this move before".into())
    } else if open >= ARRIVALS_MAX {
        Some(format!("it already takes part in {ARRIVALS_MAX} moves"))
    } else if env.changed_hardware().is_some() {
        Some("its hardware changed and is not confirmed".into())
    } else if agent.is_disk_full() {
        Some("its disk is full".into())
    } else if copies.len() > volumes::volume_room(env, record.namespace()) {
        Some(format!("it would exceed the limit of {}", volume_limit(record.namespace())))
    } else {
        unfit_as_target(env, steward, record, &me)
    };
    let (copies, state) = match refusal {
        Some(reason) => (Vec::new(), ArrivalState::Refused(bounded_reason(&reason))),
        None => (copies, ArrivalState::Accepted),
    };
    write_arrival(env, id, &Arrival { from, copies, state: ArrivalState::Accepted }, state);
}

/// Starts or renews the preparation of one task. Returns whether it is done, or why the task has no room.
fn prepare_moved(env: &mut Env, agent: &mut Agent, task: &TaskId) -> Result<bool, String> {
    // A batch task may never run again.
    let Some(service) = desired_service(env, task).filter(|service| !service.is_batch()).cloned() else {
        return Ok(true);
    };
    agent.prepare_for_move(env, task, &service).map_err(|reason| format!("it cannot run {task}: {reason}"))
}

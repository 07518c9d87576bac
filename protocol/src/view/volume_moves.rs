//! The state of volume moves.

use crate::api::{MoveState, VolumeMoveRow};
use crate::base::ids::{MoveId, PeerId, TaskId, VolumeId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::{moves, revision_of, volumes};
use crate::ledger::index::volume_moves::MoveKey;
use crate::membership::State;
use crate::model::copy_records::ConversionPhase;
use crate::model::namespace::unqualify;
use crate::model::volume_move::{ArrivalState, MovePhase, VolumeMove, copy_id};
use crate::model::{ClaimState, Mode, ServiceSpec};
use crate::steward::array;
use crate::view::{FOR_ADMINS, View};

/// How long after the hand-over a move is shown as starting its tasks, in ms.
const STARTING_MS: u64 = 60_000;

impl View<'_> {
    fn visible_moves(&self) -> impl Iterator<Item = (&MoveKey, &VolumeMove)> {
        let all = self.brain.index().volumes.moves.iter().map(|(key, record)| (key, &**record));
        let is_first = self.incarnation_of(self.namespace) == 0;
        all.filter(move |(key, record)| {
            record.namespace() == self.namespace && (is_first || !self.has_departed(&key.0))
        })
    }

    /// The current and recent moves of the view's namespace, oldest first.
    pub fn volume_moves(&self) -> Vec<VolumeMoveRow> {
        let mut all: Vec<_> = self.visible_moves().collect();
        all.order_by_key(|(key, record)| (record.began_at, key.1));
        all.into_iter().map(|(key, record)| self.move_row(key, record)).collect()
    }

    /// One move, and its source if that machine is considered alive.
    pub fn volume_move(&self, id: &MoveId) -> Option<(VolumeMoveRow, Option<PeerId>)> {
        let (key, record) = self.visible_moves().find(|(key, _)| key.1 == *id)?;
        Some((self.move_row(key, record), Some(key.0).filter(|source| !self.is_away(source))))
    }

    /// The ID and the stored name of the copy that `from` may write for one of its volumes now.
    pub fn expected_copy(&self, from: &PeerId, id: &MoveId, volume: &VolumeId) -> Option<(VolumeId, String)> {
        moves::expected_copy(&self.brain.env, from, id, volume)
    }

    /// Why no task or session may use the volume with this stored name now, if a move or a conversion is the reason.
    pub fn transit_reason(&self, stored: &str) -> Option<String> {
        if volumes::conversion_of(&self.brain.env, stored).is_some_and(|one| one.phase == ConversionPhase::Stopping) {
            return Some(format!("volume {} is being converted", unqualify(stored).1));
        }
        let record = volumes::transit_of(&self.brain.env, stored)?;
        let (name, target) = (unqualify(stored).1, self.name_of(&record.to));
        Some(match record.phase == MovePhase::HandedOver && self.is_away(&record.to) {
            true => format!("volume {name} was handed over to {target}, {}", down_target(&target)),
            false => format!("volume {name} is moving to {target}"),
        })
    }

    fn is_away(&self, peer: &PeerId) -> bool {
        self.brain.members().state(peer) > State::Suspect
    }

    fn move_row(&self, key: &MoveKey, record: &VolumeMove) -> VolumeMoveRow {
        let (state, reason) = self.move_state(key, record);
        let (bytes_done, bytes_total) =
            self.brain.moves.move_progress(&key.1).filter(|_| key.0 == self.brain.me()).unzip();
        build!(VolumeMoveRow {
            id: key.1.hex(),
            volumes: record.volumes.iter().map(|volume| unqualify(&volume.name).1.into()).collect(),
            from: self.name_of(&key.0),
            to: self.name_of(&record.to),
            state,
            reason,
            began_at: rfc3339(record.began_at),
            bytes_done,
            bytes_total,
        })
    }

    fn move_state(&self, key: &MoveKey, record: &VolumeMove) -> (MoveState, Option<String>) {
        let answer = self.brain.index().volumes.moves.answer(key);
        let primary = |id: &VolumeId| self.brain.index().volumes.copies.get(id).map(|block| block.primary());
        let is_adopted = answer.is_some_and(|arrival| arrival.state == ArrivalState::Adopted)
            && record.volumes.iter().all(|volume| primary(&volume.id).is_none_or(|primary| primary == record.to));
        let stalled = |reason: String| (MoveState::Stalled, Some(reason));
        let state = match record.phase {
            MovePhase::Failed => MoveState::Failed,
            phase if phase.has_moved() || is_adopted => {
                let is_recent = self.now.wall.saturating_sub(record.changed_at) < STARTING_MS;
                // The volumes may have moved on since.
                let is_there = volumes::holder(&self.brain.env, record.name()).is_none_or(|(holder, held)| {
                    record.has(&held.id) && primary(&held.id).is_none_or(|primary| primary == record.to)
                        || holder == record.to && held.id == copy_id(&key.0, &key.1, &record.volumes[0].id)
                });
                let pending = record.tasks.iter().find(|task| is_there && self.is_pending_on(task, &record.to));
                return match pending {
                    Some(task) if is_recent => (MoveState::Starting, Some(format!("waiting for {task} to run"))),
                    late => (MoveState::Done, late.map(|task| format!("{task} does not run"))),
                };
            }
            _ if self.is_away(&key.0) => {
                return stalled(format!("{} is down, and still has the data", self.name_of(&key.0)));
            }
            MovePhase::HandedOver if self.is_away(&record.to) => {
                let target = self.name_of(&record.to);
                return stalled(format!("the data was handed over to {target}, {}", down_target(&target)));
            }
            MovePhase::Copying => MoveState::Copying,
            MovePhase::Waiting => MoveState::Waiting,
            MovePhase::Stopping => MoveState::Stopping,
            _ => MoveState::Verifying,
        };
        (state, record.reason.clone())
    }

    /// Whether a task of a long-running service has not run on a machine since its volumes arrived there.
    fn is_pending_on(&self, task: &TaskId, machine: &PeerId) -> bool {
        let service = self.brain.state().desired_service(&task.app, &task.service);
        let claims = self.brain.index().slots(&task.app, &task.service).and_then(|slots| slots.get(&task.slot));
        let latest = claims.into_iter().flatten().max_by_key(|entry| entry.claim.attempt);
        let is_desired = |service: &ServiceSpec| {
            service.mode == Mode::Replicated && !service.is_batch() && array::is_own(&task.slot, service.replicas)
        };
        let has_finished = |service: &ServiceSpec| {
            self.brain.documents().get(&task.app).is_some_and(|document| {
                let revision = revision_of(document, &task.service, service);
                self.is_finished(document, &task.service, revision, &task.slot)
            })
        };

        service.is_some_and(|service| is_desired(service) && !has_finished(service))
            && !self.sleeps(&task.app, &task.service)
            && !latest.is_some_and(|entry| entry.owner == *machine && entry.claim.state >= ClaimState::Running)
    }
}

/// The end of a message about a target that is down after the hand-over.
fn down_target(target: &str) -> String {
    format!("which is down; `rialto machine rm {target}` returns to the data from before the move{FOR_ADMINS}")
}

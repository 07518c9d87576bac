//! The source's side of a move.
//!
//! Any fault before the hand-over fails the move, and the tasks continue here. So does a restart of this peer, because
//! the state of the copy is in its memory.

use std::collections::BTreeMap;

use super::blocks::{check_copies, copy_progress, has_switched_over};
use super::destination::{choose_target, unfit_as_target};
use super::group::{desired_service, group_of, users_of};
use super::{Moves, REVIEW_MS};
use crate::action::Action;
use crate::base::ids::{AppId, ClaimId, MoveId, PeerId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::steward::Steward;
use crate::brain::{rules, volumes};
use crate::effect::{Reply, RequestError};
use crate::ledger::record::{Kind, RecordKey};
use crate::market::bidder::LocalClaim;
use crate::membership::State;
use crate::model::ClaimState;
use crate::model::namespace::unqualify;
use crate::model::volume_move::{ArrivalState, MovePhase, Transfer, TransferReport, VolumeMove, bounded_reason};
use crate::wire::PROTOCOL_SAFETY;

/// The maximum number of unfinished moves from one machine.
const MOVES_MAX: usize = 8;
/// How long the record of a finished move is kept, in ms, and how many are kept.
const FINISHED_MS: u64 = 3_600_000;
const FINISHED_MAX: usize = 32;
/// How long the target may take to answer, in ms.
const ANSWER_MS: u64 = 30_000;
/// How long a move may wait for the target's preparation, for batch tasks or for a budget, in ms.
const WAIT_MS: u64 = 3_600_000;
/// How long the other tasks may take to get their permits after the first has stopped, in ms.
const PERMITS_MS: u64 = 60_000;
/// How long the last pass may be without progress, in ms. The tasks are down meanwhile.
const STUCK_MS: u64 = 300_000;
/// How long a peer that has just started needs to notice that a machine is down, in ms.
const DETECTION_MS: u64 = 15_000;
/// A pass that takes longer than this leaves many changes behind, so another precedes the stop, in ms.
const LONG_PASS_MS: u64 = 20_000;
/// The maximum number of such passes.
const PASSES_MAX: u32 = 4;
/// The pause between the passes of a waiting move, in ms.
const REFRESH_MS: u64 = 10_000;

/// A reversible move from this machine. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// The start of the phase.
    pub since_ms: u64,
    /// The start of the pass in progress.
    pass_ms: Option<u64>,
    /// The number of finished passes, and the end and the duration of the latest.
    passes: u32,
    passed_ms: u64,
    took_ms: u64,
    /// The bytes that the current or latest pass has read, and their total.
    progress: (u64, u64),
    /// The latest change of that progress.
    progressed_ms: u64,
}

fn denied<T>(message: String) -> Result<T, RequestError> {
    Err(RequestError::Denied(message))
}

impl Moves {
    /// The bytes that the latest pass of a move from this machine has read, and their total.
    pub(crate) fn move_progress(&self, id: &MoveId) -> Option<(u64, u64)> {
        self.outgoing.get(id).map(|outgoing| outgoing.progress).filter(|(_, total)| *total > 0)
    }

    /// Starts to move one of this machine's volumes, together with those that are tied to it.
    pub(in crate::brain) fn start_move(
        &mut self,
        env: &mut Env,
        agent: &Agent,
        steward: &Steward,
        request: u64,
        namespace: &str,
        (id, volume, to): (MoveId, VolumeId, Option<PeerId>),
    ) -> Result<(), RequestError> {
        let me = env.cx.me();
        let found =
            env.state.index().volumes.of(&me).find(|one| one.id == volume && volumes::volume_counts(env, &me, one));
        let found = found.filter(|volume| unqualify(&volume.name).0 == namespace);
        let stored = &found.ok_or_else(|| RequestError::NotFound(format!("volume {volume} on this machine")))?.name;
        let (name, group, wall) = (unqualify(stored).1.to_string(), group_of(env, agent, stored)?, env.cx.now().wall);
        let mut record = VolumeMove {
            to: me,
            volumes: group.volumes,
            tasks: group.tasks,
            phase: MovePhase::Copying,
            reason: None,
            began_at: wall,
            changed_at: wall,
            adopted_seq: 0,
        };
        self.check_source(env, id, &name, &record)?;
        record.to = match to.map(|to| (to, env.state.machine_name(&to))) {
            Some((to, machine)) if to == me => return denied(format!("volume {name} is already on {machine}")),
            Some((to, machine)) => match unfit_as_target(env, steward, &record, &to) {
                Some(reason) => return denied(format!("cannot move volume {name} to {machine}: {reason}")),
                None => to,
            },
            None => choose_target(env, steward, &record)
                .or_else(|why| denied(format!("no machine can take {name}: {why}")))?,
        };
        env.require_protocol(PROTOCOL_SAFETY, "moving a volume")?;
        let (target, by) = (env.state.machine_name(&record.to), env.cx.by_user());
        env.note_in(namespace, "volume", &name, format!("a move of volume {name} to {target} was started{by}"));
        self.outgoing.insert(id, Outgoing { since_ms: env.cx.now().ms, ..Outgoing::default() });
        volumes::write_move(env, id, &record);
        env.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// Refuses a move that this machine cannot start or could never finish.
    fn check_source(&self, env: &Env, id: MoveId, name: &str, record: &VolumeMove) -> Result<(), RequestError> {
        if let Some((_, other)) = record.volumes.iter().find_map(|volume| volumes::move_of(env, &volume.id)) {
            return denied(format!("volume {name} is already moving to {}", env.state.machine_name(&other.to)));
        }
        if record.volumes.iter().any(|volume| env.state.is_awaited(&volume.name)) {
            return denied(format!("volume {name} still awaits its data from before the restore"));
        }
        if let Some(volume) = record.volumes.iter().find(|volume| volumes::is_missing(env, &volume.name)) {
            return denied(format!("the data of volume {} is missing", unqualify(&volume.name).1));
        }
        let is_converted = |name: &str| volumes::conversion_of(env, name).is_some_and(|one| one.is_running());
        if let Some(volume) = record.volumes.iter().find(|volume| is_converted(&volume.name)) {
            return denied(format!("volume {} is being converted", unqualify(&volume.name).1));
        }
        if let Some(reason) = volumes::snapshots_in_the_way(env, record) {
            return denied(reason);
        }
        if env.changed_hardware().is_some() {
            return denied("the hardware of the volume's machine changed and is not confirmed".into());
        }
        if self.outgoing.len() >= MOVES_MAX || volumes::own_move(env, id).is_some() {
            return denied(format!("the volume's machine already has {MOVES_MAX} moves in progress"));
        }
        let mut counts: BTreeMap<(&AppId, &str), u32> = BTreeMap::new();
        record.tasks.iter().for_each(|task| *counts.entry((&task.app, &task.service)).or_default() += 1);
        for ((app, service), count) in counts {
            if let Some(budget) = rules::budget_of(env, app, service).filter(|budget| count > budget.max_unavailable) {
                return denied(format!(
                    "moving volume {name} stops {count} of the replicas of {}.{service} at once, and its \
                     max_unavailable is {}",
                    app.name, budget.max_unavailable
                ));
            }
        }
        Ok(())
    }

    /// Abandons a move from this machine at a user's request.
    pub(in crate::brain) fn cancel_move(
        &mut self,
        env: &mut Env,
        request: u64,
        namespace: &str,
        id: MoveId,
    ) -> Result<(), RequestError> {
        let found = volumes::own_move(env, id).filter(|record| record.namespace() == namespace);
        let record = found.ok_or_else(|| RequestError::NotFound(format!("move {id} on this machine")))?;
        match record.phase {
            MovePhase::Failed => {}
            phase if phase.is_reversible() => {
                self.fail_move(env, id, record, &format!("it was cancelled{}", env.cx.by_user()));
            }
            _ => {
                let (name, machine) = (unqualify(record.name()).1, env.state.machine_name(&record.to));
                return denied(format!("volume {name} already belongs to {machine}"));
            }
        }
        env.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    fn fail_move(&mut self, env: &mut Env, id: MoveId, record: VolumeMove, reason: &str) {
        self.outgoing.remove(&id);
        self.deletable_ms.remove(&id);
        volumes::set_phase(env, id, &record, MovePhase::Failed, Some(reason));
        env.cx.hold(Action::Transfer { id, transfer: Transfer::Cancel });
        let (name, target) = (unqualify(record.name()).1, env.state.machine_name(&record.to));
        let text = format!("volume {name} did not move to {target}: {}", bounded_reason(reason));
        env.note_in(record.namespace(), "volume", name, text);
    }

    pub(super) fn review_outgoing(&mut self, env: &mut Env, agent: &mut Agent) {
        let ids: Vec<MoveId> = env.state.index().volumes.moves.of_source(env.cx.me()).map(|(id, _)| id).collect();
        let mut finished = Vec::new();
        for id in ids {
            let Some(record) = volumes::own_move(env, id) else { continue };
            if !record.phase.is_settled() {
                self.review_by(env.cx.now().ms + REVIEW_MS);
            }
            let result = match record.phase {
                // The original of a clone may have taken the move further.
                _ if env.changed_hardware().is_some() => continue,
                MovePhase::Done | MovePhase::Failed => {
                    finished.push((record.changed_at, id));
                    continue;
                }
                MovePhase::Deleting => {
                    self.delete_old_data(env, id, &record);
                    continue;
                }
                MovePhase::HandedOver => self.await_adoption(env, agent, id, &record),
                _ => self.check_move(env, id, &record).and_then(|()| self.advance_move(env, agent, id, &record)),
            };
            if let Err(reason) = result {
                self.fail_move(env, id, record, &reason);
            }
        }
        self.drop_finished_moves(env, finished);
    }

    /// Deletes the old records of finished moves. A record stays until its target has dropped its own.
    fn drop_finished_moves(&mut self, env: &mut Env, mut finished: Vec<(u64, MoveId)>) {
        finished.sort_unstable();
        let (now, surplus) = (env.cx.now(), finished.len().saturating_sub(FINISHED_MAX));
        for (at, (ended_at, id)) in finished.into_iter().enumerate() {
            let (index, key) = (env.state.index(), (env.cx.me(), id));
            let is_gone = index.volumes.moves.get(&key).is_some_and(|record| index.departed.contains_key(&record.to));
            let is_old = at < surplus || now.wall.saturating_sub(ended_at) >= FINISHED_MS;
            match is_old && (is_gone || index.volumes.moves.answer(&key).is_none()) {
                true => env.write_and_apply(Kind::VOLUME_MOVE, &id.hex(), None, Urgency::Ordinary),
                false => self.review_by(now.ms + FINISHED_MS / 10),
            }
        }
    }

    /// Returns the reason why a reversible move cannot go on.
    fn check_move(&self, env: &Env, id: MoveId, record: &VolumeMove) -> Result<(), String> {
        let (me, target) = (env.cx.me(), env.state.machine_name(&record.to));
        if !self.outgoing.contains_key(&id) {
            return Err(format!("the peer on {} restarted", env.state.machine_name(&me)));
        }
        if env.peers.members().state(&record.to) > State::Suspect {
            return Err(format!("{target} cannot be reached"));
        }
        let holds =
            |name: &str, id| volumes::holder(env, name).is_some_and(|(holder, held)| (holder, held.id) == (me, id));
        if let Some(volume) = record.volumes.iter().find(|volume| !holds(&volume.name, volume.id)) {
            let happened = if volume.is_block { "has failed over or was released" } else { "was released" };
            return Err(format!("volume {} {happened}", unqualify(&volume.name).1));
        }
        let is_new = record.phase == MovePhase::Copying
            && self.outgoing.get(&id).is_some_and(|outgoing| env.cx.now().ms <= outgoing.since_ms + ANSWER_MS);
        check_copies(env, record, is_new)?;
        match env.state.index().volumes.moves.answer(&(me, id)).map(|arrival| &arrival.state) {
            Some(ArrivalState::Refused(reason)) => Err(format!("{target} refused: {reason}")),
            _ => volumes::snapshots_in_the_way(env, record).map_or(Ok(()), Err),
        }
    }

    fn advance_move(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        id: MoveId,
        record: &VolumeMove,
    ) -> Result<(), String> {
        let (now, target) = (env.cx.now().ms, env.state.machine_name(&record.to));
        let Some(&Outgoing { since_ms, pass_ms, passes, passed_ms, took_ms, progressed_ms, .. }) =
            self.outgoing.get(&id)
        else {
            return Ok(());
        };
        let answer = env.state.index().volumes.moves.answer(&(env.cx.me(), id)).map(|arrival| &arrival.state);
        let copied = copy_progress(env, record);
        match record.phase {
            MovePhase::Copying if answer.is_none() && now > since_ms + ANSWER_MS => {
                return Err(format!("{target} did not answer within {} s", ANSWER_MS / 1_000));
            }
            MovePhase::Copying if answer.is_none() || pass_ms.is_some() => {}
            MovePhase::Copying if passes == 0 || took_ms > LONG_PASS_MS && passes < PASSES_MAX => {
                self.start_pass(env, id, record, false);
            }
            MovePhase::Copying if copied.is_some() => {
                self.outgoing.entry(id).and_modify(|outgoing| outgoing.progress = copied.unwrap_or_default());
            }
            // The tasks must not be down while a pass that is not the last one runs.
            MovePhase::Waiting if pass_ms.is_some() => {}
            MovePhase::Copying | MovePhase::Waiting => {
                let preparing =
                    (answer != Some(&ArrivalState::Ready)).then(|| format!("{target} to prepare the tasks"));
                let Some(awaited) = preparing.or_else(|| stop_users(env, agent, id, record)) else { return Ok(()) };
                if record.phase == MovePhase::Waiting && now > since_ms + WAIT_MS {
                    return Err(format!("it waited {} minutes for {awaited}", WAIT_MS / 60_000));
                }
                volumes::set_phase(env, id, record, MovePhase::Waiting, Some(&format!("waiting for {awaited}")));
                if now >= passed_ms + REFRESH_MS.max(took_ms) {
                    self.start_pass(env, id, record, false);
                }
            }
            MovePhase::Stopping => match stop_users(env, agent, id, record) {
                Some(awaited) if now > since_ms + PERMITS_MS => {
                    return Err(format!("it waited too long for {awaited}"));
                }
                None if pass_ms.is_none() && is_unused(env, agent, record) => {
                    check_group(env, agent, record)?;
                    volumes::set_phase(env, id, record, MovePhase::Verifying, None);
                    self.start_pass(env, id, record, true);
                }
                _ => {}
            },
            MovePhase::Verifying if now > since_ms.max(progressed_ms) + STUCK_MS => {
                return Err(format!("the last pass made no progress for {} minutes", STUCK_MS / 60_000));
            }
            _ => {}
        }
        Ok(())
    }

    fn start_pass(&mut self, env: &mut Env, id: MoveId, record: &VolumeMove, is_last: bool) {
        let now = env.cx.now().ms;
        self.outgoing.entry(id).and_modify(|outgoing| outgoing.pass_ms = Some(now));
        let volumes = record.plain().map(|volume| volume.id).collect();
        env.cx.hold(Action::Transfer { id, transfer: Transfer::Copy { to: record.to, volumes, is_last } });
    }

    /// Handles the driver's report about a pass.
    pub(super) fn handle_pass(&mut self, env: &mut Env, id: MoveId, report: TransferReport) {
        let (now, record) = (env.cx.now().ms, volumes::own_move(env, id));
        let (Some(outgoing), Some(record)) = (self.outgoing.get_mut(&id), record) else { return };
        let result = match report {
            TransferReport::Progress { done, total } => {
                if std::mem::replace(&mut outgoing.progress, (done, total)) != (done, total) {
                    outgoing.progressed_ms = now;
                }
                return;
            }
            TransferReport::Ended(result) => result,
        };
        let Some(pass_ms) = outgoing.pass_ms.take() else { return };
        (outgoing.passes, outgoing.passed_ms, outgoing.took_ms) = (outgoing.passes + 1, now, now - pass_ms);
        outgoing.progress.0 = outgoing.progress.1;
        self.review_by(now);
        if let Err(reason) = result.and_then(|()| self.check_move(env, id, &record)) {
            return self.fail_move(env, id, record, &reason);
        }
        if record.phase == MovePhase::Verifying {
            self.outgoing.remove(&id);
            self.deletable_ms.insert(id, now);
            volumes::set_phase(env, id, &record, MovePhase::HandedOver, None);
            env.cx.hold(Action::Transfer { id, transfer: Transfer::Cancel });
        }
    }

    /// Gives up this machine's volumes once the target holds their copies. Takes them back only if the target can never
    /// use the copies.
    fn await_adoption(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        id: MoveId,
        record: &VolumeMove,
    ) -> Result<(), String> {
        let now = env.cx.now().ms;
        let is_alive = now >= *self.deletable_ms.entry(id).or_insert(now + env.wait_for_all_ms(DETECTION_MS, 48))
            && env.peers.members().state(&record.to) == State::Alive;
        let (index, target) = (env.state.index(), env.state.machine_name(&record.to));
        if index.departed.contains_key(&record.to) {
            return Err(format!("{target} was removed, so the data from before the move is in use again"));
        }
        let waited_ms = now.saturating_sub(self.deletable_ms.get(&id).copied().unwrap_or(now));
        let is_switched = has_switched_over(env, record, waited_ms)?;
        let key = RecordKey { kind: Kind::ARRIVAL, id: id.hex().into() };
        let adopted_seq = match index.volumes.moves.answer(&(env.cx.me(), id)).map(|arrival| &arrival.state) {
            Some(ArrivalState::Lost(reason)) => return Err(format!("{target} lost its copy: {reason}")),
            // If the target has died, the data here may be the only copy that is left.
            Some(ArrivalState::Adopted) if is_alive && is_switched => {
                env.state.ledger().get(&record.to, &key).map_or(0, |stored| stored.record.seq)
            }
            _ => return Ok(()),
        };
        volumes::set_phase(env, id, &VolumeMove { adopted_seq, ..record.clone() }, MovePhase::Deleting, None);
        self.deletable_ms.remove(&id);
        record.plain().for_each(|volume| agent.erase_volume(env, &volume.id));
        let name = unqualify(record.name()).1;
        env.note_in(record.namespace(), "volume", name, format!("volume {name} moved to {target}"));
        Ok(())
    }

    fn delete_old_data(&mut self, env: &mut Env, id: MoveId, record: &VolumeMove) {
        let volumes = record.plain().map(|volume| volume.id).collect();
        if self.run_deletion(env, id, Transfer::Delete { volumes, keep_complete: false }) {
            volumes::write_move(env, id, &VolumeMove { phase: MovePhase::Done, ..record.clone() });
        }
    }
}

/// Whether all tasks of a move have ended.
fn is_unused(env: &Env, agent: &Agent, record: &VolumeMove) -> bool {
    env.cx.has(InjectedBug::CopyBeforeExit) || agent.knows_its_tasks() && users_of(agent, record).is_empty()
}

/// Fails if a deploy during the move has tied another of this machine's volumes to its tasks.
fn check_group(env: &Env, agent: &Agent, record: &VolumeMove) -> Result<(), String> {
    let group = group_of(env, agent, record.name()).map_err(|error| error.to_string())?;
    match group.volumes.iter().find(|volume| !record.has(&volume.id)) {
        Some(volume) => Err(format!("its tasks now also use volume {}", unqualify(&volume.name).1)),
        None => Ok(()),
    }
}

/// Stops the tasks of a move, or returns what that waits for. Tasks with a budget stop first, so that the others are
/// not down while those wait for their permits.
fn stop_users(env: &mut Env, agent: &mut Agent, id: MoveId, record: &VolumeMove) -> Option<String> {
    let mut users = users_of(agent, record);
    users.retain(|mine| mine.claim.state < ClaimState::Stopping);
    let runs_once = |mine: &&&LocalClaim| {
        let task = &mine.claim.task;
        task.app.is_framework() || desired_service(env, task).is_some_and(|one| one.is_batch() || one.runs_once())
    };
    if let Some(batch) = users.iter().find(runs_once) {
        return Some(format!("{} to finish", batch.claim.task));
    }
    let (budgeted, others): (Vec<&LocalClaim>, Vec<&LocalClaim>) =
        users.into_iter().partition(|mine| rules::budget_for(env, &mine.claim).is_some());
    let awaited = budgeted.first().map(|mine| format!("the disruption budget of {}", mine.claim.task));
    let claims: Vec<ClaimId> =
        if budgeted.is_empty() { others } else { budgeted }.iter().map(|mine| mine.claim.id).collect();
    if awaited.is_none() {
        volumes::freeze(env, id);
    }
    claims.into_iter().for_each(|claim| agent.disrupt_for_move(env, claim, id));
    awaited
}

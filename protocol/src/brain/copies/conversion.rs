//! Converts a volume whose kind differs from the declared one. That is a move to the same machine under a new ID.
//!
//! The data is copied while the tasks run. They then stop for the last pass, and one commit gives the new volume the
//! name and gives up the old one. Until then a failure or a restart of this peer only discards the new volume.
//!
//! # Invariants
//!
//! - A conversion stops only the tasks that mount the volume, and none of them starts while it is due.
//! - After a failure, the next attempt stops no task that would not restart anyway.

use std::collections::BTreeSet;

use rialto_primitives::Backoff;

use super::layout::GROW_PERCENT;
use super::leftovers::write_leftover;
use super::users::{Cause, stop_users, unfinished_work, users_of};
use super::{BUSY_MS, Copies, Demand, log, may_declare};
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{MoveId, TaskId, VolumeId};
use crate::brain::agent::{Agent, follows_dependencies};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::{self, CopyGroup};
use crate::brain::volumes::{self, Ties, volume_limit};
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::copies::Fault;
use crate::model::copy_records::{Conversion, ConversionPhase, CopyRecord, LEFTOVER_HOURS, Layout, Leftover};
use crate::model::format::amount;
use crate::model::namespace::unqualify;
use crate::model::options::DeclaredVolume;
use crate::model::resources::DISK_BYTES;
use crate::model::volume_move::{Transfer, TransferReport, bounded_reason, copy_id};
use crate::model::{Claim, Volume};
use crate::steward::array;
use crate::steward::slot::serves;

/// The maximum number of transfers at once. A last pass does not wait, because its tasks are down.
const TRANSFERS_MAX: usize = 4;
/// How long the block volume may take to be mounted, in ms.
const MOUNT_MS: u64 = 90_000;
/// How long a conversion may wait for its tasks to finish or stop, in ms. No task starts meanwhile.
const WAIT_MS: u64 = 600_000;
/// How long it waits for other replicas that are down, in ms.
const REPLICAS_MS: u64 = 120_000;
/// How long it waits for a rollout to reach its tasks, in ms.
const ROLLOUT_MS: u64 = 300_000;
/// How long tasks wait for the deletion of an abandoned attempt's volume, in ms.
const DISCARD_MS: u64 = 60_000;
/// A conversion that restarts of this peer have interrupted this often counts as failed. It may be their cause.
const INTERRUPTIONS_MAX: u32 = 3;
/// How long a transfer may be without progress, in ms.
const STUCK_MS: u64 = 300_000;
/// A pass that is longer or older than this leaves many changes behind, so another precedes the stop, in ms.
const LONG_PASS_MS: u64 = 20_000;
const PASSES_MAX: u32 = 4;
/// The delay after a failure, if no task has to stop.
const RETRY: Backoff = Backoff::from_ms(60_000, RETRY_MS_MAX).with_factor(4);
const RETRY_MS_MAX: u64 = 86_400_000;
/// A volume younger than this that no task has used is deleted after its conversion, in ms.
const FRESH_MS: u64 = 600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    Pass,
    LastPass,
    Check,
    Delete,
}

/// The error is a message for users.
type JobResult = Result<(), String>;

/// This run's memory of one conversion. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    /// `None` if an earlier run of this peer began the conversion.
    transfer: Option<MoveId>,
    is_fresh: bool,
    /// The start of the current wait.
    since_ms: u64,
    /// The driver's current job, its start, and its result once it has ended.
    job: Option<(Job, u64, Option<JobResult>)>,
    passes: u32,
    /// The start of the latest finished pass.
    passed_ms: u64,
    /// The bytes that the current pass has read and their total, and when that last changed.
    progress: (u64, u64),
    progressed_ms: u64,
    /// Whether the data that is no longer needed has been deleted.
    is_clean: bool,
    /// Since when the next attempt has waited for that.
    discarding_ms: Option<u64>,
}

impl Attempt {
    fn start(&mut self, env: &mut Env, id: MoveId, job: Job, transfer: Transfer) {
        let now_ms = env.cx.now().ms;
        self.transfer = Some(id);
        self.job = Some((job, now_ms, None));
        self.progressed_ms = now_ms;
        env.cx.hold(Action::Transfer { id, transfer });
    }

    /// Fails if the current wait has lasted too long. `awaited` describes what it is for, if there is one.
    fn check_wait(&self, now_ms: u64, awaited: Option<String>) -> Result<(), String> {
        if let Some(awaited) = awaited
            && now_ms > self.since_ms + WAIT_MS
        {
            return Err(format!("it waited {} minutes for {awaited}", WAIT_MS / 60_000));
        }
        Ok(())
    }

    /// Deletes a plain volume's directory. Returns whether that is done. A failure leaves it for the user.
    fn delete(&mut self, env: &mut Env, id: MoveId, volume: VolumeId) -> bool {
        match &self.job {
            _ if self.is_clean => {}
            Some((Job::Delete, _, result)) => self.is_clean = result.is_some(),
            // A cancelled pass may still report under the conversion's own ID.
            _ => self.start(
                env,
                MoveId(id.0.map(|byte| !byte)),
                Job::Delete,
                Transfer::Delete { volumes: vec![volume], keep_complete: false },
            ),
        }
        self.is_clean
    }
}

impl Copies {
    /// Handles the driver's report about a transfer, which may be another component's.
    pub(in crate::brain) fn handle_transfer(&mut self, env: &Env, id: MoveId, report: &TransferReport) {
        let Some(attempt) = self.attempts.values_mut().find(|attempt| attempt.transfer == Some(id)) else { return };
        match (report, &mut attempt.job) {
            (TransferReport::Progress { done, total }, _) if attempt.progress != (*done, *total) => {
                (attempt.progress, attempt.progressed_ms) = ((*done, *total), env.cx.now().ms);
            }
            (TransferReport::Ended(ended), Some((.., result))) => {
                *result = Some(ended.clone());
                self.review.by(0);
            }
            _ => {}
        }
    }

    pub(super) fn review_conversions(&mut self, env: &mut Env, agent: &mut Agent) {
        let (me, index) = (env.cx.me(), &env.state.index().volumes);
        let may_differ = |volume: &&Volume| {
            index.copies.get(&volume.id).is_some() || self.declaring.iter().any(|app| may_declare(app, &volume.name))
        };
        let recorded = index.copies.conversions(me).map(|(id, _)| id);
        let ids: BTreeSet<VolumeId> =
            index.of(&me).filter(may_differ).map(|volume| volume.id).chain(recorded).collect();
        for id in ids.into_iter().filter(|_| env.changed_hardware().is_none()).collect::<Vec<_>>() {
            let mut attempt = self.attempts.remove(&id).unwrap_or_default();
            self.review_conversion(env, agent, id, &mut attempt);
            if let Some(conversion) = env.state.index().volumes.copies.conversion(&me, &id) {
                self.attempts.insert(id, attempt);
                if conversion.is_running() {
                    self.review.by(env.cx.now().ms + BUSY_MS);
                }
            }
        }
    }

    fn review_conversion(&mut self, env: &mut Env, agent: &mut Agent, id: VolumeId, attempt: &mut Attempt) {
        let (me, index) = (env.cx.me(), &env.state.index().volumes);
        let (record, is_block) = (index.copies.conversion(&me, &id).cloned(), index.copies.get(&id).is_some());
        let volume = index.get(&me, &id).filter(|volume| volumes::volume_counts(env, &me, volume)).cloned();
        let demand = volume.as_ref().map(|volume| self.demand(env, &volume.name));
        let declared = demand.as_ref().and_then(|demand| demand.declared.as_ref());
        let declared = declared.filter(|declared| (declared.options.copies > 0) != is_block);
        let job = volume.as_ref().zip(demand.as_deref()).zip(declared);
        let job = job.map(|((volume, demand), declared)| Work { volume, demand, declared });
        // The new volume would lack the snapshots with which a restore goes back.
        let job = job.filter(|job| env.state.index().restore_with_volume(&job.volume.name).is_none());
        match record {
            None => job.into_iter().for_each(|job| job.begin(env, agent, attempt, None)),
            Some(record) if record.phase == ConversionPhase::Deleting => {
                if attempt.delete(env, record.transfer, id) {
                    write_conversion(env, &id, None);
                }
            }
            Some(record) if record.is_running() => match job.filter(|job| job.goal() == record.goal) {
                Some(job) => {
                    let result = self.advance(env, agent, &job, attempt, &record);
                    result.unwrap_or_else(|reason| job.fail(env, attempt, record, &reason));
                }
                None => abandon(env, &id, attempt, record, "the volume or its options changed", 0),
            },
            Some(record) => {
                let is_discarded = discard(env, agent, attempt, &record);
                match job {
                    Some(job) if is_discarded => self.retry(env, agent, &job, attempt, record),
                    Some(job) => job.limit_discard(env, attempt, record),
                    None if is_discarded => write_conversion(env, &id, None),
                    None => {}
                }
            }
        }
    }

    /// Begins another attempt after the failed one in `record`, if that is due.
    fn retry(&mut self, env: &mut Env, agent: &mut Agent, work: &Work<'_>, attempt: &mut Attempt, record: Conversion) {
        if work.goal() != record.goal {
            return work.begin(env, agent, attempt, Some(&Conversion { failures: 0, ..record }));
        }
        if volumes::is_conversion_due(env, &work.volume.name) {
            return work.begin(env, agent, attempt, Some(&record));
        }

        // The record follows each service that changes alone. Two separate restarts would otherwise pass for one.
        let revisions = volumes::interrupted_revisions(env, &work.volume.name);
        if record.spared.is_some() && !revisions.is_empty() {
            if record.spared.as_ref() != Some(&revisions) {
                write_conversion(env, &work.volume.id, Some(&Conversion { spared: Some(revisions), ..record }));
            }
            return;
        }

        let ConversionPhase::Failed { again_at, .. } = record.phase else { return };
        match again_at.saturating_sub(env.cx.now().wall) {
            // The clock may have been set back.
            left_ms @ 1..=RETRY_MS_MAX => self.review.by(env.cx.now().ms + left_ms),
            _ => work.begin(env, agent, attempt, Some(&record)),
        }
    }

    /// Takes the next step of a running conversion. An error is the reason for its failure.
    fn advance(
        &self,
        env: &mut Env,
        agent: &mut Agent,
        work: &Work<'_>,
        attempt: &mut Attempt,
        record: &Conversion,
    ) -> Result<(), String> {
        let id = work.volume.id;
        if attempt.transfer != Some(record.transfer) {
            if record.failures >= INTERRUPTIONS_MAX {
                return Err("the peer restarted".into());
            }
            // The tasks have not had their restart yet, so the next attempt follows at once.
            let record = Conversion { failures: record.failures + 1, ..record.clone() };
            abandon(env, &id, attempt, record, "the peer restarted", 0);
            return Ok(());
        }
        if !work.is_mounted(env, attempt, record)? {
            return Ok(());
        }

        if let Some(size) = work.outgrown_size(env, attempt, record) {
            if work.declared.size > 0 {
                return Err(format!("its data does not fit in {}; raise its size", amount(DISK_BYTES, size)));
            }
            let record = Conversion { bytes: attempt.progress.1, ..record.clone() };
            abandon(env, &id, attempt, record, "its data needs more than the default size", 0);
            return Ok(());
        }

        let is_idle = work.follow_job(env, agent, attempt, record)?;
        if !is_idle {
            return Ok(());
        }
        if record.phase == ConversionPhase::Copying {
            return self.advance_copying(env, agent, work, attempt, record);
        }

        let awaited = stop_users(env, agent, &id, &work.demand.mounting, Cause::Conversion);
        if awaited.is_none() {
            let transfer = Transfer::Copy { to: env.cx.me(), volumes: vec![id], is_last: true };
            attempt.start(env, record.transfer, Job::LastPass, transfer);
        }
        attempt.check_wait(env.cx.now().ms, awaited)
    }

    /// Starts another pass while the tasks run, or moves on to stopping them. An error is the reason for a failure.
    fn advance_copying(
        &self,
        env: &mut Env,
        agent: &Agent,
        work: &Work<'_>,
        attempt: &mut Attempt,
        record: &Conversion,
    ) -> Result<(), String> {
        let now_ms = env.cx.now().ms;
        let id = work.volume.id;
        let ties = &work.demand.ties;
        let users = users_of(agent, &id, ties);

        // A rollout that has reached a task waits for this conversion, so the conversion must not wait for it.
        let is_asked = users.iter().any(|claim| agent.prepares(&claim.task));

        // After its first pass, a volume waits for the first pass of the volumes tied to it, and for earlier replicas.
        let is_sibling_behind = ties.volumes.iter().filter_map(|name| volumes::holder(env, name)).any(|(_, other)| {
            let is_running = volumes::conversion_of(env, &other.name).is_some_and(Conversion::is_running);
            is_running && self.attempts.get(&other.id).is_some_and(|other| other.passes == 0)
        });
        if !users.is_empty() && attempt.passes > 0 && (is_sibling_behind || !is_asked && work.awaits_turn(env, &users))
        {
            attempt.since_ms = now_ms;
            return Ok(());
        }

        let awaited = unfinished_work(env, &users).or_else(|| work.other_copies(env));
        let awaits_replicas = now_ms < attempt.since_ms + REPLICAS_MS && has_replicas_down(env, &users);
        // A task that stopped before its dependencies were updated would be down until they are.
        let can_wait = |claim: &Claim| {
            follows_dependencies(env, &claim.task, claim.revision)
                && !has_blocked_dependency(env, &claim.task, ties, &users)
        };
        let is_early = !is_asked && users.iter().copied().any(can_wait);
        let awaits_rollout = is_early && now_ms < attempt.since_ms + ROLLOUT_MS;
        let is_ready = awaited.is_none() && !awaits_replicas && !awaits_rollout;

        // The tasks are down during the last pass, so the earlier ones must leave it few changes.
        let is_stale = attempt.passes < PASSES_MAX && now_ms > attempt.passed_ms + LONG_PASS_MS;
        let needs_pass = attempt.passes == 0 || (is_ready && is_stale);
        if !users.is_empty() && needs_pass {
            let running = self.attempts.values().filter(|other| matches!(other.job, Some((Job::Pass, ..)))).count();
            if running < TRANSFERS_MAX {
                let transfer = Transfer::Copy { to: env.cx.me(), volumes: vec![id], is_last: false };
                attempt.start(env, record.transfer, Job::Pass, transfer);
            }
            attempt.since_ms = now_ms;
            return Ok(());
        }

        if is_ready {
            write_conversion(env, &id, Some(&Conversion { phase: ConversionPhase::Stopping, ..record.clone() }));
            attempt.since_ms = now_ms;
        }
        attempt.check_wait(now_ms, awaited)
    }
}

/// One of this machine's volumes that is declared as the other kind.
struct Work<'a> {
    volume: &'a Volume,
    demand: &'a Demand,
    declared: &'a DeclaredVolume,
}

impl Work<'_> {
    fn goal(&self) -> (u8, u64) {
        (self.declared.options.copies, self.declared.size)
    }

    fn is_to_block(&self) -> bool {
        self.declared.options.copies > 0
    }

    fn log(&self, env: &mut Env, happened: &str) {
        log(env, &self.demand.ties, &self.volume.name, happened);
    }

    fn kind(&self) -> &'static str {
        if self.is_to_block() { "a block volume" } else { "a plain volume" }
    }

    /// Begins an attempt, or records why none is possible now. `earlier` is the one that has failed.
    fn begin(&self, env: &mut Env, agent: &mut Agent, attempt: &mut Attempt, earlier: Option<&Conversion>) {
        let (me, now, Volume { id, name, .. }) = (env.cx.me(), env.cx.now(), self.volume);
        if !volumes::can_convert(env, name) {
            return;
        }
        let (failures, bytes) = earlier.map_or((0, 0), |earlier| (earlier.failures, earlier.bytes));
        let mut layout = Layout { reached: 1, ..Layout::first(&self.declared.options, self.declared.size) };
        while layout.grows && bytes > layout.size / 100 * GROW_PERCENT && layout.size < u64::MAX / 4 {
            layout.size *= 2;
        }
        let (size, charged) = if self.is_to_block() { (layout.size, layout.bytes()) } else { (self.declared.size, 0) };
        env.accounts_tick();
        let obstacle = self.obstacle(env, agent, size, charged).map(|reason| bounded_reason(&reason));
        let transfer =
            earlier.filter(|_| obstacle.is_some()).map_or_else(|| MoveId(env.cx.draw16()), |one| one.transfer);
        let (to, phase) = (copy_id(&me, &transfer, id), ConversionPhase::Copying);
        let record =
            Conversion { name: name.clone(), transfer, to, goal: self.goal(), phase, failures, bytes, spared: None };
        if let Some(reason) = obstacle {
            // These checks are cheap, so the next attempt needs no delay.
            let phase = ConversionPhase::Failed { reason: reason.clone(), again_at: 0 };
            let record = Conversion { phase, spared: Some(volumes::interrupted_revisions(env, name)), ..record };
            attempt.is_clean = true;
            if earlier != Some(&record) {
                write_conversion(env, id, Some(&record));
                self.log(env, &format!("cannot become {}: {reason}", self.kind()));
            }
            return;
        }
        let is_fresh = agent.is_unused(id) && now.wall.saturating_sub(self.volume.made_at) < FRESH_MS;
        *attempt = Attempt { transfer: Some(transfer), is_fresh, since_ms: now.ms, ..Attempt::default() };
        write_conversion(env, id, Some(&record));
        agent.set_volume_size(env, to, size);
        if self.is_to_block() {
            volumes::write_copy(env, &to, &CopyRecord::first(me, layout));
        }
        self.log(env, &format!("is being converted to {}", self.kind()));
    }

    /// Why this machine cannot create a volume of `size` bytes that counts as `charged` against the quota.
    fn obstacle(&self, env: &Env, agent: &Agent, size: u64, charged: u64) -> Option<String> {
        let me = env.cx.me();
        let namespace = unqualify(&self.volume.name).0;
        let ties = &self.demand.mounting;
        let here = env.state.machine_name(&me);
        let growth = charged.saturating_sub(env.state.index().volumes.size(&me, &self.volume.id));

        if let Some(reason) = env.state.lacks_copy_support(&me).filter(|_| self.is_to_block()) {
            Some(format!("{here} cannot store a copy, because {reason}; move the volume to another machine"))
        } else if agent.is_disk_full() {
            Some(format!("the disk of {here} is nearly full"))
        } else if size > agent.unreserved_disk(env) {
            Some(format!("{here} lacks {} of unreserved disk space", amount(DISK_BYTES, size)))
        } else if rules::volume_hold(env, namespace, growth, 0).is_some() {
            Some(format!("its copies need {}, which exceeds the namespace's disk quota", amount(DISK_BYTES, charged)))
        } else if volumes::volume_room(env, namespace) == 0 {
            Some(format!("it would exceed the limit of {}", volume_limit(namespace)))
        } else {
            CopyGroup::of(env, ties).budget_conflict().filter(|_| !users_of(agent, &self.volume.id, ties).is_empty())
        }
    }

    /// Whether the block volume, which is the old or the new one, is mounted. Fails if it will not be.
    fn is_mounted(&self, env: &Env, attempt: &Attempt, record: &Conversion) -> Result<bool, String> {
        let id = if self.is_to_block() { record.to } else { self.volume.id };
        let report = &volumes::own_copy(env, &id).ok_or("its copy is gone")?.report;
        let is_new = attempt.job.is_none() && attempt.passes == 0 && env.cx.now().ms < attempt.since_ms + MOUNT_MS;
        match (&report.fault, &report.blocked) {
            (Some(Fault::DiskFull), _) => Err("the disk is full".into()),
            (Some(Fault::Missing), _) => Err("the files of its copy are missing".into()),
            (Some(Fault::Failed(reason)), _) => Err(reason.clone()),
            _ if report.is_mounted || is_new => Ok(report.is_mounted),
            (_, Some(reason)) => Err(format!("its copy is not mounted: {reason}")),
            _ => Err("its copy is not mounted".into()),
        }
    }

    /// Acts on the state of the driver's job. The last pass leads to the check, and the check to the commit. Returns
    /// whether the conversion is idle, so that the caller chooses its next step. Fails if the job failed or is stuck.
    fn follow_job(
        &self,
        env: &mut Env,
        agent: &mut Agent,
        attempt: &mut Attempt,
        record: &Conversion,
    ) -> Result<bool, String> {
        let now_ms = env.cx.now().ms;
        let Some((job, began_ms, result)) = attempt.job.take() else { return Ok(true) };

        let Some(result) = result else {
            if now_ms >= attempt.progressed_ms + STUCK_MS {
                return Err(format!("the copy made no progress for {} minutes", STUCK_MS / 60_000));
            }
            attempt.job = Some((job, began_ms, None));
            return Ok(false);
        };
        result?;

        match job {
            Job::LastPass => {
                attempt.start(env, record.transfer, Job::Check, Transfer::Check { copies: vec![record.to] });
                Ok(false)
            }
            Job::Check => {
                self.commit(env, agent, attempt, record);
                Ok(false)
            }
            Job::Pass | Job::Delete => {
                attempt.passes += 1;
                attempt.passed_ms = began_ms;
                attempt.since_ms = now_ms;
                Ok(true)
            }
        }
    }

    /// The size of the new block volume, if the data is too large for it.
    fn outgrown_size(&self, env: &Env, attempt: &Attempt, record: &Conversion) -> Option<u64> {
        let Layout { size, grows, .. } = volumes::own_copy(env, &record.to)?.layout;
        (attempt.progress.1 > if grows { size / 100 * GROW_PERCENT } else { size }).then_some(size)
    }

    /// Describes the wait for the other copies of a block volume to leave its register. One of them could otherwise
    /// take over without knowing of the conversion.
    fn other_copies(&self, env: &Env) -> Option<String> {
        let register = env.state.index().volumes.copies.get(&self.volume.id)?.register()?;
        (register.in_sync.len() > 1).then(|| "its other copies to be dropped, which needs the lock group".into())
    }

    /// Whether an earlier replica of these tasks is still to be converted. The replicas restart one at a time.
    fn awaits_turn(&self, env: &Env, users: &[&Claim]) -> bool {
        let is_pending = |name: &String| {
            let is_failed = volumes::conversion_of(env, name).is_some_and(|one| !one.is_running());
            volumes::holder(env, name).is_some_and(|(holder, _)| env.peers.members().state(&holder) == State::Alive)
                && volumes::block_named(env, name).is_some() != self.is_to_block()
                && !(is_failed || volumes::is_missing(env, name) || env.state.is_awaited(name))
                && !self.demand.ties.volumes.contains(name)
        };
        users.iter().any(|Claim { task, .. }| {
            let service = env.state.documents().get(&task.app).and_then(|one| one.spec.services.get(&task.service));
            let mut names = service.into_iter().flat_map(|service| service.container.mounts.templates());
            let Some(template) = names.find(|name| name.filled(task, "").stored(&task.app) == self.volume.name) else {
                return false;
            };
            let mut earlier = array::slots(None, task.slot.parse::<u32>().unwrap_or(0).saturating_sub(1));
            earlier.any(|slot| {
                is_pending(&template.filled(&rules::task_of(&task.app, &task.service, &slot), "").stored(&task.app))
            })
        })
    }

    /// Gives the name to the new volume. The older of two volumes wins it, so every peer that knows both agrees.
    fn commit(&self, env: &mut Env, agent: &mut Agent, attempt: &mut Attempt, record: &Conversion) {
        let has_snapshots = env.state.index().volumes.snapshots.contains_key(&(self.volume.id, env.cx.me()));
        let (old, is_fresh) = (self.volume, attempt.is_fresh && !has_snapshots);
        volumes::write_volume(env, &Volume { id: record.to, made_at: old.made_at.saturating_sub(1), ..old.clone() });
        env.cx.hold(Action::Transfer { id: record.transfer, transfer: Transfer::Cancel });
        *attempt = Attempt::default();
        agent.await_new_revisions(env, &self.demand.ties.tasks);
        if is_fresh {
            let transfer = delete_old_volume(env, agent, old, record.to);
            attempt.delete(env, transfer, old.id);
            return self.log(env, &format!("is now {}", self.kind()));
        }
        volumes::write_volume(env, &Volume { given_up: true, ..old.clone() });
        write_conversion(env, &old.id, None);

        // A block volume with one copy is no safer than the plain one.
        if self.declared.options.copies > 1 {
            let leftover = Leftover { mirror: record.to, scrub_since: env.cx.now().wall, deletes_at: None };
            write_leftover(env, &old.id, Some(&leftover));
            let kind = self.kind();
            let text =
                format!("is now {kind}; its old data is deleted {LEFTOVER_HOURS} hours after a scrub has verified it");
            return self.log(env, &text);
        }
        let cli = crate::model::namespace::cli_for(unqualify(&old.name).0);
        self.log(
            env,
            &format!("is now {}; its old data stays until you run `{cli} volume rm {}`", self.kind(), old.id.hex()),
        );
    }

    /// Fails the next attempt if the last one's volume does not go away, because tasks cannot start while one is due.
    fn limit_discard(&self, env: &mut Env, attempt: &mut Attempt, record: Conversion) {
        if !volumes::is_conversion_due(env, &self.volume.name) {
            return;
        }
        let now_ms = env.cx.now().ms;
        if now_ms >= *attempt.discarding_ms.get_or_insert(now_ms) + DISCARD_MS {
            let record = Conversion { goal: self.goal(), ..record };
            self.fail(env, attempt, record, "the volume of the last attempt could not be deleted");
        }
    }

    fn fail(&self, env: &mut Env, attempt: &mut Attempt, record: Conversion, reason: &str) {
        let delay_ms = RETRY.delay_ms(record.failures);
        let spared = volumes::interrupted_revisions(env, &self.volume.name);
        let when = match spared.is_empty() {
            true => format!("in {} min", delay_ms / 60_000),
            false => "when all its tasks next restart".into(),
        };

        let record = Conversion { failures: record.failures.saturating_add(1), spared: Some(spared), ..record };
        let again_at = env.cx.now().wall + delay_ms;
        abandon(env, &self.volume.id, attempt, record, reason, again_at);

        let reason = bounded_reason(reason);
        let kind = self.kind();
        self.log(env, &format!("did not become {kind}: {reason}; it stays as it is, and the next attempt is {when}"));
    }
}

/// Whether a task depends on a service that cannot start before the conversion ends, such as a migration on the same
/// volume. A rollout would never reach the task then. `users` are the live claims among the `ties`.
fn has_blocked_dependency(env: &Env, task: &TaskId, ties: &Ties, users: &[&Claim]) -> bool {
    let Some(document) = env.state.documents().get(&task.app) else { return false };
    let mut dependencies: BTreeSet<&String> = BTreeSet::new();
    let mut left = vec![&task.service];
    while let Some(name) = left.pop() {
        let Some(service) = document.spec.services.get(name) else { continue };
        left.extend(service.depends_on.keys().filter(|other| dependencies.insert(*other)));
    }

    let runs =
        |other: &TaskId| users.iter().any(|claim| claim.task.app == other.app && claim.task.service == other.service);
    ties.tasks.iter().any(|other| other.app == task.app && dependencies.contains(&other.service) && !runs(other))
}

/// Whether a replica of these tasks does not serve, apart from the tasks themselves.
fn has_replicas_down(env: &Env, users: &[&Claim]) -> bool {
    users.iter().any(|Claim { task, .. }| {
        let service = env.state.documents().get(&task.app).and_then(|one| one.spec.services.get(&task.service));
        let replicas = service
            .filter(|one| one.container.mounts.has_per_replica() && !one.is_batch())
            .map_or(0, |one| one.replicas);
        let slots = env.state.index().slots(&task.app, &task.service).into_iter().flatten();
        let mut others = slots.filter(|(slot, _)| **slot != task.slot && array::is_own(slot, replicas));
        others.any(|(_, entries)| !entries.iter().any(serves))
    })
}

/// Deletes the records of a plain volume that `successor` has replaced. The record that this writes has the files
/// deleted, even after a restart. Returns the ID of that work.
pub(super) fn delete_old_volume(env: &mut Env, agent: &mut Agent, old: &Volume, successor: VolumeId) -> MoveId {
    agent.erase_volume(env, &old.id);
    let record = Conversion {
        name: old.name.clone(),
        transfer: MoveId(env.cx.draw16()),
        to: successor,
        goal: (0, 0),
        phase: ConversionPhase::Deleting,
        failures: 0,
        bytes: 0,
        spared: None,
    };
    write_conversion(env, &old.id, Some(&record));
    record.transfer
}

/// Ends an attempt, so that tasks start on the old volume again.
fn abandon(env: &mut Env, id: &VolumeId, attempt: &mut Attempt, record: Conversion, reason: &str, again_at: u64) {
    let phase = ConversionPhase::Failed { reason: bounded_reason(reason), again_at };
    write_conversion(env, id, Some(&Conversion { phase, ..record.clone() }));
    env.cx.hold(Action::Transfer { id: record.transfer, transfer: Transfer::Cancel });
    *attempt = Attempt::default();
}

/// Deletes the new volume of a failed attempt. Returns whether it is gone.
fn discard(env: &mut Env, agent: &mut Agent, attempt: &mut Attempt, record: &Conversion) -> bool {
    // A repair of the ledger can bring back a record from before the commit.
    if env.state.index().volumes.get(&env.cx.me(), &record.to).is_some() {
        return true;
    }
    if let Some(copy) = volumes::own_copy(env, &record.to).cloned() {
        volumes::write_copy(env, &record.to, &CopyRecord { is_dropped: true, ..copy });
        return false;
    }
    agent.set_volume_size(env, record.to, 0);
    record.goal.0 > 0 || attempt.delete(env, record.transfer, record.to)
}

fn write_conversion(env: &mut Env, id: &VolumeId, record: Option<&Conversion>) {
    env.write_and_apply(Kind::CONVERSION, &id.hex(), record.map(encode), Urgency::Now);
}

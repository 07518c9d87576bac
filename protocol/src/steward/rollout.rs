//! Rolling updates, which change a service without taking it down.
//!
//! Claims show which tasks are old and new, and so give a rollout's progress and its failures. The stewardship record
//! adds the previous revision and the phase, so that a new steward can continue. Only the timers (batch delay,
//! monitoring and progress deadline) restart with a new steward.

use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::index::ClaimEntry;
use crate::model::{ClaimState, FailureAction, Mode, RolloutCommand, RolloutRequest, Sequence, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

use super::readiness::Readiness;
use super::slot::Outdated;

/// The longest that a task on a draining machine waits for its replacement or for the service's other tasks, in ms.
pub(crate) const LEAVE_MS: u64 = 30_000;

/// The timers of a service's rollout, which only the current steward has. Times are in monotonic ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RolloutTimers {
    to: u64,
    /// Whether a batch has been started.
    stepped: bool,
    /// Since when no slot is in transition.
    calm_since: Option<u64>,
    /// Since when all new tasks are serving.
    whole_since: Option<u64>,
    /// The number of updated slots at the last progress. `mark_ms` is its time.
    mark: u32,
    mark_ms: u64,
    /// Since when the next task to leave a draining machine has been waiting.
    leaves_since: Option<u64>,
    /// Since when some task has been waiting for its replacement.
    follows_since: Option<u64>,
    /// The number of tasks on draining machines.
    leaving: u32,
}

impl RolloutTimers {
    /// Since when some task has been waiting for its replacement, or the current time if the wait starts now.
    pub fn follows_since(&self, now: Now) -> u64 {
        self.follows_since.unwrap_or(now.ms)
    }

    pub fn is_followed(&self) -> bool {
        self.follows_since.is_some()
    }

    /// Records since when some task has been waiting for its replacement, or that none is.
    pub fn follow(&mut self, since: Option<u64>) {
        self.follows_since = since;
    }

    /// Records the number of tasks on draining machines. An increase restarts the wait, because a replacement itself
    /// may now have to move.
    pub fn leave(&mut self, now: Now, leaving: u32) {
        if leaving > std::mem::replace(&mut self.leaving, leaving) && self.follows_since.is_some() {
            self.follows_since = Some(now.ms);
        }
    }

    /// Resets the timers for a rollout that begins or reopens.
    fn reset(self, now: Now, to: u64, updated: u32) -> Self {
        let RolloutTimers { leaves_since, follows_since, leaving, .. } = self;
        let (mark, mark_ms) = (updated, now.ms);
        // A steward that takes over midway waits as if a batch had just ended.
        let stepped = updated > 0;
        RolloutTimers { to, stepped, mark, mark_ms, leaves_since, follows_since, leaving, ..RolloutTimers::default() }
    }

    /// When pending replacements exceed their start deadline.
    pub fn overdue_ms(&self, spec: &ServiceSpec) -> Option<u64> {
        self.follows_since.map(|since| since.saturating_add(spec.start_deadline_ms()))
    }

    /// Allows one more task to leave a draining machine, or returns when to ask again.
    ///
    /// A task may leave once no other slot of its service is in transition. A slot can be stuck forever, crashing or
    /// without capacity, so the wait is bounded and the machine still drains.
    pub fn lets_leave(&mut self, now: Now, moving: u32) -> Result<(), u64> {
        let due = self.leaves_since.get_or_insert(now.ms).saturating_add(LEAVE_MS);
        if moving > 0 && now.ms < due {
            return Err(due);
        }
        self.leaves_since = Some(now.ms);
        Ok(())
    }

    /// Records that no task is on a draining machine.
    pub fn nothing_leaves(&mut self) {
        self.leaves_since = None;
    }
}

/// The state of one service, as input to a rollout step.
pub struct RolloutInput<'a> {
    pub now: Now,
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    /// The number of desired slots. `serving` and `moving` count those that serve and those in transition.
    pub wanted: u32,
    pub serving: u32,
    pub moving: u32,
    /// The number of slots with a claim of the current revision. `failed` counts the slots where such a claim failed.
    pub updated: u32,
    pub failed: u32,
    /// The most common revision among the older claims.
    pub older: Option<u64>,
    /// The previous revision, if all its tasks were lost as the service changed and the new revision is failing. A
    /// rollout then begins without any task to replace.
    pub gone: Option<u64>,
    /// The older revision on which all slots are serving, if there is one.
    pub whole: Option<u64>,
    /// The claims to replace, in slot order.
    pub outdated: Vec<Outdated>,
    pub order: Option<&'a RolloutRequest>,
    pub progress: Option<&'a Progress>,
    pub watch: RolloutTimers,
}

/// The next actions of a rollout.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub stop: Vec<(PeerId, ClaimId, StopReason)>,
    /// The slots that get a second claim at the new revision. The old claim runs until the new one serves.
    pub start: Vec<Slot>,
    /// The slots that get a second claim because their machine is draining. It has the revision that a lost task would
    /// get.
    pub follow: Vec<Slot>,
    pub look_ms: Option<u64>,
    pub progress: Option<Progress>,
    pub watch: RolloutTimers,
    /// The revision to roll back to.
    pub revert: Option<u64>,
    /// The revision at which its lost tasks are restored, and the maximum number of slots that may have the new
    /// revision.
    pub restore: Option<(u64, u32)>,
}

impl Step {
    fn look(&mut self, ms: u64) {
        self.look_ms = Some(self.look_ms.map_or(ms, |held| held.min(ms)));
    }
}

/// Computes the next step. It never leaves fewer tasks serving than the desired number minus one batch. The step
/// assumes that every replacement can start.
pub fn step(input: RolloutInput<'_>) -> Step {
    step_with(input, &Readiness::unchecked(), &mut Vec::new())
}

/// Like [`step`], but stops a task only if its replacement is ready. Adds the tasks of the batch to `prepare`.
pub(super) fn step_with(input: RolloutInput<'_>, readiness: &Readiness, prepare: &mut Vec<Outdated>) -> Step {
    let RolloutInput { now, spec, revision, wanted, serving, moving, .. } = input;
    let mut step = Step::default();
    // Drains proceed regardless of the rollout's phase.
    let (leaving, outdated): (Vec<Outdated>, Vec<Outdated>) =
        input.outdated.into_iter().partition(|one| one.why == StopReason::Draining);
    let is_settled = leaving.is_empty();
    let mut watch = input.watch;
    leave(now, spec, moving, leaving, &mut watch, &mut step);
    let held = input.progress.filter(|progress| progress.to == revision);
    let is_on = !outdated.is_empty() || input.gone.is_some() || input.progress.is_some_and(Progress::is_on);
    if !is_on || wanted == 0 {
        step.progress = input.progress.cloned();
        // Clear the target, so that the next rollout resets the timers.
        step.watch = RolloutTimers { to: 0, ..watch };
        return step;
    }
    let order = input.order.filter(|order| order.revision == revision).map(|order| order.word);
    let back = order == Some(RolloutCommand::Back) || held.is_some_and(|held| held.back);
    let pace = spec.rollout.pace(back);
    // A revision on which all tasks serve takes precedence over the record of a steward that may have missed a change.
    let before = input.progress.filter(|before| before.to != revision);
    let before = before.map(|before| input.whole.filter(|_| !before.is_on()).unwrap_or(before.last_done()));
    let from = held.map(|held| held.from).or(before).or(input.older).or(input.gone).unwrap_or(revision);
    let turn = input.progress.map_or(1, |progress| progress.turn.saturating_add(u64::from(held.is_none())));
    // Claims are garbage-collected, so keep the recorded failure count.
    let recorded_failures = held.filter(|held| held.phase == Phase::Failed).map_or(0, |held| held.failed);
    let failed = input.failed.saturating_add(readiness.failed()).min(wanted).max(recorded_failures);
    let (updated, total) = (input.updated, wanted);
    let obstacle = readiness.obstacle();
    let stop_first = held.filter(|held| held.is_on()).and_then(|held| held.stop_first.clone());
    let began = began(input.progress, revision, now);
    // A rollback may carry its cause.
    let reason = held.filter(|held| held.back && held.phase == Phase::Going).and_then(|held| held.reason.clone());
    let (to, phase, word) = (revision, Phase::Going, continuing_command(order, held));
    let mut progress = Progress {
        from,
        to,
        phase,
        began,
        back,
        word,
        updated,
        total,
        failed,
        reason,
        blocked: None,
        stop_first,
        turn,
    };

    if watch.to != revision || held.is_some_and(|held| !held.is_on()) {
        watch = watch.reset(now, revision, updated);
    }
    if updated > watch.mark {
        (watch.mark, watch.mark_ms) = (updated, now.ms);
    }
    if held.is_some_and(|held| matches!(held.phase, Phase::Canary | Phase::Paused)) {
        // Time spent waiting for a user does not count against the progress deadline.
        watch.mark_ms = now.ms;
    }
    watch.calm_since = if moving == 0 { watch.calm_since.or(Some(now.ms)) } else { None };

    // Nor does the delay between batches.
    let is_retry = pace.order == Sequence::StartFirst && readiness.unplaced && moving == 0;
    // A batch that found no machine is retried without it.
    let delay_ms = if is_retry { 0 } else { pace.delay_ms };
    let due = watch.calm_since.filter(|_| watch.stepped && delay_ms > 0);
    let due = due.map(|calm| calm.saturating_add(delay_ms));
    let pauses = due.is_some_and(|due| now.ms < due);
    if let Some(due) = due.filter(|_| !pauses) {
        watch.mark_ms = watch.mark_ms.max(due);
    }
    let too_many = u64::from(failed) * 1_000_000 > u64::from(pace.max_failure_ppm) * u64::from(total);
    let over_ms = watch.mark_ms.saturating_add(spec.rollout.progress_deadline_ms());
    // Batch tasks start and finish continually, so a batch service is updated once no old task is left.
    let is_whole =
        outdated.is_empty() && if spec.is_batch() { input.older.is_none() } else { moving == 0 && serving >= wanted };
    // A revision that is being restored has worked before and needs no canaries.
    let is_proven = back || from == revision;
    let has_canaries = spec.rollout.canary > 0 && !is_proven && word.is_none();
    let canaries = if has_canaries { spec.rollout.canary } else { u32::MAX };
    let error_limit = spec.options().error_limit.filter(|_| !is_proven);
    let errors = error_limit.and(readiness.errors.as_ref());
    let failure_action = match error_limit.filter(|_| errors.is_some()) {
        Some(limit) if limit.pause => FailureAction::Pause,
        Some(_) => FailureAction::Rollback,
        None => pace.failure_action,
    };
    let fault = if let Some(held) = held.filter(|held| held.phase == Phase::Failed) {
        // A failed rollout stays failed until a user intervenes, regardless of its tasks or a change of steward.
        Some(held.reason.clone().unwrap_or_default())
    } else if errors.is_some() {
        errors.cloned()
    } else if too_many && pace.failure_action != FailureAction::Continue {
        let cause = obstacle.filter(|obstacle| obstacle.is_failure).map(|obstacle| obstacle.text.clone());
        cause.or_else(|| Some(format!("{failed} of {total} tasks failed")))
    } else {
        (now.ms >= over_ms && !is_whole && !pauses).then(|| match obstacle {
            Some(obstacle) => format!("no progress before the deadline: {}", obstacle.text),
            None => "no progress before the deadline".to_string(),
        })
    };
    progress.phase = match fault.filter(|_| word != Some(RolloutCommand::Resume)) {
        _ if order == Some(RolloutCommand::Pause) => {
            // Keep the failure reason, so that continuing requires an explicit resume.
            progress.reason = held.and_then(|held| held.reason.clone());
            Phase::Paused
        }
        // The decision to roll back is final. The restored revision then gets its own rollout.
        Some(_) if held.is_some_and(|held| held.phase == Phase::Reverting) => Phase::Reverting,
        Some(reason) => {
            progress.reason = Some(reason);
            // A rollout that is already failed was not rolled back because its previous revision is no longer known.
            let rests = held.is_some_and(|held| held.phase == Phase::Failed);
            match failure_action {
                FailureAction::Rollback if from != revision && !rests => {
                    step.revert = Some(from);
                    Phase::Reverting
                }
                _ => Phase::Failed,
            }
        }
        None if updated >= canaries && !outdated.is_empty() => Phase::Canary,
        None => Phase::Going,
    };

    if progress.phase == Phase::Going {
        if is_whole && is_settled {
            let since = *watch.whole_since.get_or_insert(now.ms);
            let until = since.saturating_add(pace.monitor_ms);
            match (spec.rollout.update.is_some() || error_limit.is_some()) && !spec.is_batch() && now.ms < until {
                true => step.look(until),
                false => progress.phase = Phase::Done,
            }
        } else {
            watch.whole_since = None;
            // A slot counts as changed once its old task has stopped, even before the new one runs.
            let changed = wanted.saturating_sub(outdated.len() as u32);
            let left = canaries.saturating_sub(changed);
            // An array at its parallelism limit cannot start a replacement first.
            let is_full = spec.is_batch() && spec.batch.parallelism > 0;
            // Neither can a replica, whose volume has one writer.
            let is_exclusive = spec.container.mounts.has_per_replica();
            let order = if is_full || is_exclusive { Sequence::StopFirst } else { pace.order };
            let is_global = spec.mode == Mode::Global;
            let batch = Batch { parallelism: pace.parallelism, delay_ms, order, left, is_global, readiness };
            if spec.gang {
                // A gang is stopped as a whole, once all its replacements are ready.
                prepare.extend(outdated.iter().filter(|one| one.why == StopReason::Outdated).cloned());
            } else if batch.advance(now, wanted, serving, moving, &outdated, &mut watch, &mut step, prepare) {
                let shortage = readiness.shortage.as_deref().unwrap_or_default();
                progress.stop_first.get_or_insert_with(|| {
                    format!("fell back to stop-first, because no machine has room for an extra task ({shortage})")
                });
            }
            // Clients take a reason next to failed tasks as the cause of the failure.
            progress.blocked = obstacle.filter(|one| one.is_failure || failed == 0).map(|one| one.text.clone());
        }
        if !is_whole && now.ms < over_ms {
            step.look(over_ms);
        }
    }
    // A revision that has not started anywhere, and cannot, must not get the slots of lost tasks either.
    let is_unusable =
        progress.phase == Phase::Going && obstacle.is_some() && updated == 0 && readiness.ready.is_empty();
    let most = if is_unusable { 0 } else { may_be_new(spec, progress.phase, canaries) };
    step.restore = (most < u32::MAX && from != revision).then_some((from, most));
    step.watch = watch;
    step.progress = Some(progress);
    step
}

/// The command, current or earlier, that lets a rollout continue.
fn continuing_command(order: Option<RolloutCommand>, held: Option<&Progress>) -> Option<RolloutCommand> {
    let said = order.filter(|word| matches!(word, RolloutCommand::Promote | RolloutCommand::Resume));
    // A rollout that finished once needs no canaries when it reopens.
    let done = held.filter(|held| !held.is_on()).map(|_| RolloutCommand::Promote);
    said.or(held.and_then(|held| held.word)).or(done)
}

/// The number of slots that may get the new revision without a further command, not counting those that already had it.
fn may_be_new(spec: &ServiceSpec, phase: Phase, canaries: u32) -> u32 {
    match phase {
        Phase::Canary | Phase::Paused | Phase::Failed => 0,
        // Batch tasks and gangs always start at the current revision.
        Phase::Going if !spec.is_batch() && !spec.gang => canaries,
        _ => u32::MAX,
    }
}

/// Moves tasks off draining machines.
///
/// If two copies may overlap and a machine is found in time, a task stops once its replacement is ready. Otherwise
/// tasks stop one at a time and then start elsewhere.
fn leave(
    now: Now,
    spec: &ServiceSpec,
    moving: u32,
    leaving: Vec<Outdated>,
    watch: &mut RolloutTimers,
    step: &mut Step,
) {
    let Some(first) = leaving.first() else { return watch.nothing_leaves() };
    let until = watch.follows_since(now).saturating_add(LEAVE_MS);
    if spec.may_overlap() && now.ms < until {
        step.look(until);
        let (due, later): (Vec<Outdated>, Vec<Outdated>) =
            leaving.into_iter().partition(|one| one.not_before_ms <= now.ms);
        later.iter().for_each(|one| step.look(one.not_before_ms));
        return step.follow.extend(due.into_iter().map(|one| one.slot));
    }
    match watch.lets_leave(now, moving) {
        Ok(()) => step.stop.push((first.owner, first.claim, first.why)),
        Err(due) => step.look(due),
    }
}

struct Batch<'a> {
    parallelism: u32,
    delay_ms: u64,
    order: Sequence,
    /// The number of slots that may still be updated without a further command.
    left: u32,
    is_global: bool,
    readiness: &'a Readiness,
}

impl Batch<'_> {
    /// Begins to replace the next tasks. Returns whether start-first fell back to stop-first for one of them.
    #[allow(clippy::too_many_arguments)]
    fn advance(
        &self,
        now: Now,
        wanted: u32,
        serving: u32,
        moving: u32,
        outdated: &[Outdated],
        watch: &mut RolloutTimers,
        step: &mut Step,
        prepare: &mut Vec<Outdated>,
    ) -> bool {
        let most = if self.parallelism == 0 { wanted } else { self.parallelism };
        if self.delay_ms > 0 && watch.stepped {
            // With a delay, one batch finishes before the next begins.
            let Some(calm) = watch.calm_since else { return false };
            let due = calm.saturating_add(self.delay_ms);
            if now.ms < due {
                step.look(due);
                return false;
            }
        } else if self.delay_ms > 0 && moving > 0 {
            return false;
        }
        let mut room = most.saturating_sub(moving).min(self.left);
        // The number of serving tasks that may be stopped.
        let mut spare = (serving + most).saturating_sub(wanted);
        let readiness = self.readiness;
        let (mut stop, mut is_ready, mut fell_back) = (Vec::new(), true, false);
        for one in outdated.iter().filter(|one| one.why == StopReason::Outdated) {
            if room == 0 {
                break;
            }
            if one.not_before_ms > now.ms {
                step.look(one.not_before_ms);
                continue;
            }
            if self.is_global && readiness.obstacles.contains_key(&one.slot.slot) {
                // The obstacle may be on this machine only, so the others go ahead.
                prepare.push(one.clone());
                continue;
            }
            let starts_first = self.order == Sequence::StartFirst && one.serves;
            let falls_back = starts_first && spare > 0 && readiness.shortage.is_some() && readiness.needs_place_of(one);
            if starts_first && !falls_back {
                step.start.push(one.slot.clone());
                prepare.extend(readiness.crowded.then(|| one.clone()));
                (watch.stepped, watch.calm_since) = (true, None);
            } else if one.serves && spare == 0 {
                continue;
            } else {
                spare -= u32::from(one.serves);
                prepare.push(one.clone());
                match readiness.is_ready(one) {
                    true => stop.push((one.owner, one.claim, one.why)),
                    false => is_ready = false,
                }
                fell_back |= falls_back;
            }
            room -= 1;
        }
        // The first stop would start the delay, so with a delay the whole batch must be ready.
        if stop.is_empty() || self.delay_ms > 0 && !is_ready {
            return false;
        }
        step.stop.append(&mut stop);
        (watch.stepped, watch.calm_since) = (true, None);
        fell_back
    }
}

/// When the rollout of a revision began, in ms since the Unix epoch.
pub fn began(progress: Option<&Progress>, revision: u64, now: Now) -> u64 {
    progress.filter(|held| held.to == revision && held.is_on()).map_or(now.wall, |held| held.began)
}

/// Whether a slot's claim of the new revision failed during monitoring.
///
/// Failures from before another revision had the slot, or from before the rollout, belong to an earlier try. A task
/// that was already running when the rollout began is not part of it.
pub fn any_failed(now: Now, spec: &ServiceSpec, back: bool, revision: u64, began: u64, entries: &[ClaimEntry]) -> bool {
    let others = entries.iter().filter(|entry| entry.claim.revision != revision);
    let since = others.map(|entry| entry.claim.attempt).max();
    let is_fresh = |entry: &ClaimEntry| match since {
        // A faulty member may have exhausted the attempt numbers. The time decides in that case.
        Some(since) if since < u32::MAX => entry.claim.attempt > since,
        _ => entry.ended_at(now).unwrap_or(entry.claim.accepted_at) > began,
    };
    let fresh = |entry: &&ClaimEntry| entry.claim.revision == revision && is_fresh(entry);
    entries.iter().filter(fresh).any(|entry| has_failed(spec, back, entry))
}

fn has_failed(spec: &ServiceSpec, back: bool, entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let monitor_ms = spec.rollout.pace(back).monitor_ms;
    let ran = claim.ended_at.unwrap_or(0).saturating_sub(claim.started_at.unwrap_or(u64::MAX));
    match claim.state {
        ClaimState::Exited | ClaimState::Failed => ran <= monitor_ms,
        ClaimState::Running => claim.health == crate::model::Health::Unhealthy,
        _ => StopReason::of_claim(claim) == Some(StopReason::Unhealthy),
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{RolloutInput as Scene, RolloutTimers as Watch};
#[doc(hidden)]
pub use crate::model::rollout::{Phase, Progress};

#[cfg(test)]
mod tests;

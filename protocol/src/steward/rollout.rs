//! Rolling updates, which change a service without taking it down.
//!
//! Claims show which tasks are old and new, and so give a rollout's progress and its failures. The stewardship record
//! adds the previous revision and the phase, so that a new steward can continue. Only the timers (batch delay,
//! monitoring and progress deadline) restart with a new steward.
//!
//! This file has the timers and the phases. Two decisions have their own:
//!
//! - `failure`: when a rollout has failed.
//! - `batch`: which tasks are replaced next.

mod batch;
mod failure;

use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::model::traffic::ErrorLimit;
use crate::model::{FailureAction, Pace, RolloutCommand, RolloutRequest, Sequence, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

use super::readiness::{Obstacle, Readiness};
use super::slot::{FORCE_POLL_MS, Outdated};

pub use self::failure::any_failed;
pub(crate) use self::failure::{any_failed_with, last_pull_error};

/// The longest that a task on a draining machine waits for room for its replacement or for the service's other tasks, in ms.
pub(crate) const LEAVE_MS: u64 = 30_000;

/// The timers of a service's rollout, which only the current steward has. Times are in monotonic ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RolloutTimers {
    /// The revision that the timers belong to, or 0 between rollouts.
    to: u64,
    /// Whether a batch has been started.
    stepped: bool,
    /// Since when no slot is in transition.
    calm_since: Option<u64>,
    /// Since when all new tasks are serving.
    whole_since: Option<u64>,
    /// The highest number of updated slots so far. The rollout makes progress when this grows.
    mark: u32,
    /// The time from which the progress deadline runs.
    mark_ms: u64,
    /// Since when the next task to leave a draining machine has been waiting.
    leaves_since: Option<u64>,
    /// Since when some task has been waiting for its replacement.
    follows_since: Option<u64>,
    /// The number of tasks on draining machines.
    leaving: u32,
    /// Whether the successors of a working task on a draining machine are failing.
    is_held_up: bool,
    /// The highest number of stable new tasks so far.
    stable_mark: u32,
}

/// The running tasks of the new revision, by whether they have stayed ready for the monitoring period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Probation {
    pub stable: u32,
    /// The tasks that are not ready, or have not been so for long enough.
    pub unstable: u32,
    /// When the next task becomes stable, in monotonic ms.
    pub next_ms: Option<u64>,
    /// The monitoring period, in ms.
    pub period_ms: u64,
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
        if leaving > self.leaving && self.follows_since.is_some() {
            self.follows_since = Some(now.ms);
        }
        self.leaving = leaving;
    }

    /// Records whether a drain must keep the service's tasks, because their successors are failing.
    pub(super) fn hold_up(&mut self, is_held_up: bool) {
        self.is_held_up = is_held_up;
    }

    /// Resets the timers for a rollout that begins or reopens. The timers of a drain keep running.
    fn reset(&mut self, now: Now, to: u64, updated: u32) {
        self.to = to;
        // A steward that takes over midway waits as if a batch had just ended.
        self.stepped = updated > 0;
        self.calm_since = None;
        self.whole_since = None;
        self.mark = updated;
        self.stable_mark = 0;
        self.mark_ms = now.ms;
    }

    fn batch_started(&mut self) {
        self.stepped = true;
        self.calm_since = None;
    }

    /// When the delay after the last batch ends. `None` without a delay, before the first batch, and during a batch.
    fn delay_ends_ms(&self, delay_ms: u64) -> Option<u64> {
        if delay_ms == 0 || !self.stepped {
            return None;
        }
        self.calm_since.map(|since| since.saturating_add(delay_ms))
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
    /// A user's latest command, which may be for another revision.
    pub order: Option<&'a RolloutRequest>,
    /// The progress in the stewardship record, which may be of an earlier rollout.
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
    /// When to take the next step if nothing changes, in monotonic ms.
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
    /// Asks for the next step no later than `ms`.
    fn wake_at(&mut self, ms: u64) {
        self.look_ms = Some(self.look_ms.map_or(ms, |earlier| earlier.min(ms)));
    }
}

/// Computes the next step. It never leaves fewer tasks serving than the desired number minus one batch. The step
/// assumes that every replacement can start.
pub fn step(input: RolloutInput<'_>) -> Step {
    step_with(input, &Readiness::unchecked(), &mut Vec::new())
}

/// Like [`step`], but stops a task only if its replacement is ready. Adds the tasks of the batch to `prepare`.
pub(super) fn step_with(input: RolloutInput<'_>, readiness: &Readiness, prepare: &mut Vec<Outdated>) -> Step {
    monitored_step(input, readiness, Probation::default(), prepare)
}

/// Like [`step_with`], but also waits for the new tasks that are not stable yet.
pub(super) fn monitored_step(
    mut input: RolloutInput<'_>,
    readiness: &Readiness,
    probation: Probation,
    prepare: &mut Vec<Outdated>,
) -> Step {
    let mut step = Step { watch: input.watch, ..Step::default() };

    // Broken tasks go first. The slots keep their order otherwise.
    let (working, broken): (Vec<Outdated>, Vec<Outdated>) = input.outdated.into_iter().partition(|task| task.serves);
    input.outdated = broken.into_iter().chain(working).collect();

    // Drains proceed regardless of the rollout's phase. Only the remaining tasks are the rollout's to replace.
    let (leaving, staying): (Vec<Outdated>, Vec<Outdated>) =
        input.outdated.into_iter().partition(|task| task.why == StopReason::Draining);
    input.outdated = staying;
    let is_draining = !leaving.is_empty();
    drain(&input, leaving, &mut step);

    let is_on = !input.outdated.is_empty() || input.gone.is_some() || input.progress.is_some_and(Progress::is_on);
    if !is_on || input.wanted == 0 {
        step.progress = input.progress.cloned();
        // Clear the target, so that the next rollout resets the timers.
        step.watch.to = 0;
        return step;
    }

    let rollout = Rollout::new(&input, readiness, probation);
    let deadline = rollout.update_timers(&mut step.watch);
    let mut progress = rollout.next_progress();
    rollout.choose_phase(deadline, &mut progress, &mut step);

    if progress.phase == Phase::Going {
        let is_complete = rollout.is_complete();
        if is_complete && !is_draining {
            progress.phase = rollout.monitor(&mut step);
        } else {
            step.watch.whole_since = None;
            rollout.replace_tasks(&mut progress, &mut step, prepare);
        }

        if let Some(stable_ms) = probation.next_ms {
            step.wake_at(stable_ms);
        }

        // No event marks the deadline, so ask to be woken for it.
        if !is_complete && input.now.ms < deadline.at_ms {
            step.wake_at(deadline.at_ms);
        }
    }

    if let Some(limit) = rollout.new_revision_limit(progress.phase)
        && rollout.from != input.revision
    {
        step.restore = Some((rollout.from, limit));
    }
    step.progress = Some(progress);
    step
}

/// A rollout that is under way, as one step sees it.
struct Rollout<'a> {
    input: &'a RolloutInput<'a>,
    readiness: &'a Readiness,
    probation: Probation,
    /// Why some replacement cannot be prepared.
    obstacle: Option<&'a Obstacle>,
    /// What the previous step recorded for this revision. `None` in the first step.
    recorded: Option<&'a Progress>,
    /// A user's latest command for this revision.
    command: Option<RolloutCommand>,
    /// The command that lets the rollout continue: `Promote` past its canaries, or `Resume` also past its failures.
    approval: Option<RolloutCommand>,
    is_rollback: bool,
    /// The service's `update_config`, or its `rollback_config` in a rollback.
    pace: Pace,
    /// The revision that a rollback would restore. It equals the new revision if no other is known.
    from: u64,
    /// The number of slots in which a new task has failed, or could not get its image, a secret or a mount.
    failed: u32,
}

/// The time at which a rollout fails unless it updates another slot first.
#[derive(Clone, Copy)]
struct ProgressDeadline {
    at_ms: u64,
    /// Whether the rollout is in the delay between two batches, during which the deadline does not apply.
    is_suspended: bool,
}

impl<'a> Rollout<'a> {
    fn new(input: &'a RolloutInput<'a>, readiness: &'a Readiness, probation: Probation) -> Self {
        let recorded = input.progress.filter(|progress| progress.to == input.revision);
        let command = input.order.and_then(|order| command_for(input.spec, input.revision, order));
        let is_rollback = is_rollback(input.spec, input.revision, input.order, input.progress);

        let mut failed = input.failed.saturating_add(readiness.failed()).min(input.wanted);
        // Claims are garbage-collected, so keep the recorded failure count.
        if let Some(recorded) = recorded
            && recorded.phase == Phase::Failed
        {
            failed = failed.max(recorded.failed);
        }

        Rollout {
            input,
            readiness,
            probation,
            obstacle: readiness.obstacle(),
            recorded,
            command,
            approval: approval(command, recorded),
            is_rollback,
            pace: input.spec.rollout.pace(is_rollback),
            from: previous_revision(input),
            failed,
        }
    }

    /// Brings the timers up to date, and returns the progress deadline.
    fn update_timers(&self, timers: &mut RolloutTimers) -> ProgressDeadline {
        let RolloutInput { now, spec, revision, updated, moving, .. } = *self.input;

        if timers.to != revision || self.was_in(Phase::Done) {
            timers.reset(now, revision, updated);
        }
        timers.calm_since = if moving == 0 { timers.calm_since.or(Some(now.ms)) } else { None };

        // The deadline starts anew whenever more slots have a claim of the new revision than ever before.
        if updated > timers.mark {
            timers.mark = updated;
            timers.mark_ms = now.ms;
        }

        // It also does when more new tasks are stable than ever before.
        if self.probation.stable > timers.stable_mark {
            timers.stable_mark = self.probation.stable;
            timers.mark_ms = now.ms;
        }

        // Time spent waiting for a user does not count against the deadline.
        if self.was_in(Phase::Canary) || self.was_in(Phase::Paused) {
            timers.mark_ms = now.ms;
        }

        // Nor does the delay between batches.
        let mut is_suspended = false;
        if let Some(delay_ends_ms) = timers.delay_ends_ms(self.delay_ms()) {
            if now.ms < delay_ends_ms {
                is_suspended = true;
            } else {
                timers.mark_ms = timers.mark_ms.max(delay_ends_ms);
            }
        }

        // A ready task gets its whole monitoring period, which may be longer than the deadline.
        let monitoring_ms = if self.probation.next_ms.is_some() { self.probation.period_ms } else { 0 };
        let allowed_ms = spec.rollout.progress_deadline_ms().saturating_add(monitoring_ms);

        ProgressDeadline { at_ms: timers.mark_ms.saturating_add(allowed_ms), is_suspended }
    }

    /// The progress to record, before this step has chosen its phase.
    fn next_progress(&self) -> Progress {
        let input = self.input;

        let turn = match input.progress {
            None => 1,
            Some(same) if same.to == input.revision => same.turn,
            Some(earlier) => earlier.turn.saturating_add(1),
        };
        // A rollback may carry its cause.
        let reason = match self.recorded {
            Some(recorded) if recorded.back && recorded.phase == Phase::Going => recorded.reason.clone(),
            _ => None,
        };
        let stop_first = match self.recorded {
            Some(recorded) if recorded.is_on() => recorded.stop_first.clone(),
            _ => None,
        };

        Progress {
            from: self.from,
            to: input.revision,
            phase: Phase::Going,
            began: began(input.progress, input.revision, input.now),
            back: self.is_rollback,
            word: self.approval,
            updated: input.updated,
            total: input.wanted,
            failed: self.failed,
            reason,
            blocked: None,
            stop_first,
            turn,
        }
    }

    /// Decides whether the rollout is paused, has failed, waits for promotion or goes on, in that order.
    fn choose_phase(&self, deadline: ProgressDeadline, progress: &mut Progress, step: &mut Step) {
        let input = self.input;

        if self.command == Some(RolloutCommand::Pause) {
            // Keep the failure reason, so that continuing requires an explicit resume.
            progress.reason = self.recorded.and_then(|recorded| recorded.reason.clone());
            progress.phase = Phase::Paused;
            return;
        }

        // The decision to roll back stands even if its cause has passed. The restored revision then gets its own rollout.
        if self.was_in(Phase::Reverting) && self.approval != Some(RolloutCommand::Resume) {
            progress.reason = self.recorded.and_then(|recorded| recorded.reason.clone());
            progress.phase = Phase::Reverting;

            // The change may have been lost with the steward that made it.
            let is_written = input.order.is_some_and(|order| order.word == RolloutCommand::Back);
            if !is_written {
                step.revert = Some(self.from);
            }
            return;
        }

        let Some(failure) = self.failure(deadline) else {
            let awaits_promotion = input.updated >= self.canary_limit() && !input.outdated.is_empty();
            progress.phase = if awaits_promotion { Phase::Canary } else { Phase::Going };
            return;
        };

        // With any other action, or without a revision to return to, the rollout stops and waits for a user.
        progress.reason = Some(failure.reason);
        if failure.action == FailureAction::Rollback && self.from != input.revision {
            step.revert = Some(self.from);
            progress.phase = Phase::Reverting;
        } else {
            progress.phase = Phase::Failed;
        }
    }

    /// The phase of a complete rollout. It stays open for the monitoring period, in which it can still fail.
    fn monitor(&self, step: &mut Step) -> Phase {
        let RolloutInput { now, spec, .. } = *self.input;
        let complete_since = *step.watch.whole_since.get_or_insert(now.ms);
        let until_ms = complete_since.saturating_add(self.pace.monitor_ms);

        let is_monitored = (spec.rollout.update.is_some() || self.error_limit().is_some()) && !spec.is_batch();
        if is_monitored && now.ms < until_ms {
            step.wake_at(until_ms);
            return Phase::Going;
        }

        // A finished rollout makes its revision the one to roll back to, so every task must be stable first.
        if self.probation.next_ms.is_some() { Phase::Going } else { Phase::Done }
    }

    /// Replaces the next tasks, and records what stands in the way.
    fn replace_tasks(&self, progress: &mut Progress, step: &mut Step, prepare: &mut Vec<Outdated>) {
        if self.input.spec.gang {
            // A gang is stopped as a whole, once all its replacements are ready.
            prepare.extend(self.input.outdated.iter().filter(|task| task.why == StopReason::Outdated).cloned());
        } else {
            let fell_back = self.start_batch(step, prepare);
            if fell_back && progress.stop_first.is_none() {
                let shortage = self.readiness.shortage.as_deref().unwrap_or_default();
                progress.stop_first = Some(format!(
                    "fell back to stop-first, because no machine has room for an extra task ({shortage})"
                ));
            }
        }

        // Clients take a reason next to failed tasks as the cause of the failure.
        if let Some(obstacle) = self.obstacle
            && (obstacle.is_failure || self.failed == 0)
        {
            progress.blocked = Some(obstacle.text.clone());
        }
    }

    /// The number of slots that may get the new revision without a further command, not counting those that already had
    /// it. `None` if there is no limit.
    fn new_revision_limit(&self, phase: Phase) -> Option<u32> {
        let RolloutInput { spec, updated, .. } = *self.input;
        let is_unusable = self.obstacle.is_some() && updated == 0 && self.readiness.ready.is_empty();

        match phase {
            Phase::Canary | Phase::Paused | Phase::Failed => Some(0),
            // A revision that has not started anywhere, and cannot, must not get the slots of lost tasks either.
            Phase::Going if is_unusable => Some(0),
            // Batch tasks and gangs always start at the current revision.
            Phase::Going if spec.is_batch() || spec.gang => None,
            Phase::Going if self.canary_limit() < u32::MAX => Some(self.canary_limit()),
            _ => None,
        }
    }

    /// Whether the previous step left this rollout in `phase`.
    fn was_in(&self, phase: Phase) -> bool {
        self.recorded.is_some_and(|recorded| recorded.phase == phase)
    }

    /// Whether no task is left to replace, and all desired tasks serve.
    fn is_complete(&self) -> bool {
        let input = self.input;
        if !input.outdated.is_empty() {
            return false;
        }

        // Batch tasks start and finish continually, so a batch service is updated once no old task is left.
        if input.spec.is_batch() { input.older.is_none() } else { input.moving == 0 && input.serving >= input.wanted }
    }

    /// Whether the revision is being restored. It has worked before, so it needs no canaries and has no error limit.
    fn is_proven(&self) -> bool {
        self.is_rollback || self.from == self.input.revision
    }

    /// The number of updated slots at which the rollout waits for promotion, or `u32::MAX` if it never does.
    fn canary_limit(&self) -> u32 {
        let canaries = self.input.spec.rollout.canary;
        if canaries > 0 && !self.is_proven() && self.approval.is_none() { canaries } else { u32::MAX }
    }

    /// The limit on the new revision's 5xx responses.
    fn error_limit(&self) -> Option<ErrorLimit> {
        if self.is_proven() { None } else { self.input.spec.options().error_limit }
    }

    /// The delay before the next batch. A batch that found no machine is retried without it.
    fn delay_ms(&self) -> u64 {
        let is_retry = self.pace.order == Sequence::StartFirst && self.readiness.unplaced && self.input.moving == 0;
        if is_retry { 0 } else { self.pace.delay_ms }
    }
}

/// The revision that a rollout starts from, or the new revision itself if no other is known.
fn previous_revision(input: &RolloutInput<'_>) -> u64 {
    match input.progress {
        Some(same) if same.to == input.revision => same.from,
        // The earlier rollout never finished, so its target counts only if it was a rollback.
        Some(earlier) if earlier.is_on() => earlier.last_good(),
        // A revision on which all tasks serve takes precedence over the record of a steward that may have missed a
        // change.
        Some(earlier) => input.whole.unwrap_or(earlier.last_done()),
        None => input.older.or(input.gone).unwrap_or(input.revision),
    }
}

/// What a user's latest command means for a revision. A pause also holds for the restarts of the revision that it names.
pub(crate) fn command_for(spec: &ServiceSpec, revision: u64, order: &RolloutRequest) -> Option<RolloutCommand> {
    let applies =
        order.revision == revision || (order.word == RolloutCommand::Pause && spec.is_restart_of(order.revision));
    applies.then_some(order.word)
}

/// Whether the rollout of a revision is a rollback. It stays one when a pause replaces its command, and when the service
/// is restarted before every slot has the restored revision.
pub(crate) fn is_rollback(
    spec: &ServiceSpec,
    revision: u64,
    order: Option<&RolloutRequest>,
    progress: Option<&Progress>,
) -> bool {
    let is_ordered = order.is_some_and(|order| order.revision == revision && order.word == RolloutCommand::Back);
    let is_recorded = progress.is_some_and(|progress| {
        progress.back && (progress.to == revision || (has_work_left(progress) && spec.is_restart_of(progress.to)))
    });
    is_ordered || is_recorded
}

/// Whether a rollout does more than monitor its tasks.
///
/// A restart after that point is a release of its own. It may deliver a wrong secret, and must then be rolled back in turn.
fn has_work_left(progress: &Progress) -> bool {
    match progress.phase {
        Phase::Done => false,
        Phase::Going => progress.updated == 0 || progress.updated < progress.total,
        _ => true,
    }
}

/// The command, current or earlier, that lets a rollout continue.
fn approval(command: Option<RolloutCommand>, recorded: Option<&Progress>) -> Option<RolloutCommand> {
    if matches!(command, Some(RolloutCommand::Promote | RolloutCommand::Resume)) {
        return command;
    }

    // A rollout that finished once needs no canaries when it reopens.
    let recorded = recorded?;
    if recorded.word.is_none() && !recorded.is_on() {
        return Some(RolloutCommand::Promote);
    }
    recorded.word
}

/// Moves the tasks in `leaving` off their draining machines.
///
/// If two copies may overlap and a machine is found in time, a task stops once its replacement has taken over, and
/// replacements that fail are tried again. Otherwise tasks stop one at a time and then start elsewhere.
fn drain(input: &RolloutInput<'_>, leaving: Vec<Outdated>, step: &mut Step) {
    let RolloutInput { now, spec, moving, .. } = *input;
    let Some(first) = leaving.first() else {
        step.watch.nothing_leaves();
        return;
    };

    let until_ms = step.watch.follows_since(now).saturating_add(LEAVE_MS);
    if spec.may_overlap() && (now.ms < until_ms || step.watch.is_held_up) {
        // A drain that is held up can be forced at any time.
        step.wake_at(if now.ms < until_ms { until_ms } else { now.ms.saturating_add(FORCE_POLL_MS) });
        for task in leaving {
            if task.not_before_ms <= now.ms {
                step.follow.push(task.slot);
            } else {
                step.wake_at(task.not_before_ms);
            }
        }
        return;
    }

    match step.watch.lets_leave(now, moving) {
        Ok(()) => step.stop.push((first.owner, first.claim, first.why)),
        Err(due_ms) => step.wake_at(due_ms),
    }
}

/// When the rollout of a revision began, in ms since the Unix epoch.
pub fn began(progress: Option<&Progress>, revision: u64, now: Now) -> u64 {
    match progress {
        Some(progress) if progress.to == revision && progress.is_on() => progress.began,
        _ => now.wall,
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{RolloutInput as Scene, RolloutTimers as Watch};
#[doc(hidden)]
pub use crate::model::rollout::{Phase, Progress};

#[cfg(test)]
mod tests;

//! Chooses the tasks that a rollout replaces next, and whether each stops before or after its replacement starts.

use super::{Rollout, Step};
use crate::model::{Mode, RolloutCommand, Sequence};
use crate::steward::slot::Outdated;
use crate::wire::StopReason;

impl Rollout<'_> {
    /// Begins to replace the next tasks. Returns whether start-first fell back to stop-first for one of them.
    pub(super) fn start_batch(&self, step: &mut Step, prepare: &mut Vec<Outdated>) -> bool {
        let Rollout { input, readiness, .. } = *self;
        if self.awaits_previous_batch(step) {
            return false;
        }

        let order = self.order();
        let batch_size = if self.pace.parallelism == 0 { input.wanted } else { self.pace.parallelism };
        let mut room = batch_size.saturating_sub(input.moving).min(self.canaries_left());
        // At most one batch of the desired tasks may be out of service, so only this many serving tasks may stop.
        let mut stoppable = (input.serving + batch_size).saturating_sub(input.wanted);
        // A new task keeps its place in the batch until it is stable. Only broken tasks are replaced regardless.
        let unstable = self.unstable_in_batch();
        let awaits_whole_batch = unstable > 0 && self.delay_ms() > 0;
        let mut unmonitored = batch_size.saturating_sub(input.moving + unstable);

        let mut stops = Vec::new();
        let mut all_ready = true;
        let mut fell_back = false;
        for task in input.outdated.iter().filter(|task| task.why == StopReason::Outdated) {
            if room == 0 || (task.serves && (unmonitored == 0 || awaits_whole_batch)) {
                break;
            }
            if task.not_before_ms > input.now.ms {
                step.wake_at(task.not_before_ms);
                continue;
            }
            if input.spec.mode == Mode::Global && readiness.obstacles.contains_key(&task.slot.slot) {
                // The obstacle may be on this machine only, so the others go ahead.
                prepare.push(task.clone());
                continue;
            }

            // Start-first gives way after a lasting shortage, if the replacement fits only in the old task's place.
            let starts_first = order == Sequence::StartFirst && task.serves;
            let falls_back =
                starts_first && stoppable > 0 && readiness.shortage.is_some() && readiness.needs_place_of(task);
            if starts_first && !falls_back {
                step.start.push(task.slot.clone());
                if readiness.crowded {
                    prepare.push(task.clone());
                }
                step.watch.batch_started();
                room -= 1;
                unmonitored -= 1;
                continue;
            }

            // The task stops first, but not before some machine has prepared its replacement.
            if task.serves {
                if stoppable == 0 {
                    continue;
                }
                stoppable -= 1;
            }
            prepare.push(task.clone());
            if readiness.is_ready(task) {
                stops.push((task.owner, task.claim, task.why));
            } else {
                all_ready = false;
            }
            fell_back |= falls_back;
            room -= 1;
            unmonitored = unmonitored.saturating_sub(1);
        }

        // The first stop would start the delay, so with a delay the whole batch must be ready.
        if stops.is_empty() || (self.delay_ms() > 0 && !all_ready) {
            return false;
        }
        step.stop.append(&mut stops);
        step.watch.batch_started();
        fell_back
    }

    /// The number of new tasks whose monitoring holds the rollout back.
    fn unstable_in_batch(&self) -> u32 {
        let policy = &self.input.spec.rollout;

        // Without update settings, one stable task vouches for the revision, so that a large service updates quickly.
        let has_settings = policy.update.is_some() || (self.is_rollback && policy.rollback.is_some());
        if !has_settings && self.probation.stable > 0 {
            return 0;
        }

        // Nobody waits for the failures that the user has accepted.
        let accepts_failures = self.pace.max_failure_ppm > 0 || self.approval == Some(RolloutCommand::Resume);
        self.probation.unstable.saturating_sub(if accepts_failures { self.failed } else { 0 })
    }

    /// Whether the next batch must wait. With a delay, one batch finishes and the delay passes before the next begins.
    fn awaits_previous_batch(&self, step: &mut Step) -> bool {
        let delay_ms = self.delay_ms();
        if delay_ms == 0 {
            return false;
        }
        if !step.watch.stepped {
            return self.input.moving > 0;
        }

        // The delay begins only once no slot is in transition.
        let Some(due_ms) = step.watch.delay_ends_ms(delay_ms) else { return true };
        if self.input.now.ms < due_ms {
            step.wake_at(due_ms);
            return true;
        }
        false
    }

    /// Whether an old task stops before its replacement starts, or after.
    fn order(&self) -> Sequence {
        let spec = self.input.spec;

        // An array at its parallelism limit cannot start a replacement first.
        let is_full = spec.is_batch() && spec.batch.parallelism > 0;
        // Neither can a replica, whose volume has one writer.
        let is_exclusive = spec.container.mounts.has_per_replica();

        if is_full || is_exclusive { Sequence::StopFirst } else { self.pace.order }
    }

    /// The number of slots that may still be updated without a further command.
    fn canaries_left(&self) -> u32 {
        // A slot counts as changed once its old task has stopped, even before the new one runs.
        let changed = self.input.wanted.saturating_sub(self.input.outdated.len() as u32);
        self.canary_limit().saturating_sub(changed)
    }
}

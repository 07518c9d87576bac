//! Decides whether a rollout has failed.
//!
//! [`Rollout::failure`] has all the rules. [`any_failed`] tells which slots count as failed for one of them.

use super::{Phase, ProgressDeadline, Rollout};
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::app::registry_of;
use crate::model::images::{PULL_FAILED, is_pull_failure};
use crate::model::{ClaimState, FailureAction, Health, RolloutCommand, ServiceSpec};
use crate::steward::readiness::bounded_error;
use crate::steward::slot::ran_ms;
use crate::wire::StopReason;

/// Why a rollout has failed, and what the service's policy asks for in that case.
pub(super) struct Failure {
    pub reason: String,
    pub action: FailureAction,
}

impl Rollout<'_> {
    /// The rollout's failure, if it has one.
    ///
    /// A rollout fails if its new tasks answer with too many errors, if too many of them fail, or if it makes no
    /// progress before its deadline. The first of these causes that applies is reported.
    pub(super) fn failure(&self, deadline: ProgressDeadline) -> Option<Failure> {
        // A user's `resume` overrides every cause. It is recorded, so it also covers failures that come later, unless a
        // `promote` replaces it.
        if self.approval == Some(RolloutCommand::Resume) {
            return None;
        }

        // A failed rollout stays failed until a user intervenes, regardless of its tasks or a change of steward. It was
        // not rolled back when it failed, by policy or because its previous revision is no longer known, so it is not
        // rolled back now.
        if let Some(recorded) = self.recorded
            && recorded.phase == Phase::Failed
        {
            let reason = recorded.reason.clone().unwrap_or_default();
            return Some(Failure { reason, action: FailureAction::Pause });
        }

        self.too_many_errors().or_else(|| self.too_many_failed_tasks()).or_else(|| self.missed_deadline(deadline))
    }

    /// Fails if the new revision has exceeded the service's limit on 5xx responses. That limit has its own action.
    fn too_many_errors(&self) -> Option<Failure> {
        let limit = self.error_limit()?;
        let reason = self.readiness.errors.clone()?;
        let action = if limit.pause { FailureAction::Pause } else { FailureAction::Rollback };
        Some(Failure { reason, action })
    }

    /// Fails if the share of failed slots is above the tolerated one, which is zero by default.
    ///
    /// The action `continue` turns this check off, and no other. It is the action of a service without `update_config`.
    /// In a batch service, only replacements that could not be prepared count as failed, and not tasks that have run.
    fn too_many_failed_tasks(&self) -> Option<Failure> {
        let action = self.pace.failure_action;
        let failed = self.failed;
        let total = self.input.wanted;

        let is_tolerated = u64::from(failed) * 1_000_000 <= u64::from(self.pace.max_failure_ppm) * u64::from(total);
        if is_tolerated || action == FailureAction::Continue {
            return None;
        }

        let reason = match (self.obstacle, &self.readiness.pull_error) {
            (Some(obstacle), _) if obstacle.is_failure => obstacle.text.clone(),
            (_, Some(error)) => format!("{failed} of {total} tasks failed: {error}"),
            _ => format!("{failed} of {total} tasks failed"),
        };
        Some(Failure { reason, action })
    }

    /// Fails if the progress deadline has passed and the rollout is still incomplete.
    fn missed_deadline(&self, deadline: ProgressDeadline) -> Option<Failure> {
        if self.input.now.ms < deadline.at_ms || deadline.is_suspended || self.is_complete() {
            return None;
        }

        // A slow or silent registry has reported no error yet, but the delay says nothing about the image either.
        let preparing_on = self.readiness.preparing_on.as_ref();
        let pulling_on = preparing_on.filter(|_| registry_of(&self.input.spec.image).is_some());
        let slow_pull = pulling_on
            .map(|machine| format!("{machine} {PULL_FAILED} {} or prepare its mounts in time", self.input.spec.image));

        let obstacle = self.obstacle.map(|obstacle| &obstacle.text);
        let reason = match obstacle.or(self.readiness.pull_error.as_ref()).or(slow_pull.as_ref()) {
            Some(cause) => format!("no progress before the deadline: {cause}"),
            None => "no progress before the deadline".to_string(),
        };
        Some(Failure { reason, action: self.pace.failure_action })
    }
}

/// Whether a slot's claim of the new revision failed during monitoring.
///
/// Failures from before another revision had the slot, or from before the rollout, belong to an earlier try. A task
/// that was already running when the rollout began is not part of it.
pub fn any_failed(now: Now, spec: &ServiceSpec, back: bool, revision: u64, began: u64, entries: &[ClaimEntry]) -> bool {
    any_failed_with(now, spec, back, revision, began, entries, |_| false)
}

/// Like [`any_failed`]. `is_lost` tells the claims that only seem to run, because their machine is gone.
pub(crate) fn any_failed_with(
    now: Now,
    spec: &ServiceSpec,
    back: bool,
    revision: u64,
    began: u64,
    entries: &[ClaimEntry],
    is_lost: impl Fn(&ClaimEntry) -> bool,
) -> bool {
    let of_other_revisions = entries.iter().filter(|entry| entry.claim.revision != revision);
    let last_other_attempt = of_other_revisions.map(|entry| entry.claim.attempt).max();
    let is_of_this_try = |entry: &ClaimEntry| match last_other_attempt {
        // A faulty member may have exhausted the attempt numbers. The time decides in that case.
        Some(attempt) if attempt < u32::MAX => entry.claim.attempt > attempt,
        _ => entry.ended_at(now).unwrap_or(entry.claim.accepted_at) > began,
    };

    // A start-first rollback keeps the old task, so no later attempt separates the tries. One failure would then fail every
    // further rollout of the revision, even after its cause is gone, such as a wrong secret. The time at which this peer
    // learned of an end separates them, because it does not depend on another machine's clock.
    let had_ended = |entry: &ClaimEntry| {
        let heard = now.wall.saturating_sub(now.ms.saturating_sub(entry.ended_ms));
        entry.claim.state.has_ended() && heard <= began
    };
    let has_kept_old_task =
        entries.iter().any(|entry| entry.claim.revision != revision && !had_ended(entry) && !is_lost(entry));

    // A peer that restarts learns of every end anew, so the owner's clock must decide. It may be behind, and therefore
    // excuses no failure until a later attempt exists. The steward has judged that failure before it started the attempt.
    let was_followed = |entry: &ClaimEntry| {
        let is_later =
            |other: &ClaimEntry| other.claim.revision == revision && other.claim.attempt > entry.claim.attempt;
        entry.ended_at(now).is_some_and(|ended| ended <= began) && entries.iter().any(is_later)
    };
    let is_earlier_try = |entry: &ClaimEntry| has_kept_old_task && (had_ended(entry) || was_followed(entry));

    // The outage of a registry says nothing about a later rollout, even without an old task.
    let is_earlier_pull =
        |entry: &ClaimEntry| pull_error(entry).is_some() && entry.ended_at(now).is_some_and(|ended| ended <= began);

    let counts = |entry: &ClaimEntry| is_of_this_try(entry) && !is_earlier_try(entry) && !is_earlier_pull(entry);
    let mut of_revision = entries.iter().filter(|entry| entry.claim.revision == revision);
    of_revision.any(|entry| counts(entry) && has_failed(spec, back, entry))
}

/// The error of a revision's latest failed task, if that could not pull its image.
pub(crate) fn last_pull_error(claims: &Slots, revision: u64) -> Option<String> {
    let tasks = claims.values().flatten().filter(|entry| {
        let claim = &entry.claim;
        let is_failing = matches!(claim.state, ClaimState::Exited | ClaimState::Failed)
            || claim.health == Health::Unhealthy
            || StopReason::of_claim(claim) == Some(StopReason::Unhealthy);
        claim.revision == revision && is_failing
    });
    let latest = tasks.max_by_key(|entry| (entry.claim.accepted_at, entry.claim.id))?;
    pull_error(latest).map(bounded_error)
}

/// The error of a task that could not pull its image.
fn pull_error(entry: &ClaimEntry) -> Option<&str> {
    let reason = entry.claim.reason.as_deref()?;
    (entry.claim.state == ClaimState::Failed && is_pull_failure(reason)).then_some(reason)
}

/// Whether a task counts against its rollout: it exited within the monitoring period or failed to start, or it is
/// unhealthy or was stopped for that.
fn has_failed(spec: &ServiceSpec, is_rollback: bool, entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let monitor_ms = spec.rollout.pace(is_rollback).monitor_ms;

    match claim.state {
        ClaimState::Exited if claim.exit_code == Some(0) && spec.may_end() => false,
        ClaimState::Exited | ClaimState::Failed => ran_ms(claim) <= monitor_ms,
        ClaimState::Running => claim.health == Health::Unhealthy,
        _ => StopReason::of_claim(claim) == Some(StopReason::Unhealthy),
    }
}

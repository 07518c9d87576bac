//! Reconciles one slot: derives its status from its claims, and plans which claims to stop.

use std::cmp::Reverse;

use rialto_primitives::Backoff;

use crate::base::ids::{ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{Claim, ClaimState, Guard, Health, OnHeal, OnLost, Outcome, Restart, ServiceSpec};
use crate::wire::market::Slot;
use crate::wire::{StopReason, is_given_back};

use super::array;
use super::readiness::Readiness;
use super::reconcile::{ClusterState, Plan, Wait};

/// The back-off after a quick exit.
const BACKOFF: Backoff = Backoff::from_ms(100, 60_000);
/// The maximum length of the reason in an outcome, in characters.
const REASON_CHARS_MAX: usize = 100;
/// A task that runs for this long resets the back-off, in ms.
const RAN_WELL_MS: u64 = 10_000;
/// The interval at which a handover that is held up checks whether its drain has been forced, in ms.
pub(super) const FORCE_POLL_MS: u64 = 2_000;

/// A claim that has its slot but must be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outdated {
    pub owner: PeerId,
    pub claim: ClaimId,
    pub why: StopReason,
    /// The slot, with the next attempt number.
    pub slot: Slot,
    /// Whether the task is running and fit to receive traffic.
    pub serves: bool,
    /// The earliest time for the next replacement after a recent one failed, in monotonic ms.
    pub not_before_ms: u64,
}

/// Whether a service's tasks on a machine are lost.
pub(super) fn loss_of(cluster: &(impl ClusterState + ?Sized), spec: &ServiceSpec, machine: &PeerId) -> Loss {
    match cluster.loss(machine, spec.lost_after_ms()) {
        Loss::No => Loss::No,
        _ if spec.awaits_tolerance() => cluster.loss(machine, spec.lost_after_ms().max(cluster.patience_ms(machine))),
        Loss::Waits { .. } => cluster.loss(machine, spec.lost_after_ms_if(cluster.unreachable(machine))),
        loss => loss,
    }
}

/// The status of a slot.
pub enum SlotStatus {
    /// A claim has the slot.
    Runs { serves: bool, outdated: Option<Outdated> },
    /// The slot is in transition. `serves` is true if a task in it still receives traffic.
    Waits { serves: bool },
    /// The slot needs a task, with this attempt number.
    Missing(u32),
    /// The slot has its outcome, and gets no further task.
    Finished,
}

/// The context in which a slot is evaluated.
pub struct SlotContext<'a, S> {
    pub now: Now,
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    /// Set for scheduled and requested runs, which keep the revision that they began with.
    pub any_revision: bool,
    /// The last recorded attempt of an earlier revision. Attempts up to it do not count for this revision, even if the
    /// same specification was deployed before.
    pub floor: u32,
    /// For a run's slot, the number of tasks in that run. Otherwise 0.
    pub of: u32,
    /// For a global service, the machine that the slot belongs to.
    pub machine: Option<PeerId>,
    /// Whether pending replacements have exceeded their start deadline.
    pub overdue: bool,
    /// How long a successor must have been ready before the working task that it replaces stops, in ms.
    pub(super) handover_ms: u64,
    /// Whether the rollout has stopped because the current revision answers with too many errors.
    pub(super) is_erring: bool,
    pub cluster: &'a S,
    pub(super) readiness: &'a Readiness,
}

/// The claims of a slot that have not ended.
struct OpenClaims<'e> {
    /// The claims that may keep the slot.
    live: Vec<&'e ClaimEntry>,
    /// The claims whose machine is lost, or is no longer the primary of their block volume.
    lost: Vec<&'e ClaimEntry>,
    /// Whether some other claim delays a replacement: its machine may still return, or it must stop first.
    delays_replacement: bool,
}

impl<S: ClusterState> SlotContext<'_, S> {
    fn is_current(&self, entry: &ClaimEntry) -> bool {
        self.any_revision || entry.claim.revision == self.revision
    }

    /// Whether an ended claim counts for the current revision.
    fn counts(&self, entry: &ClaimEntry) -> bool {
        self.is_current(entry) && entry.claim.attempt > self.floor
    }

    /// Whether a claim has ended or may still be running, that is, it is not on a lost machine.
    fn stands(&self, entry: &ClaimEntry) -> bool {
        entry.claim.state.has_ended() || loss_of(self.cluster, self.spec, &entry.owner) != Loss::Lost
    }

    /// Whether a claim is the failed successor of a server's task. It must not finish the slot, because that would
    /// stop the task that works, or a later successor.
    fn is_outlived(&self, entry: &ClaimEntry, entries: &[ClaimEntry]) -> bool {
        let claim = &entry.claim;
        if !self.spec.is_ending_server() || !claim.state.has_ended() || claim.exit_code == Some(0) {
            return false;
        }

        // With a limit on the retries, every failure counts again once the slot has no task.
        let is_later = |other: &ClaimEntry| self.spec.batch.retries.is_none() && other.claim.attempt > claim.attempt;
        let goes_on = |other: &ClaimEntry| other.claim.state < ClaimState::Stopping && self.stands(other);
        entries.iter().any(|other| goes_on(other) || is_later(other))
    }

    fn is_fenced(&self, entry: &ClaimEntry) -> bool {
        self.cluster.fenced(&entry.owner, &entry.claim)
    }

    fn is_leaving(&self, entry: &ClaimEntry) -> bool {
        self.cluster.draining(&entry.owner)
    }

    /// Evaluates one slot and adds its actions to `plan`.
    pub fn evaluate(&self, slot: &str, entries: &[ClaimEntry], plan: &mut Plan) -> SlotStatus {
        let counted = entries.iter().filter(|entry| self.counts(entry) && self.stands(entry));
        let counted = counted.filter(|entry| !self.is_outlived(entry, entries));
        if let Some(done) = array::last(self.spec, counted) {
            let is_lost = false;
            plan.outcomes.push(outcome(slot, done, self.revision, is_lost));
            end(entries, StopReason::Duplicate, plan);
            return SlotStatus::Finished;
        }

        let open = self.classify(slot, entries, plan);
        let last_attempt = entries.iter().map(|entry| entry.claim.attempt).max().unwrap_or(0);
        let attempt = last_attempt.max(self.floor).saturating_add(1);

        let mut ended: Vec<&ClaimEntry> =
            entries.iter().filter(|entry| self.counts(entry) && entry.claim.state.has_ended()).collect();
        ended.order_by_key(last_first);
        let (quick_exits, not_before_ms) = back_off(&ended);

        if !open.live.is_empty() {
            return self.keep_one(Slot { slot: slot.into(), attempt, of: self.of }, open.live, not_before_ms, plan);
        }
        if open.delays_replacement {
            return SlotStatus::Waits { serves: false };
        }

        // The slot has no task. It gets another, unless its policies allow no further attempt.
        let final_outcome = self.lost_for_good(slot, &open.lost).or_else(|| self.failed_for_good(slot, &ended));
        if let Some(outcome) = final_outcome {
            plan.outcomes.push(outcome);
            return SlotStatus::Finished;
        }

        if self.now.ms < not_before_ms {
            plan.look(not_before_ms);
            plan.waits.insert(slot.into(), Wait::BackOff { times: quick_exits, until_ms: not_before_ms });
            return SlotStatus::Waits { serves: false };
        }

        // A machine that was switched off gets time to take its task back, unless the task could not write there.
        if let Some(machine) = last_machine(entries)
            && let Some(until_ms) = self.cluster.awaited(&machine)
            && !entries.iter().any(|entry| entry.owner == machine && self.is_fenced(entry))
        {
            plan.look(until_ms);
            plan.waits.insert(slot.into(), Wait::SwitchedOff { machine, until_ms });
            return SlotStatus::Waits { serves: false };
        }

        SlotStatus::Missing(attempt)
    }

    /// Classifies the claims that have not ended, and stops those that are on the wrong machine.
    fn classify<'e>(&self, slot: &str, entries: &'e [ClaimEntry], plan: &mut Plan) -> OpenClaims<'e> {
        let mut present: Vec<&ClaimEntry> = Vec::new();
        let mut lost = Vec::new();
        let mut has_absent = false;
        for entry in entries.iter().filter(|entry| !entry.claim.state.has_ended()) {
            let loss = loss_of(self.cluster, self.spec, &entry.owner);
            let can_stop = loss == Loss::No && entry.claim.state != ClaimState::Stopping;

            // The claim is on another machine with the same name, which has its own slot.
            if self.machine.is_some_and(|machine| machine != entry.owner) {
                if can_stop {
                    plan.stop.push((entry.owner, entry.claim.id, StopReason::Unwanted));
                }
                continue;
            }

            // A fenced task cannot write, so it counts as lost at once. But a batch task or one with limited retries
            // may have finished just before, so on a live machine its end is awaited.
            let awaits_end = loss == Loss::No && (self.spec.is_batch() || self.has_retry_limit());
            if !awaits_end && self.is_fenced(entry) {
                if can_stop {
                    plan.stop.push((entry.owner, entry.claim.id, StopReason::Astray));
                }
                lost.push(entry);
                continue;
            }

            match loss {
                Loss::No => present.push(entry),
                Loss::Waits { until_ms } => {
                    plan.look(until_ms);
                    plan.waits.insert(slot.into(), Wait::Lost { machine: entry.owner, until_ms });
                    has_absent = true;
                }
                Loss::Held { until_ms } => {
                    if let Some(until_ms) = until_ms {
                        plan.look(until_ms);
                    }
                    plan.waits.insert(slot.into(), Wait::Held { machine: entry.owner, until_ms });
                    has_absent = true;
                }
                Loss::Lost => lost.push(entry),
            }
        }

        // A task that is on a different machine than its volumes cannot keep the slot.
        let (astray, live): (Vec<_>, Vec<_>) =
            present.into_iter().partition(|entry| self.cluster.astray(&entry.owner, &entry.claim));
        for entry in astray.iter().filter(|entry| entry.claim.state != ClaimState::Stopping) {
            plan.stop.push((entry.owner, entry.claim.id, StopReason::Astray));
        }

        OpenClaims { live, lost, delays_replacement: has_absent || !astray.is_empty() }
    }

    /// The outcome of a slot whose task was lost more often than `on_lost` allows.
    fn lost_for_good(&self, slot: &str, lost: &[&ClaimEntry]) -> Option<Outcome> {
        let OnLost::Retry(retries) = self.spec.on_lost else { return None };
        let last = lost.last()?;

        let losses = lost.iter().filter(|entry| self.is_current(entry)).count() as u32;
        if losses <= retries {
            return None;
        }

        let is_lost = true;
        Some(outcome(slot, last, self.revision, is_lost))
    }

    /// The outcome of a slot whose last task failed and is not restarted. `ended` has the latest attempt first.
    fn failed_for_good(&self, slot: &str, ended: &[&ClaimEntry]) -> Option<Outcome> {
        let spec = self.spec;
        let last = ended.first()?;
        let restarts = spec.restart != Restart::No || spec.batch.retries.is_some();
        if restarts || !self.was_interrupted(&last.claim) {
            return None;
        }

        // Either the task never ran, which is final, or its machine went down during the run and has returned. That is
        // a loss, so `on_lost` decides.
        let is_lost = last.claim.started_at.is_some();
        let is_evicted = |claim: &Claim| claim.state >= ClaimState::Stopped && claim.need.is_spare();
        let runs = ended.iter().filter(|entry| entry.claim.started_at.is_some() && !is_evicted(&entry.claim)).count();
        let may_retry = match spec.on_lost {
            OnLost::Replace => true,
            OnLost::Retry(retries) => runs as u32 <= retries,
        };
        if is_lost && may_retry {
            return None;
        }

        Some(outcome(slot, last, self.revision, is_lost))
    }

    /// Whether a task failed or went down with its machine. A graceful shutdown also counts as an attempt if retries
    /// are limited.
    fn was_interrupted(&self, claim: &Claim) -> bool {
        let is_drained = StopReason::of_claim(claim) == Some(StopReason::Draining);
        match claim.state {
            ClaimState::Failed => true,
            ClaimState::Stopped => {
                self.has_retry_limit() && is_drained && claim.started_at.is_some() && !claim.need.is_spare()
            }
            _ => false,
        }
    }

    /// Whether the number of retries after a loss is limited.
    fn has_retry_limit(&self) -> bool {
        matches!(self.spec.on_lost, OnLost::Retry(_))
    }

    /// Chooses which of a task's live claims to keep: the oldest, or the youngest if `on_heal` says so.
    ///
    /// The choice uses the acceptance time and then the owner, which never change. The other claims are stopped once
    /// the winner is ready.
    fn keep_one(&self, slot: Slot, mut live: Vec<&ClaimEntry>, not_before_ms: u64, plan: &mut Plan) -> SlotStatus {
        self.rank(&mut live);

        // Rivals are the copies that neither their revision nor a drain sets apart from the first.
        let first = live[0];
        let is_rival = |entry: &ClaimEntry| {
            self.is_current(entry) == self.is_current(first) && self.is_leaving(entry) == self.is_leaving(first)
        };
        let rivals = live.iter().take_while(|entry| is_rival(entry)).count();
        let survivor = self.survivor(&live[..rivals]);
        if let Some(index) = survivor {
            // Move it to the front, and keep the order of the others.
            live[..=index].rotate_right(1);
        }
        let winner = live[0];
        let is_decided = survivor.is_some();

        // An undecided choice and a drain both wait for a replacement, and that wait has a deadline.
        plan.follows |= rivals > 1 && !is_decided;
        plan.follows |= live.iter().any(|entry| self.is_leaving(entry) && entry.claim.state != ClaimState::Stopping);

        self.stop_losers(winner, &live[1..], is_decided, plan);

        let some_serves = live.iter().any(|entry| serves(entry));
        match (winner.claim.state, self.reason_to_replace(winner)) {
            (ClaimState::Stopping, _) => SlotStatus::Waits { serves: false },
            (_, Some(why)) => {
                let outdated = Outdated {
                    owner: winner.owner,
                    claim: winner.claim.id,
                    why,
                    slot,
                    serves: serves(winner),
                    not_before_ms,
                };
                SlotStatus::Runs { serves: some_serves, outdated: Some(outdated) }
            }
            // The replacement is running next to the old task and is not ready yet.
            (ClaimState::Running, None) if winner.claim.health == Health::Starting && live.len() > 1 => {
                SlotStatus::Waits { serves: some_serves }
            }
            (ClaimState::Running, None) => SlotStatus::Runs { serves: some_serves, outdated: None },
            _ => SlotStatus::Waits { serves: some_serves },
        }
    }

    /// Sorts a task's live claims, with the one that has the best right to the slot first.
    fn rank(&self, live: &mut [&ClaimEntry]) {
        // Outdated claims of several revisions are a handover that a newer change has interrupted. Its successor has
        // not proven itself, so `on_heal` must not prefer it.
        let old_revisions = || live.iter().filter(|entry| !self.is_current(entry)).map(|entry| entry.claim.revision);
        let is_interrupted = old_revisions().min() != old_revisions().max();

        live.order_by_key(|entry| {
            let claim = &entry.claim;
            let is_old = !self.is_current(entry);
            let gives_way = self.cluster.gives_way(claim);
            // Only the holder of the latest lease may run.
            let fence = Reverse(claim.fence);
            let age = match self.spec.on_heal {
                OnHeal::KeepReplacement if !(is_old && is_interrupted) => u64::MAX - claim.accepted_at,
                OnHeal::KeepOriginal | OnHeal::KeepReplacement => claim.accepted_at,
            };

            (is_old, self.is_leaving(entry), gives_way, fence, age, entry.owner, claim.id)
        });
    }

    /// Stops the claims that the slot no longer needs. `is_decided` is false while a rival may still win.
    fn stop_losers(&self, winner: &ClaimEntry, losers: &[&ClaimEntry], is_decided: bool, plan: &mut Plan) {
        for loser in losers {
            // A claim that runs until its replacement is ready is not a duplicate.
            let hands_over = (self.is_current(winner) && !self.is_current(loser))
                || (!self.is_leaving(winner) && self.is_leaving(loser));
            if !hands_over {
                plan.overlaps += 1;
            }
            if loser.claim.state == ClaimState::Stopping {
                continue;
            }

            let is_dispensable = serves(winner) || !serves(loser);
            let (may_stop, why) = if !hands_over {
                (is_decided, StopReason::Duplicate)
            } else if self.is_leaving(loser) && self.cluster.holds_drain(&loser.owner) && !self.spec.is_batch() {
                let may_stop = !serves(loser) || self.has_taken_over(winner, loser, plan);
                if !may_stop {
                    plan.look(self.now.ms.saturating_add(FORCE_POLL_MS));
                }
                (may_stop, StopReason::Draining)
            } else if self.is_leaving(loser) {
                // A forced drain goes on even if the replacement never becomes ready.
                (is_dispensable || self.overdue, StopReason::Draining)
            } else if self.spec.is_batch() || self.spec.gang {
                (is_dispensable, StopReason::Outdated)
            } else if self.is_erring && serves(loser) {
                // The handover goes on if a user resumes the rollout.
                plan.look(self.now.ms.saturating_add(FORCE_POLL_MS));
                (false, StopReason::Outdated)
            } else {
                (!serves(loser) || self.has_taken_over(winner, loser, plan), StopReason::Outdated)
            };

            // Strict singletons never overlap, so there is no handover.
            if may_stop || self.spec.guard() == Some(Guard::Lease) {
                plan.stop.push((loser.owner, loser.claim.id, why));
            }
        }
    }

    /// Whether the successor of a working task is stable. Merely serving proves little, because a program without a
    /// health check does so until it crashes.
    fn has_taken_over(&self, successor: &ClaimEntry, task: &ClaimEntry, plan: &mut Plan) -> bool {
        if !serves(successor) {
            return false;
        }
        // A rollback has returned to the task that was there first.
        if successor.claim.attempt < task.claim.attempt {
            return true;
        }

        // A revision stays a rollback after its rollout, but a drain that moves its tasks has no reason to hurry.
        // In a drain, the successor's sidecars also start before the old task ends.
        let is_move = self.is_current(task);
        let period_ms = if is_move { self.spec.stable_after_ms() } else { self.handover_ms };

        let stable_ms = self.readiness.stable_ms(successor, period_ms);
        if self.now.ms < stable_ms {
            plan.look(stable_ms);
        }
        stable_ms <= self.now.ms
    }

    /// Why the claim that has the slot must be replaced, if it must.
    fn reason_to_replace(&self, entry: &ClaimEntry) -> Option<StopReason> {
        // A task leaves a draining machine regardless of any rollout. A task with limited retries runs to completion
        // there.
        if self.is_leaving(entry) && !self.has_retry_limit() && !self.cluster.lets_finish(&entry.owner, self.spec) {
            Some(StopReason::Draining)
        } else if !self.is_current(entry) {
            Some(StopReason::Outdated)
        } else {
            None
        }
    }

    /// The index of the copy to keep, once that is certain.
    ///
    /// It is the first ready copy, provided that all before it are unfit or overdue. If no copy is or can become ready,
    /// it is the first.
    fn survivor(&self, copies: &[&ClaimEntry]) -> Option<usize> {
        let goes_on = |entry: &ClaimEntry| entry.claim.state < ClaimState::Stopping;
        let may_become_ready =
            |entry: &ClaimEntry| goes_on(entry) && entry.claim.health != Health::Unhealthy && !self.overdue;

        match copies.iter().position(|entry| serves(entry) || may_become_ready(entry)) {
            Some(index) if serves(copies[index]) => Some(index),
            Some(_) => None,
            None => copies.iter().position(|entry| goes_on(entry)),
        }
    }
}

/// The machine that last had the task, unless the task ended there for a reason other than a drain.
pub fn last_machine(entries: &[ClaimEntry]) -> Option<PeerId> {
    let last = entries.iter().max_by_key(|entry| (entry.claim.attempt, entry.owner))?;
    let was_drained = StopReason::of_claim(&last.claim) == Some(StopReason::Draining);
    if was_drained || !last.claim.state.has_ended() { Some(last.owner) } else { None }
}

/// The number of consecutive quick exits, and the earliest restart time in monotonic ms. `ended` lists the ended
/// claims, latest attempt first.
pub(super) fn back_off(ended: &[&ClaimEntry]) -> (u32, u64) {
    let quick_exits = ended.iter().take_while(|entry| ended_soon(entry)).count() as u32;
    if quick_exits == 0 {
        return (0, 0);
    }

    // Use this peer's clock, because the machine's may be wrong.
    let wait_ms = BACKOFF.delay_ms(quick_exits - 1);
    (quick_exits, ended[0].ended_ms.saturating_add(wait_ms))
}

/// Sorts ended claims with the latest attempt first. End times break ties, because a faulty member may have exhausted
/// the attempt numbers.
pub(crate) fn last_first(entry: &&ClaimEntry) -> Reverse<(u32, u64)> {
    Reverse((entry.claim.attempt, entry.ended_ms))
}

/// Plans to restore slots at their old revision, because the rollout is paused or cannot begin.
pub fn restore(now: Now, revision: u64, slots: Vec<Slot>, claims: &Slots, plan: &mut Plan) {
    plan.former.0 = revision;
    for slot in slots {
        let entries = claims.get(&slot.slot).into_iter().flatten();
        let mut ended: Vec<&ClaimEntry> =
            entries.filter(|entry| entry.claim.revision == revision && entry.claim.state.has_ended()).collect();
        ended.order_by_key(last_first);

        let (times, until_ms) = back_off(&ended);
        if now.ms < until_ms {
            plan.look(until_ms);
            plan.waits.insert(slot.slot, Wait::BackOff { times, until_ms });
        } else {
            plan.former.1.push(slot);
        }
    }
}

/// The revision that an unclaimed slot last ran, or `None` if its task was stopped as no longer desired.
///
/// The task that lasted longest counts, not the last attempt that ran next to it. `is_lost` returns whether a claim's
/// machine is lost.
pub fn was_up_as(spec: &ServiceSpec, entries: &[ClaimEntry], is_lost: impl Fn(&ClaimEntry) -> bool) -> Option<u64> {
    // A lost machine's claim stays `running` forever. A later attempt that outlived the start deadline has taken over
    // from it.
    let took_over = |entry: &&ClaimEntry| ran_ms(&entry.claim) > spec.start_deadline_ms();
    let successor = entries.iter().filter(took_over).map(|entry| entry.claim.attempt).max();
    let lasted_until = |entry: &ClaimEntry| {
        let claim = &entry.claim;
        if claim.state.has_ended() {
            claim.ended_at.unwrap_or(0)
        } else if Some(claim.attempt) < successor && is_lost(entry) {
            0
        } else {
            u64::MAX
        }
    };

    let last = &entries.iter().max_by_key(|entry| (lasted_until(entry), entry.claim.attempt))?.claim;
    if StopReason::of_claim(last) == Some(StopReason::Unwanted) { None } else { Some(last.revision) }
}

/// Whether a task appears to have worked: it did not exit quickly or fail before starting. A task that went down with
/// its machine has no exit code or known run time, and counts as having worked.
pub fn has_worked(entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let interrupted = claim.started_at.is_some() && claim.exit_code.is_none();
    !ended_soon(entry) || interrupted
}

/// Whether a task is serving, or ran for longer than its start deadline.
pub fn did_well(spec: &ServiceSpec, entry: &ClaimEntry) -> bool {
    serves(entry) || (entry.claim.exit_code.is_some() && ran_ms(&entry.claim) > spec.start_deadline_ms())
}

/// Whether a task is running and fit to receive traffic.
pub fn serves(entry: &ClaimEntry) -> bool {
    entry.claim.state == ClaimState::Running && entry.claim.health.serves()
}

/// Whether a task exited or failed soon after its start. A deliberate stop does not count, but a task that its machine
/// gave back does.
pub(crate) fn ended_soon(entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let ended_itself = matches!(claim.state, ClaimState::Exited | ClaimState::Failed);
    (ended_itself && ran_ms(claim) < RAN_WELL_MS) || is_given_back(claim)
}

/// The run time of a task that has ended.
pub(crate) fn ran_ms(claim: &Claim) -> u64 {
    claim.ended_at.unwrap_or(0).saturating_sub(claim.started_at.unwrap_or(u64::MAX))
}

/// The outcome of a slot that this claim finishes.
pub(crate) fn outcome(slot: &str, entry: &ClaimEntry, revision: u64, lost: bool) -> Outcome {
    let claim = &entry.claim;
    Outcome {
        slot: slot.to_string(),
        revision,
        attempt: claim.attempt,
        exit_code: claim.exit_code,
        lost,
        // Truncate, because one change holds hundreds of outcomes.
        reason: claim.reason.as_ref().map(|reason| reason.chars().take(REASON_CHARS_MAX).collect()),
        ended_at: claim.ended_at,
        machine: Some(entry.owner),
    }
}

/// Stops claims that are no longer desired.
pub fn unwanted<'a>(entries: impl Iterator<Item = &'a ClaimEntry>, plan: &mut Plan) {
    let doomed = entries.filter(|entry| entry.claim.state < ClaimState::Stopping);
    plan.stop.extend(doomed.map(|entry| (entry.owner, entry.claim.id, StopReason::Unwanted)));
}

/// Stops the remaining claims of a slot.
pub fn end(entries: &[ClaimEntry], why: StopReason, plan: &mut Plan) {
    let doomed = entries.iter().filter(|entry| entry.claim.state < ClaimState::Stopping);
    plan.stop.extend(doomed.map(|entry| (entry.owner, entry.claim.id, why)));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn ended(attempt: u32, revision: u64, ended_ms: u64) -> ClaimEntry {
        let (state, at) = (ClaimState::Exited, Some(ended_ms));
        let claim = Claim { attempt, revision, state, started_at: at, ended_at: at, ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: Arc::new(claim), ended_ms }
    }

    #[test]
    fn a_restored_slot_backs_off_like_any_other() {
        let claims = Slots::from([("1".into(), vec![ended(1, 7, 9_000), ended(2, 7, 9_500), ended(3, 7, 10_000)])]);
        for (now_ms, wait) in [(10_050, Some(Wait::BackOff { times: 3, until_ms: 10_400 })), (10_400, None)] {
            let mut plan = Plan::default();
            let slot = Slot { slot: "1".into(), attempt: 4, of: 0 };
            restore(Now { ms: now_ms, wall: 0 }, 7, vec![slot], &claims, &mut plan);
            assert_eq!((plan.former.0, plan.former.1.len()), (7, usize::from(wait.is_none())));
            assert_eq!(plan.waits.remove("1"), wait);
        }
    }

    #[test]
    fn end_times_order_claims_when_attempt_numbers_are_exhausted() {
        let forged = ended(u32::MAX, 7, 1);
        let ran_well = Claim { started_at: Some(0), ended_at: Some(10 * RAN_WELL_MS), ..Claim::clone(&forged.claim) };
        let forged = ClaimEntry { claim: Arc::new(ran_well), ..forged };
        let claims = Slots::from([("1".into(), vec![forged, ended(u32::MAX, 7, 9_500), ended(u32::MAX, 7, 10_000)])]);
        let mut plan = Plan::default();
        let slot = Slot { slot: "1".into(), attempt: u32::MAX, of: 0 };
        restore(Now { ms: 10_050, wall: 0 }, 7, vec![slot], &claims, &mut plan);
        assert!(matches!(plan.waits.get("1"), Some(Wait::BackOff { times: 2, .. })), "{:?}", plan.waits);
    }

    #[test]
    fn a_task_stopped_as_unwanted_has_no_last_revision() {
        let was = |entries: &[ClaimEntry]| was_up_as(&ServiceSpec::default(), entries, |_| false);
        let mut last = ended(2, 8, 0);
        assert_eq!(was(&[ended(1, 7, 0), last.clone()]), Some(8));
        assert_eq!(was(&[ended(1, 7, 9), last.clone()]), Some(7), "it outlived the later attempt");
        let reason = Some(StopReason::Unwanted.words().to_string());
        last.claim = Arc::new(Claim { state: ClaimState::Stopped, reason, ..Claim::clone(&last.claim) });
        assert_eq!(was(&[ended(1, 7, 0), last]), None);
        assert_eq!(was(&[]), None);
    }

    #[test]
    fn a_lost_claim_gives_the_last_revision_unless_another_took_over() {
        let with = |entry: ClaimEntry, claim: Claim| ClaimEntry { claim: Arc::new(claim), ..entry };
        for (ran_ms, is_lost, revision) in [(15_000, true, 7), (3_600_000, true, 8), (3_600_000, false, 7)] {
            let (first, next) = (ended(1, 7, 0), ended(2, 8, ran_ms));
            let runs = Claim { state: ClaimState::Running, ended_at: None, ..Claim::clone(&first.claim) };
            let ran = Claim { started_at: Some(0), ..Claim::clone(&next.claim) };
            let entries = [with(first, runs), with(next, ran)];
            let was = was_up_as(&ServiceSpec::default(), &entries, |_| is_lost);
            assert_eq!(was, Some(revision), "{ran_ms} {is_lost}");
        }
    }
}

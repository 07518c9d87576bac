//! Lets the tasks that work stop last, when a service is scaled down, drained or updated.
//!
//! A slot's number is its identity, so scaling down always keeps the lowest slots. While one of those does not work, a
//! working task of a higher slot keeps running as its *stand-in*.

use std::collections::BTreeSet;

use super::{ClusterState, Pass, Plan, Work};
use crate::base::ids::ClaimId;
use crate::base::order::OrderBy;
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::rollout::{MONITOR_MS, Phase};
use crate::model::{ClaimState, Health, Mode};
use crate::steward::failures::has_failed;
use crate::steward::readiness::Readiness;
use crate::steward::rollout::{self, Probation};
use crate::steward::slot::{FORCE_POLL_MS, loss_of, restore, serves};
use crate::wire::StopReason;

/// Whether the service has a working task on a draining machine whose successors fail.
///
/// If no machine has room for another attempt, only a failure during the present wait counts. The drain then goes on as
/// it does in any full cluster.
pub(super) fn is_drain_held_up(
    now: Now,
    work: &Work<'_>,
    claims: &Slots,
    cluster: &impl ClusterState,
    readiness: &Readiness,
) -> bool {
    if !work.watch.is_followed() || !work.spec.may_overlap() {
        return false;
    }

    let since_ms = if readiness.unplaced { work.watch.follows_since(now) } else { 0 };
    claims.values().any(|entries| {
        let has_failed_successor = |task: &ClaimEntry| {
            let mut later = entries.iter().filter(|entry| entry.claim.attempt > task.claim.attempt);
            later.any(|entry| has_failed(entry) && entry.ended_ms >= since_ms)
        };
        let is_held = |task: &ClaimEntry| cluster.loss(&task.owner, 0) == Loss::No && cluster.holds_drain(&task.owner);
        entries.iter().any(|task| serves(task) && has_failed_successor(task) && is_held(task))
    })
}

impl<C: ClusterState> Pass<'_, C> {
    /// Takes the stand-ins out of the planned stops, and returns whether there are any. `own` lists the kept slots.
    pub(super) fn keep_stand_ins(&self, own: &[String], plan: &mut Plan) -> bool {
        let Work { spec, revision, .. } = *self.work;
        let is_server = spec.mode == Mode::Replicated && !spec.is_batch() && !spec.gang && spec.guard().is_none();
        if plan.stop.is_empty() || !is_server || self.readiness.unchecked || self.readiness.scales_down_by_slot {
            return false;
        }

        let mut candidates = Vec::new();
        for (slot, entries) in self.claims {
            let Some(number) = slot.parse::<u32>().ok().filter(|number| *number > spec.replicas) else { continue };
            let Some(entry) = entries.iter().find(|entry| self.serves_now(entry)) else { continue };

            // A forced drain does not wait for a stand-in.
            let is_leaving = self.cluster.draining(&entry.owner);
            if !is_leaving || self.cluster.holds_drain(&entry.owner) {
                let is_new = entry.claim.revision == revision;
                candidates.push(((follows_failure(entry, entries), is_new, is_leaving, number), entry.claim.id));
            }
        }
        if candidates.is_empty() {
            return false;
        }

        let is_updating = candidates.iter().any(|((_, is_new, ..), _)| !*is_new);
        let broken = own.iter().filter(|slot| self.needs_stand_in(slot, is_updating, plan)).count();

        // The tasks with the best record come first.
        candidates.order_by_key(|(rank, _)| *rank);
        let stand_ins: BTreeSet<ClaimId> = candidates.iter().take(broken).map(|(_, claim)| *claim).collect();
        plan.stop.retain(|(_, claim, _)| !stand_ins.contains(claim));

        // A drain that is held up can be forced at any time.
        if candidates.iter().take(broken).any(|((_, _, is_leaving, _), _)| *is_leaving) {
            plan.look(self.now.ms.saturating_add(FORCE_POLL_MS));
        }
        !stand_ins.is_empty()
    }

    /// Whether a kept slot does not work. With `is_updating`, the current revision has yet to prove itself.
    fn needs_stand_in(&self, slot: &str, is_updating: bool, plan: &mut Plan) -> bool {
        let Work { spec, revision, outcomes, .. } = *self.work;
        let entries = self.entries(slot);
        if outcomes.get(slot).is_some_and(|outcome| outcome.revision == revision && outcome.exit_code == Some(0)) {
            return false;
        }

        let mut due_ms = None;
        for entry in entries.iter().filter(|entry| self.serves_now(entry)) {
            // Only a doubtful task has to be stable, so that scaling a healthy service down takes no time.
            let is_doubtful = follows_failure(entry, entries) || (is_updating && entry.claim.revision == revision);
            let stable_ms = self.readiness.stable_ms(entry, spec.stable_after_ms());
            if !is_doubtful || stable_ms <= self.now.ms {
                return false;
            }
            due_ms = Some(stable_ms);
        }
        if let Some(due_ms) = due_ms {
            plan.look(due_ms);
            return true;
        }

        // A slot that only lacks room may need that of the surplus tasks.
        let is_empty = !entries.iter().any(|entry| self.is_open(entry));
        let has_crashed = entries.iter().max_by_key(|entry| entry.claim.attempt).is_some_and(has_failed);
        has_crashed || !is_empty || !self.readiness.unplaced
    }

    /// Returns the broken slots of a halted rollout to the previous revision, so that their stand-ins can stop.
    pub(super) fn restore_broken_slots(&self, own: &[String], plan: &mut Plan) {
        let revision = self.work.revision;
        let Some(progress) = &plan.progress else { return };
        let is_halted = progress.to == revision && matches!(progress.phase, Phase::Failed | Phase::Paused);
        let former = progress.from;
        if !is_halted || former == revision || plan.gated {
            return;
        }

        // An unhealthy task would keep its slot forever.
        for entry in own.iter().flat_map(|slot| self.entries(slot)) {
            let is_unhealthy = entry.claim.state == ClaimState::Running && entry.claim.health == Health::Unhealthy;
            if is_unhealthy && entry.claim.revision == revision && self.is_open(entry) {
                plan.stop.push((entry.owner, entry.claim.id, StopReason::Unwanted));
            }
        }

        let is_empty = |slot: &str| !self.entries(slot).iter().any(|entry| self.is_open(entry));
        let empty = plan.missing.extract_if(.., |slot| slot.of == 0 && is_empty(&slot.slot)).collect();
        restore(self.now, former, empty, self.claims, plan);
    }

    /// How long a task of the current revision is monitored, in ms.
    fn monitor_ms(&self) -> u64 {
        match &self.work.spec.rollout.rollback {
            Some(pace) if self.is_rollback() => pace.monitor_ms,
            _ => self.work.spec.stable_after_ms(),
        }
    }

    /// How long a successor must have been ready before the working task of its slot stops, in ms.
    pub(super) fn handover_ms(&self) -> u64 {
        // In a rollout, the successor gets its sidecars only after the old task has ended. During a wait, it would get
        // traffic without them, and a good release that needs them would fail.
        if self.readiness.has_sidecars {
            return 0;
        }

        // The tasks that a rollback replaces may answer with errors, so they must not stay for minutes.
        if self.is_rollback() { self.monitor_ms().min(MONITOR_MS) } else { self.monitor_ms() }
    }

    /// Whether the rollout has stopped, and its revision may have exceeded the limit on 5xx responses.
    pub(super) fn is_erring(&self) -> bool {
        let Work { spec, revision, progress, .. } = *self.work;
        let halted = progress.filter(|held| held.to == revision && matches!(held.phase, Phase::Failed | Phase::Paused));
        let Some(halted) = halted else { return false };

        // A new steward has not seen the errors, so it takes any failure of such a rollout for them.
        let pauses_on_errors = spec.options().error_limit.is_some_and(|limit| limit.pause);
        self.readiness.errors.is_some() || (pauses_on_errors && halted.reason.is_some() && !halted.back)
    }

    fn is_rollback(&self) -> bool {
        let Work { spec, revision, order, progress, .. } = *self.work;
        rollout::is_rollback(spec, revision, order, progress)
    }

    /// Sums up how far the running tasks of the current revision are from being stable.
    pub(super) fn probation(&self, own: &[String]) -> Probation {
        let Work { spec, revision, .. } = *self.work;
        if spec.is_batch() {
            return Probation::default();
        }

        let period_ms = self.monitor_ms();
        let mut probation = Probation { period_ms, ..Probation::default() };
        for slot in own {
            let open = || self.entries(slot).iter().filter(|entry| self.is_open(entry));
            let new =
                open().filter(|entry| entry.claim.revision == revision && entry.claim.state == ClaimState::Running);
            let stable_ms =
                new.clone().filter(|entry| serves(entry)).map(|entry| self.readiness.stable_ms(entry, period_ms));

            match stable_ms.min() {
                Some(stable_ms) if stable_ms <= self.now.ms => probation.stable += 1,
                Some(stable_ms) => {
                    probation.unstable += 1;
                    probation.next_ms = Some(probation.next_ms.map_or(stable_ms, |next_ms| next_ms.min(stable_ms)));
                }
                None => {
                    // A task that starts beside another one already counts as a slot in transition.
                    let is_alone = open().count() == 1;
                    let is_unready = new.clone().any(|entry| is_alone || entry.claim.health == Health::Unhealthy);
                    probation.unstable += u32::from(is_unready);
                }
            }
        }
        probation
    }

    /// Whether a claim has not ended, and is not lost.
    fn is_open(&self, entry: &ClaimEntry) -> bool {
        !entry.claim.state.has_ended() && loss_of(self.cluster, self.work.spec, &entry.owner) != Loss::Lost
    }

    /// Whether a task serves on a machine that is up.
    fn serves_now(&self, entry: &ClaimEntry) -> bool {
        serves(entry) && self.cluster.loss(&entry.owner, 0) == Loss::No
    }
}

/// Whether the attempt before a task had the same revision, and failed.
fn follows_failure(task: &ClaimEntry, entries: &[ClaimEntry]) -> bool {
    let earlier = entries.iter().filter(|entry| entry.claim.attempt < task.claim.attempt);
    let previous = earlier.max_by_key(|entry| entry.claim.attempt);
    previous.is_some_and(|previous| previous.claim.revision == task.claim.revision && has_failed(previous))
}

//! Reconciles one service: compares its desired state with its claims and returns a plan. This is a pure function of
//! the ledger.
//!
//! A pass evaluates the service's own slots, then those of its runs, and stops the claims that belong to neither.
//! `revision` then decides which outdated tasks to replace. `working` keeps the tasks that work until others do.
//! `retries` adds the retried tasks of runs. In debug builds, `invariants` checks the finished plan.

#[cfg(debug_assertions)]
mod invariants;
mod retries;
mod revision;
mod working;

use std::collections::{BTreeMap, BTreeSet};

use super::cron::{self, Due};
use super::overlap::RequestedRuns;
use super::readiness::Readiness;
use super::rollout::RolloutTimers;
use super::run::Job;
use super::slot::{Outdated, SlotContext, SlotStatus, end, loss_of, unwanted};
use super::surplus::stop_surplus;
use super::{array, gang, gang_end, ordered, reopen, retry, rounds};
use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::rollout::Progress;
use crate::model::{Claim, ClaimState, Mode, Outcome, RequestedRun, RolloutRequest, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// The cluster state that reconciliation needs in addition to the claims.
pub trait ClusterState {
    /// Whether a machine counts as lost for tasks with this replacement delay.
    fn loss(&self, machine: &PeerId, lost_after_ms: u64) -> Loss;
    /// The part of the cluster's tolerance that is left when a machine is marked down, in ms.
    fn patience_ms(&self, _machine: &PeerId) -> u64 {
        0
    }
    /// Whether all observers of a machine found it unreachable.
    fn unreachable(&self, _machine: &PeerId) -> bool {
        false
    }
    /// The time until which to wait for a machine that was switched off, in monotonic ms.
    fn awaited(&self, machine: &PeerId) -> Option<u64>;
    /// Whether the task is being moved, so that this claim must stop once another one runs.
    fn gives_way(&self, claim: &Claim) -> bool;
    /// Whether a claim is on a different machine than its volumes.
    fn astray(&self, machine: &PeerId, claim: &Claim) -> bool;
    /// Whether a claim's machine is no longer the primary of its block volume, so that the task cannot write.
    fn fenced(&self, _machine: &PeerId, _claim: &Claim) -> bool {
        false
    }
    /// Whether the drain of a machine lets a service's tasks run to their end.
    fn lets_finish(&self, _machine: &PeerId, _spec: &ServiceSpec) -> bool {
        false
    }
    /// Whether the drain of a machine keeps a working task until its successor is stable, however long that takes.
    fn holds_drain(&self, _machine: &PeerId) -> bool {
        false
    }
    /// Whether a machine is draining.
    fn draining(&self, machine: &PeerId) -> bool;
}

/// The desired state of one service, and its context other than claims.
#[derive(Clone, Copy)]
pub struct Work<'a> {
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    pub outcomes: &'a BTreeMap<String, Outcome>,
    /// The runs that users requested.
    pub runs: Option<&'a BTreeMap<String, RequestedRun>>,
    /// For a schedule, the time up to which everything is settled, in ms since the Unix epoch.
    pub cursor: u64,
    /// A description of the unmet dependency, if the service has not started yet.
    pub gate: Option<&'a str>,
    /// For a global service, the machine of each slot.
    pub machines: Option<&'a BTreeMap<String, PeerId>>,
    /// The slots that have an auction or award in progress.
    pub given: &'a BTreeSet<String>,
    pub order: Option<&'a RolloutRequest>,
    pub progress: Option<&'a Progress>,
    pub watch: RolloutTimers,
}

/// The actions to take for one service.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The claims to stop.
    pub stop: Vec<(PeerId, ClaimId, StopReason)>,
    /// The tasks whose replacement must be prepared, or stay prepared, so that they can be stopped.
    pub prepare: Vec<Outdated>,
    /// The slots that have no claim and can be auctioned now.
    pub missing: Vec<Slot>,
    /// Whether the missing slots must be placed all together or not at all.
    pub together: bool,
    /// An earlier revision, and the slots to restore at it because the rollout is paused or cannot begin.
    pub former: (u64, Vec<Slot>),
    /// Whether the current revision is waiting for a dependency.
    pub gated: bool,
    /// The gang members that can start, because all members are accepted.
    pub go: Vec<(PeerId, ClaimId)>,
    /// The outcomes of finished tasks that are not in the document yet.
    pub outcomes: Vec<Outcome>,
    /// When to reconcile again if nothing changes, in monotonic ms.
    pub look_ms: Option<u64>,
    /// The number of duplicate live claims.
    pub overlaps: u32,
    /// Whether some task is waiting for a replacement that is missing or not ready.
    pub follows: bool,
    /// The reason why each unclaimed slot is not auctioned yet.
    pub waits: BTreeMap<String, Wait>,
    /// The state of the service's schedule.
    pub due: Option<Due>,
    /// The scheduled runs that ran twice.
    pub twice: Vec<String>,
    /// The rollout progress. `watch` holds this steward's timers for it.
    pub progress: Option<Progress>,
    pub watch: RolloutTimers,
    /// The revision to roll back to.
    pub revert: Option<u64>,
}

/// The reason why an unclaimed slot is not auctioned yet. Times are in monotonic ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Its machine is down and has until then to return.
    Lost { machine: PeerId, until_ms: u64 },
    /// The mass-failure guard holds back the replacement. Without a time, it does so until members return.
    Held { machine: PeerId, until_ms: Option<u64> },
    /// Its machine was switched off together with this one, and has until then to return.
    SwitchedOff { machine: PeerId, until_ms: u64 },
    /// The task exited soon after its start this many times in a row.
    BackOff { times: u32, until_ms: u64 },
    /// The service is waiting for a dependency.
    Depends(String),
    /// The service has reached its parallelism limit.
    Turn,
}

impl Plan {
    /// Asks for the next pass no later than `ms`.
    pub(crate) fn look(&mut self, ms: u64) {
        self.look_ms = Some(self.look_ms.map_or(ms, |earlier| earlier.min(ms)));
    }
}

/// Compares a service's desired state with the claims of its slots. `work` is `None` if the service or its app was
/// removed. The plan assumes that every replacement can start.
pub fn reconcile(now: Now, work: Option<Work<'_>>, claims: &Slots, cluster: &impl ClusterState) -> Plan {
    reconcile_with(now, work, claims, cluster, &Readiness::unchecked())
}

/// Like [`reconcile`], but stops an outdated task only if `readiness` shows that its replacement can start.
pub(crate) fn reconcile_with(
    now: Now,
    work: Option<Work<'_>>,
    claims: &Slots,
    cluster: &impl ClusterState,
    readiness: &Readiness,
) -> Plan {
    let mut plan = Plan::default();
    let Some(mut work) = work else {
        unwanted(claims.values().flatten(), &mut plan);
        return plan;
    };
    if work.watch.is_followed() {
        work.watch.leave(now, count_leaving(claims, cluster));
    }
    let is_held_up = working::is_drain_held_up(now, &work, claims, cluster, readiness);
    work.watch.hold_up(is_held_up);
    let spec = work.spec;
    let pass = Pass { now, work: &work, claims, cluster, readiness };

    let mut own = own_slots(&work);
    own.retain(|slot| !readiness.ownerless.contains(slot));
    let last_round = rounds::last_attempt(&work, claims);
    let mut count = Count::default();
    let mut outdated = Vec::new();
    for name in &own {
        if let Some(task) = pass.reconcile_slot(name, NO_RUN, last_round, &mut count, &mut plan) {
            outdated.push(task);
        }
    }

    // Do not stop a running gang for a revision that cannot start yet.
    let gang_waits =
        spec.gang && outdated.iter().any(|task| task.why == StopReason::Outdated && !readiness.is_ready(task));
    if spec.gang && work.gate.is_none() && !gang_waits {
        pass.reconcile_gang(last_round, &mut outdated, &mut plan);
    }

    // A rollout covers only the service's own slots, so take their totals before the runs add theirs.
    let mut own_count = count;
    own_count.turns = ordered::withhold(spec, claims, cluster, &mut plan);
    own_count.turns += plan.missing.len().saturating_sub(room(spec, count.live)) as u32;
    own_count.moving -= own_count.turns;

    let run_slots = pass.reconcile_runs(&mut count, &mut plan);
    if spec.replicas == 0 && spec.is_batch() {
        let is_away = &|machine: &PeerId| loss_of(cluster, spec, machine) == Loss::Lost;
        let stopped = Job { spec, revision: work.revision, claims, outcomes: Some(work.outcomes), is_away };
        plan.outcomes.extend(stopped.unrecorded_outcomes());
    }

    let wanted: BTreeSet<&str> = own.iter().chain(&run_slots).map(String::as_str).collect();
    let displaced = stop_surplus(&work, &wanted, claims, cluster, readiness, &mut plan);
    let keeps_displaced = !displaced.is_empty();
    let has_stand_ins = pass.keep_stand_ins(&own, &mut plan);

    // Displaced tasks have no slot to update, but a rollout reports why they are not replaced.
    if outdated.is_empty() && !readiness.obstacles.is_empty() {
        outdated = displaced;
    }
    pass.roll_out(&own, own_count, outdated, &mut plan);
    if has_stand_ins {
        pass.restore_broken_slots(&own, &mut plan);
    }

    if gang_waits && work.gate.is_none() {
        plan.missing.clear();
    } else if keeps_displaced && !spec.may_overlap() {
        // A task in a new slot would overlap with the displaced ones.
        plan.missing.retain(|slot| claims.contains_key(&slot.slot));
    }

    pass.time_replacements(&mut plan);
    hold_back(&work, count, &mut plan);

    #[cfg(debug_assertions)]
    invariants::assert_plan(&work, claims, &plan);
    plan
}

/// The run size of a slot that belongs to the service itself, and not to a scheduled or requested run.
const NO_RUN: u32 = 0;

/// What one pass over a service reads.
struct Pass<'a, C> {
    now: Now,
    work: &'a Work<'a>,
    claims: &'a Slots,
    cluster: &'a C,
    readiness: &'a Readiness,
}

/// Totals over a service's slots.
#[derive(Clone, Copy, Default)]
struct Count {
    serving: u32,
    /// Slots in transition: their task is missing, starting, stopping or being replaced.
    moving: u32,
    /// Tasks that have a claim.
    live: u32,
    finished: u32,
    /// Tasks that wait for the parallelism limit or for an earlier replica. They count as neither desired nor in
    /// transition.
    turns: u32,
}

impl Count {
    /// Counts a slot that has its outcome. A server that has failed for good holds a rollout up, as one that keeps
    /// crashing does.
    fn add_ended(&mut self, spec: &ServiceSpec, exit_code: Option<i32>) {
        if spec.is_ending_server() && exit_code != Some(0) {
            self.moving += 1;
        } else {
            self.finished += 1;
        }
    }

    fn add_live(&mut self, serves: bool) {
        self.live += 1;
        if serves {
            self.serving += 1;
        }
    }
}

impl<C: ClusterState> Pass<'_, C> {
    /// The claims of a slot.
    fn entries(&self, slot: &str) -> &[ClaimEntry] {
        self.claims.get(slot).map_or(&[][..], Vec::as_slice)
    }

    /// Reconciles one slot, and returns its task if that still needs a replacement.
    ///
    /// `run_size` is the size of the slot's run, which newer revisions do not affect, or [`NO_RUN`]. For a gang that
    /// runs in rounds, no attempt up to `last_round` finishes or delays the slot.
    fn reconcile_slot(
        &self,
        name: &str,
        run_size: u32,
        last_round: Option<u32>,
        count: &mut Count,
        plan: &mut Plan,
    ) -> Option<Outdated> {
        let Pass { now, work, cluster, readiness, .. } = *self;
        let Work { spec, revision, .. } = *work;
        let any_revision = run_size != NO_RUN;
        let entries = self.entries(name);
        let outcome = work.outcomes.get(name);
        let machine = work.machines.and_then(|machines| machines.get(name)).copied();

        // After a retry, an earlier attempt neither has the slot nor finishes it, even if its machine returns.
        let retried = outcome.filter(|outcome| retry::is_retry(outcome)).map(|held| retry::split(held, entries));
        let entries = retried.as_ref().map_or(entries, |(_, later)| later.as_slice());
        if let Some((withdrawn, _)) = &retried {
            end(withdrawn, StopReason::Duplicate, plan);
        } else if let Some(outcome) = outcome {
            let is_current = any_revision || outcome.revision == revision;
            // An outcome from another machine with the same name, such as before a reinstall, does not count here.
            let is_elsewhere = machine.is_some() && outcome.machine.is_some() && outcome.machine != machine;
            if is_current && !is_elsewhere {
                // A run keeps its result, whatever the service has become since.
                let withdrawal = if any_revision { None } else { reopen::withdrawal(spec, outcome, entries) };
                if let Some(withdrawal) = withdrawal {
                    plan.outcomes.push(withdrawal);
                    plan.look(now.ms + reopen::LOOK_MS);
                    count.moving += 1;
                    return None;
                }

                count.add_ended(spec, outcome.exit_code);
                end(entries, if outcome.is_cancelled() { StopReason::Unwanted } else { StopReason::Duplicate }, plan);
                return None;
            }
            if !is_current {
                plan.outcomes.extend(reopen::of_earlier_revision(spec, outcome));
            }
        }

        let floor = last_round.unwrap_or(outcome.map_or(0, |outcome| outcome.attempt));
        let overdue = work.watch.overdue_ms(spec).is_some_and(|due_ms| due_ms <= now.ms);
        let context = SlotContext {
            now,
            spec,
            revision,
            any_revision,
            floor,
            of: run_size,
            machine,
            overdue,
            // Only a slot with several claims has a handover.
            handover_ms: if entries.len() > 1 { self.handover_ms() } else { 0 },
            is_erring: self.is_erring(),
            cluster,
            readiness,
        };

        match context.evaluate(name, entries, plan) {
            SlotStatus::Runs { serves, outdated } => {
                count.add_live(serves);
                let is_being_replaced = outdated.is_some() && work.given.contains(name);
                if !is_being_replaced {
                    return outdated;
                }
                count.moving += 1;
            }
            SlotStatus::Waits { serves } => {
                count.add_live(serves);
                count.moving += 1;
            }
            SlotStatus::Missing(attempt) => {
                count.moving += 1;
                if work.given.contains(name) {
                    count.live += 1;
                } else {
                    plan.missing.push(Slot { slot: name.to_string(), attempt, of: run_size });
                }
            }
            SlotStatus::Finished => count.add_ended(spec, plan.outcomes.last().and_then(|last| last.exit_code)),
        }
        None
    }

    /// Plans a gang as a whole. The tasks that this stops are removed from `outdated`.
    fn reconcile_gang(&self, last_round: Option<u32>, outdated: &mut Vec<Outdated>, plan: &mut Plan) {
        let Pass { now, work, claims, cluster, .. } = *self;
        let spec = work.spec;
        let loss = |entry: &ClaimEntry| loss_of(cluster, spec, &entry.owner);

        if last_round.is_none() && gang_end::plan(work, claims, loss, plan) {
            return outdated.clear();
        }

        let mut remaining: Vec<_> = outdated.iter().map(|task| (task.owner, task.claim, task.why)).collect();
        if last_round.is_none() {
            // A gang that is retried must be assembled again.
            let later = retry::without_withdrawn(claims, work.outcomes);
            gang::plan_gang(
                spec,
                later.as_ref().unwrap_or(claims),
                work.given,
                work.outcomes,
                loss,
                &mut remaining,
                plan,
            );
        } else if !gang::stop_outdated(&mut remaining, plan) {
            rounds::plan(now, work, claims, loss, plan);
        }

        outdated.retain(|task| remaining.iter().any(|(_, claim, _)| *claim == task.claim));
    }

    /// Reconciles the scheduled and the requested runs, and returns their slots.
    fn reconcile_runs(&self, count: &mut Count, plan: &mut Plan) -> Vec<String> {
        let Pass { now, work, claims, cluster, .. } = *self;
        let Work { spec, revision, .. } = *work;
        let is_lost = |machine: &PeerId| loss_of(cluster, spec, machine) == Loss::Lost;
        let mut slots = requested_slots(work);
        let mut requested = RequestedRuns::new(now, spec, work.runs, |slot| work.outcomes.get(slot), claims);
        let turn = self.readiness.turn.as_ref();
        if let Some(turn) = turn {
            requested = requested.within(&turn.requests);
        }

        let mut scheduled = None;
        if let Some(schedule) = &spec.schedule {
            // A run from before a change of the schedule is no longer due, but can still be cancelled.
            requested.note_cancellations(work.outcomes.values());
            requested.cancelled.keys().for_each(|slot| end(self.entries(slot), StopReason::Unwanted, plan));

            let due = match turn {
                Some(turn) => turn.due.clone(),
                None => cron::due_beside(now, spec, schedule, work.cursor, (claims, &requested), is_lost),
            };
            self.follow_schedule(&due, count, plan);
            slots.extend(due.run.iter().chain(&due.replaced).flat_map(|instant| due.slots(*instant, spec)));
            scheduled = Some(due);
        }

        for (run, request) in work.runs.into_iter().flatten() {
            for name in array::slots(Some(run), request.size).filter(|name| !self.is_retried(name)) {
                self.reconcile_slot(&name, request.size, None, count, plan);
            }
        }
        slots.extend(self.reconcile_retries(scheduled.as_ref(), count, plan));

        // The schedule's overlap policy also covers the requested runs.
        if let Some(due) = scheduled {
            requested.apply((spec, revision), &due, (claims, work.given), is_lost, plan);
            plan.due = Some(due);
        }
        if let Some(turn) = turn {
            turn.withhold(plan);
        }
        slots
    }

    /// Reconciles the runs of a schedule like any batch tasks, except that the cursor replaces their outcomes.
    fn follow_schedule(&self, due: &Due, count: &mut Count, plan: &mut Plan) {
        let now = self.now;
        let spec = self.work.spec;

        let outcomes_before = plan.outcomes.len();
        for instant in &due.run {
            let run_size = due.size(*instant, spec);
            for name in due.slots(*instant, spec).into_iter().filter(|name| !self.is_retried(name)) {
                self.reconcile_slot(&name, run_size, None, count, plan);
            }
        }
        plan.outcomes.truncate(outcomes_before);

        for name in due.replaced.iter().flat_map(|instant| due.slots(*instant, spec)) {
            end(self.entries(&name), StopReason::Replaced, plan);
        }
        if !due.replaced.is_empty() {
            // The next run starts only after the replaced one has ended.
            plan.missing.clear();
        }

        let has_finished =
            |entry: &&ClaimEntry| entry.claim.state == ClaimState::Exited && spec.finishes(entry.claim.exit_code);
        for (name, entries) in self.claims.iter().filter(|(name, _)| !self.is_retried(name)) {
            let finished = entries.iter().filter(has_finished).count();
            // A scheduled task that has an outcome may have been retried.
            if finished > 1 && array::instant(name).is_some() && !self.work.outcomes.contains_key(name) {
                plan.twice.push(name.clone());
            }
            // Once a task of a run has finished, stop any duplicates.
            if finished > 0 {
                end(entries, StopReason::Duplicate, plan);
            }
        }

        if let Some(next) = due.next {
            let wait_ms = next.saturating_sub(now.wall).max(1);
            plan.look(now.ms.saturating_add(wait_ms));
        }
    }

    /// Starts, continues or clears the timer of the tasks that wait for their replacements.
    fn time_replacements(&self, plan: &mut Plan) {
        let Pass { now, work, claims, cluster, .. } = *self;

        if plan.follows {
            plan.watch.follow(Some(work.watch.follows_since(now)));
            // If the wait had begun before this pass, the leaving tasks were counted at its start.
            if !work.watch.is_followed() {
                plan.watch.leave(now, count_leaving(claims, cluster));
            }
        } else {
            plan.watch.follow(None);
        }

        // No event marks the end of this wait, so ask to be woken for it.
        if let Some(due_ms) = plan.watch.overdue_ms(work.spec)
            && now.ms < due_ms
        {
            plan.look(due_ms);
        }
    }
}

/// The number of tasks on draining machines that have not begun to stop.
fn count_leaving(claims: &Slots, cluster: &impl ClusterState) -> u32 {
    let is_leaving = |entry: &&ClaimEntry| entry.claim.state < ClaimState::Stopping && cluster.draining(&entry.owner);
    claims.values().flatten().filter(is_leaving).count() as u32
}

/// The service's own slots, excluding those of scheduled and requested runs.
fn own_slots(work: &Work<'_>) -> Vec<String> {
    match (work.spec.mode, work.machines) {
        (Mode::Global, machines) => machines.into_iter().flat_map(BTreeMap::keys).cloned().collect(),
        _ if work.spec.schedule.is_some() => Vec::new(),
        _ => array::slots(None, work.spec.replicas).collect(),
    }
}

/// The slots of requested runs.
fn requested_slots(work: &Work<'_>) -> Vec<String> {
    let runs = work.runs.into_iter().flatten();
    runs.flat_map(|(run, request)| array::slots(Some(run), request.size)).collect()
}

/// The number of tasks that can start in addition to `live` ones under the parallelism limit. A gang always starts
/// whole.
fn room(spec: &ServiceSpec, live: u32) -> usize {
    match spec.batch.parallelism {
        limit if limit > 0 && spec.is_batch() && !spec.gang => limit.saturating_sub(live) as usize,
        _ => usize::MAX,
    }
}

/// Withholds the slots that wait for a dependency or for the parallelism limit.
fn hold_back(work: &Work<'_>, count: Count, plan: &mut Plan) {
    if let Some(gate) = work.gate {
        for slot in std::mem::take(&mut plan.missing) {
            plan.waits.insert(slot.slot, Wait::Depends(gate.to_string()));
        }
    }

    let restored = plan.former.1.len() as u32;
    let room = room(work.spec, count.live + restored);
    for slot in plan.missing.split_off(room.min(plan.missing.len())) {
        plan.waits.insert(slot.slot, Wait::Turn);
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::ClusterState as Sight;

#[cfg(test)]
mod tests;

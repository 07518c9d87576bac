//! Reconciles one service: compares its desired state with its claims and returns a plan. This is a pure function of
//! the ledger.

use std::collections::{BTreeMap, BTreeSet};

use super::cron::{self, Due};
use super::overlap::RequestedRuns;
use super::readiness::Readiness;
use super::rollout::{self, RolloutInput, RolloutTimers};
use super::slot::{
    Outdated, SlotContext, SlotStatus, did_well, end, has_worked, loss_of, restore, serves, unwanted, was_up_as,
};
use super::surplus::stop_surplus;
use super::{array, gang, ordered, rounds};
use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::rollout::Progress;
use crate::model::{Claim, ClaimState, Mode, Outcome, RequestedRun, RolloutRequest, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// The number of consecutive attempts after which a new revision counts as bad when no old task is left. With back-off,
/// this takes about 25 s.
const TRIES: u32 = 9;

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
    pub(crate) fn look(&mut self, ms: u64) {
        self.look_ms = Some(self.look_ms.map_or(ms, |held| held.min(ms)));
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
    let Some(work) = work else {
        unwanted(claims.values().flatten(), &mut plan);
        return plan;
    };
    let leaving = || {
        let stays_on = |entry: &&ClaimEntry| entry.claim.state < ClaimState::Stopping;
        claims.values().flatten().filter(stays_on).filter(|entry| cluster.draining(&entry.owner)).count() as u32
    };
    let mut work = work;
    if work.watch.is_followed() {
        work.watch.leave(now, leaving());
    }
    let Work { spec, revision, .. } = work;
    let own = own_slots(&work);
    let mut count = Count::default();
    let mut outdated = Vec::new();
    let last_round = rounds::last_attempt(&work, claims);
    for name in &own {
        reconcile_slot(now, &work, name, (0, last_round), claims, cluster, &mut plan, &mut count, &mut outdated);
    }
    // Do not stop a running gang for a revision that cannot start yet.
    let is_old = |one: &&Outdated| one.why == StopReason::Outdated;
    let gang_waits = spec.gang && outdated.iter().filter(is_old).any(|one| !readiness.is_ready(one));
    if spec.gang && work.gate.is_none() && !gang_waits {
        let finished = |slot: &str| work.outcomes.get(slot).is_some_and(|outcome| outcome.revision == revision);
        let loss = |entry: &ClaimEntry| super::slot::loss_of(cluster, spec, &entry.owner);
        let mut leaving = outdated.iter().map(|one| (one.owner, one.claim, one.why)).collect();
        if last_round.is_none() {
            gang::plan_gang(spec, claims, work.given, finished, loss, &mut leaving, &mut plan);
        } else if !gang::stop_outdated(&mut leaving, &mut plan) {
            rounds::plan(now, &work, claims, loss, &mut plan);
        }
        outdated.retain(|one| leaving.iter().any(|(_, claim, _)| *claim == one.claim));
    }
    let mut of_own = count;
    of_own.turns = ordered::withhold(spec, claims, cluster, &mut plan);
    of_own.turns += plan.missing.len().saturating_sub(room(spec, count.live)) as u32;
    of_own.moving -= of_own.turns;
    let mut others = requested_slots(&work);
    let is_lost = |machine: &PeerId| super::slot::loss_of(cluster, spec, machine) == Loss::Lost;
    let requested = RequestedRuns::new(now, spec, work.runs, |slot| work.outcomes.get(slot), claims);
    if let Some(schedule) = &spec.schedule {
        let due = cron::due_beside(now, spec, schedule, work.cursor, (claims, &requested), is_lost);
        follow_schedule(now, &work, &due, claims, cluster, &mut plan, &mut count);
        others.extend(due.run.iter().chain(&due.replaced).flat_map(|instant| due.slots(*instant, spec)));
        plan.due = Some(due);
    }
    for (run, asked) in work.runs.into_iter().flatten() {
        for name in array::slots(Some(run), asked.size) {
            reconcile_slot(
                now,
                &work,
                &name,
                (asked.size, None),
                claims,
                cluster,
                &mut plan,
                &mut count,
                &mut Vec::new(),
            );
        }
    }
    if let Some(due) = plan.due.take() {
        requested.apply((spec, revision), &due, (claims, work.given), is_lost, &mut plan);
        plan.due = Some(due);
    }
    let wanted: BTreeSet<&str> = own.iter().map(String::as_str).chain(others.iter().map(String::as_str)).collect();
    let displaced = stop_surplus(&work, &wanted, claims, cluster, readiness, &mut plan);
    let keeps_displaced = !displaced.is_empty();
    // Displaced tasks have no slot to update, but a rollout reports why they are not replaced.
    if outdated.is_empty() && !readiness.obstacles.is_empty() {
        outdated = displaced;
    }
    change(now, &work, &own, of_own, outdated, claims, cluster, readiness, &mut plan);
    if gang_waits && work.gate.is_none() {
        plan.missing.clear();
    } else if keeps_displaced && !spec.may_overlap() {
        plan.missing.retain(|slot| claims.contains_key(&slot.slot));
    }
    plan.watch.follow(plan.follows.then(|| work.watch.follows_since(now)));
    if plan.follows && !work.watch.is_followed() {
        plan.watch.leave(now, leaving());
    }
    plan.watch.overdue_ms(spec).filter(|due| now.ms < *due).into_iter().for_each(|due| plan.look(due));
    hold_back(&work, count, &mut plan);
    plan
}

/// Totals over a service's slots.
#[derive(Clone, Copy, Default)]
struct Count {
    serving: u32,
    moving: u32,
    /// Tasks that have a claim.
    live: u32,
    finished: u32,
    /// Tasks that wait for the parallelism limit or for an earlier replica. They count as neither desired nor in
    /// transition.
    turns: u32,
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
    runs.flat_map(|(run, asked)| array::slots(Some(run), asked.size)).collect()
}

/// Reconciles one slot. `of` is the size of the slot's run, which newer revisions do not affect, or 0 for one of the
/// service's own slots. For a gang that runs in rounds, no attempt up to `last_round` finishes or delays the slot.
#[allow(clippy::too_many_arguments)]
fn reconcile_slot(
    now: Now,
    work: &Work<'_>,
    name: &str,
    (of, last_round): (u32, Option<u32>),
    claims: &Slots,
    cluster: &impl ClusterState,
    plan: &mut Plan,
    count: &mut Count,
    outdated: &mut Vec<Outdated>,
) {
    let Work { spec, revision, .. } = *work;
    let apart = of > 0;
    let entries = claims.get(name).map_or(&[][..], Vec::as_slice);
    let outcome = work.outcomes.get(name);
    let machine = work.machines.and_then(|machines| machines.get(name)).copied();
    // An outcome from another machine with the same name, such as before a reinstall, does not count for this one.
    let is_elsewhere = |outcome: &Outcome| machine.is_some() && outcome.machine.is_some() && outcome.machine != machine;
    if outcome.is_some_and(|outcome| (apart || outcome.revision == revision) && !is_elsewhere(outcome)) {
        count.finished += 1;
        return end(entries, StopReason::Duplicate, plan);
    }
    let floor = last_round.unwrap_or(outcome.map_or(0, |outcome| outcome.attempt));
    let overdue = work.watch.overdue_ms(spec).is_some_and(|due| due <= now.ms);
    let context = SlotContext { now, spec, revision, any_revision: apart, floor, of, machine, overdue, cluster };
    match context.look(name, entries, plan) {
        SlotStatus::Runs { serves, outdated: why } => {
            count.serving += u32::from(serves);
            count.live += 1;
            // A replacement is already being placed.
            match why.is_some() && work.given.contains(name) {
                true => count.moving += 1,
                false => outdated.extend(why),
            }
        }
        SlotStatus::Waits { serves } => {
            count.serving += u32::from(serves);
            count.moving += 1;
            count.live += 1;
        }
        SlotStatus::Missing(attempt) => {
            count.moving += 1;
            match work.given.contains(name) {
                true => count.live += 1,
                false => plan.missing.push(Slot { slot: name.to_string(), attempt, of }),
            }
        }
        SlotStatus::Finished => count.finished += 1,
    }
}

/// Reconciles the runs of a schedule like any batch tasks, except that the cursor replaces their outcomes.
fn follow_schedule(
    now: Now,
    work: &Work<'_>,
    due: &Due,
    claims: &Slots,
    cluster: &impl ClusterState,
    plan: &mut Plan,
    count: &mut Count,
) {
    let before = plan.outcomes.len();
    for instant in &due.run {
        let of = due.size(*instant, work.spec);
        for name in due.slots(*instant, work.spec) {
            reconcile_slot(now, work, &name, (of, None), claims, cluster, plan, count, &mut Vec::new());
        }
    }
    plan.outcomes.truncate(before);
    for name in due.replaced.iter().flat_map(|instant| due.slots(*instant, work.spec)) {
        let entries = claims.get(&name).map_or(&[][..], Vec::as_slice);
        end(entries, StopReason::Replaced, plan);
    }
    if !due.replaced.is_empty() {
        // The next run starts only after the replaced one has ended.
        plan.missing.clear();
    }
    for (name, entries) in claims {
        let ended_well =
            |entry: &&ClaimEntry| entry.claim.state == ClaimState::Exited && work.spec.finishes(entry.claim.exit_code);
        let ended = entries.iter().filter(ended_well).count();
        if ended > 1 && array::instant(name).is_some() {
            plan.twice.push(name.clone());
        }
        // Once a task of a run has finished, stop any duplicates.
        if ended > 0 {
            end(entries, StopReason::Duplicate, plan);
        }
    }
    if let Some(next) = due.next {
        plan.look(now.ms.saturating_add(next.saturating_sub(now.wall).max(1)));
    }
}

/// Advances the rollout of a newer revision over the service's own slots, `own`.
#[allow(clippy::too_many_arguments)]
fn change(
    now: Now,
    work: &Work<'_>,
    own: &[String],
    count: Count,
    outdated: Vec<Outdated>,
    claims: &Slots,
    cluster: &impl ClusterState,
    readiness: &Readiness,
    plan: &mut Plan,
) {
    let Work { spec, revision, order, progress, watch, .. } = *work;
    plan.progress = progress.cloned();
    plan.watch = watch;
    let is_on = progress.is_some_and(Progress::is_on);
    let is_lost = |entry: &ClaimEntry| loss_of(cluster, spec, &entry.owner) == Loss::Lost;
    let was = |slot: &Slot| claims.get(&slot.slot).and_then(|entries| was_up_as(spec, entries, is_lost));
    if work.gate.is_some() {
        plan.gated = true;
        // A revision that cannot start yet replaces nothing. Running tasks continue, and lost ones are restored at
        // their old revision.
        if !spec.is_batch() && !spec.gang {
            // Restore the most common revision first. Any others follow in later passes.
            let mut revisions: BTreeMap<u64, u32> = BTreeMap::new();
            plan.missing.iter().filter_map(was).for_each(|revision| *revisions.entry(revision).or_default() += 1);
            if let Some((former, _)) = revisions.into_iter().max_by_key(|(_, count)| *count) {
                let lost = plan.missing.extract_if(.., |slot| was(slot) == Some(former)).collect();
                restore(now, former, lost, claims, plan);
            }
        }
        // Tasks still leave draining machines.
        match outdated.iter().find(|one| one.why == StopReason::Draining) {
            Some(one) => match plan.watch.lets_leave(now, count.moving) {
                Ok(()) => plan.stop.push((one.owner, one.claim, one.why)),
                Err(due) => plan.look(due),
            },
            None => plan.watch.nothing_leaves(),
        }
        return;
    }
    let gone =
        if outdated.is_empty() && !is_on && count.serving == 0 { gone(work, own, claims, is_lost) } else { None };
    if outdated.is_empty() && !is_on && gone.is_none() {
        plan.watch.nothing_leaves();
        return;
    }
    let back =
        order.is_some_and(|order| order.revision == revision && order.word == crate::model::RolloutCommand::Back);
    let current = |entry: &&ClaimEntry| entry.claim.revision == revision;
    let began = rollout::began(progress, revision, now);
    let has_failed = |entries: &[ClaimEntry]| rollout::any_failed(now, spec, back, revision, began, entries);
    let displaced = || outdated.iter().filter(|one| one.why == StopReason::Unwanted);
    let wanted =
        if own.is_empty() { displaced().count() as u32 } else { own.len() as u32 - count.finished - count.turns };
    let (mut updated, mut failed) = (0, 0);
    let (mut older, mut good): (BTreeMap<u64, u32>, BTreeMap<u64, u32>) = Default::default();
    for entries in own.iter().filter_map(|slot| claims.get(slot)) {
        let last = entries.iter().map(|entry| entry.claim.attempt).max();
        // A lost machine's claim stays `running` forever, so it counts only until a later attempt exists.
        let counts = |entry: &&ClaimEntry| Some(entry.claim.attempt) == last || !is_lost(entry);
        let live = || entries.iter().filter(|entry| !entry.claim.state.has_ended()).filter(counts);
        updated += u32::from(live().any(|entry| current(&entry)));
        failed += u32::from(!spec.is_batch() && has_failed(entries));
        for entry in live().filter(|entry| !current(entry)) {
            *older.entry(entry.claim.revision).or_default() += 1;
            *good.entry(entry.claim.revision).or_default() += u32::from(serves(entry));
        }
    }
    for one in displaced() {
        let entry = claims.get(&one.slot.slot).into_iter().flatten().find(|entry| entry.claim.id == one.claim);
        entry.into_iter().for_each(|entry| *older.entry(entry.claim.revision).or_default() += 1);
    }
    let older = older.into_iter().max_by_key(|(_, count)| *count).map(|(revision, _)| revision);
    let whole = good.into_iter().find(|(_, count)| *count > 0 && *count >= wanted).map(|(revision, _)| revision);
    // Slots that a quota withholds may never run, so the rollout covers only the others.
    let counts_withheld = readiness.at_quota && !spec.is_batch() && !spec.gang;
    let withheld = own.iter().filter(|slot| counts_withheld && is_unplaced(claims.get(*slot))).count() as u32;
    let (serving, moving) = (count.serving, count.moving.saturating_sub(withheld));
    // The slots that have the new revision or are about to get it.
    let changed = (wanted as usize).saturating_sub(outdated.len() + plan.missing.len());
    let input = RolloutInput {
        now,
        spec,
        revision,
        wanted: wanted.saturating_sub(withheld),
        serving,
        moving,
        updated,
        failed,
        older,
        gone,
        whole,
        outdated,
        order,
        progress,
        watch,
    };
    let step = rollout::step_with(input, readiness, &mut plan.prepare);
    plan.stop.extend(step.stop);
    plan.missing.extend(step.follow);
    step.look_ms.into_iter().for_each(|ms| plan.look(ms));
    if let Some((former, most)) = step.restore {
        restore_former(now, work, former, (most as usize).saturating_sub(changed), was, claims, plan);
    }
    plan.missing.extend(step.start);
    (plan.progress, plan.watch, plan.revert) = (step.progress, step.watch, step.revert);
}

/// Whether a slot has no task, and did not lose its last one to a rollout or a failure.
fn is_unplaced(entries: Option<&Vec<ClaimEntry>>) -> bool {
    let entries = || entries.into_iter().flatten().map(|entry| &*entry.claim);
    let was_dropped = |claim: &Claim| {
        claim.state >= ClaimState::Preempted || StopReason::of_claim(claim) == Some(StopReason::Unwanted)
    };
    entries().all(|claim| claim.state.has_ended())
        && entries().max_by_key(|claim| claim.attempt).is_none_or(was_dropped)
}

/// The previous revision of a service whose tasks were all lost just as it changed.
///
/// No old task is left to replace, but the new revision may still need a rollback. This returns a revision only once
/// the new one has failed repeatedly and never worked, because after a power failure many things are missing only
/// briefly.
fn gone(work: &Work<'_>, own: &[String], claims: &Slots, is_lost: impl Fn(&ClaimEntry) -> bool) -> Option<u64> {
    let Work { spec, revision, progress, .. } = *work;
    if progress.is_some_and(|progress| progress.to == revision) || spec.is_batch() || spec.gang {
        return None;
    }
    let (mut tries, mut revisions) = (0, BTreeMap::<u64, u32>::new());
    for entries in own.iter().filter_map(|slot| claims.get(slot)) {
        let (new, old): (Vec<_>, Vec<_>) = entries.iter().cloned().partition(|entry| entry.claim.revision == revision);
        if new.iter().any(|entry| !is_lost(entry) && did_well(spec, entry)) {
            return None;
        }
        let last = |entries: &[ClaimEntry]| entries.iter().map(|entry| entry.claim.attempt).max().unwrap_or(0);
        tries = tries.max(last(&new).saturating_sub(last(&old)));
        let old: Vec<ClaimEntry> = old.into_iter().filter(has_worked).collect();
        was_up_as(spec, &old, &is_lost).into_iter().for_each(|was| *revisions.entry(was).or_default() += 1);
    }
    let most = revisions.into_iter().max_by_key(|(_, count)| *count);
    most.filter(|_| tries >= TRIES).map(|(revision, _)| revision)
}

/// Restores missing slots at the old revision while the rollout is paused or on its canaries. Up to `new` of them may
/// get the new revision.
fn restore_former(
    now: Now,
    work: &Work<'_>,
    former: u64,
    new: usize,
    was: impl Fn(&Slot) -> Option<u64>,
    claims: &Slots,
    plan: &mut Plan,
) {
    let Work { spec, revision, .. } = *work;
    let has_finished = |slot: &Slot| {
        let entries = claims.get(&slot.slot).into_iter().flatten();
        array::last(spec, entries.filter(|entry| entry.claim.revision == former)).is_some()
    };
    // Only slots that last ran the new revision keep it, so scaling up cannot bypass the pause. Batch tasks and gangs
    // start at the current revision unless they replace a lost task.
    let is_older = |slot: &Slot| match spec.is_batch() || spec.gang {
        true => was(slot) == Some(former) && !has_finished(slot),
        false => was(slot) != Some(revision),
    };
    let mut others: Vec<Slot> = plan.missing.extract_if(.., |slot| is_older(slot)).collect();
    let lost = others.split_off(new.saturating_sub(plan.missing.len()).min(others.len()));
    plan.missing.append(&mut others);
    restore(now, former, lost, claims, plan);
}

/// The number of tasks that can start in addition to `live` ones under the parallelism limit. A gang always starts
/// whole.
fn room(spec: &ServiceSpec, live: u32) -> usize {
    match spec.batch.parallelism {
        most if most > 0 && spec.is_batch() && !spec.gang => most.saturating_sub(live) as usize,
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
    let room = room(work.spec, count.live + plan.former.1.len() as u32);
    for slot in plan.missing.split_off(room.min(plan.missing.len())) {
        plan.waits.insert(slot.slot, Wait::Turn);
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::ClusterState as Sight;

#[cfg(test)]
mod tests;

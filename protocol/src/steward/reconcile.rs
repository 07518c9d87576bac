//! One service, once: desired against actual. A pure function of what the ledger says.

use std::collections::{BTreeMap, BTreeSet};

use super::cron::{self, Due};
use super::rollout::{self, Scene, Watch};
use super::slot::{Lens, Outdated, Seen, did_well, end, has_worked, restore, serves, unwanted, was_up_as};
use super::{array, gang};
use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::rollout::Progress;
use crate::model::{Asked, Claim, ClaimState, Mode, Outcome, RolloutOrder, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// So often in a row a task is started before what is new is held for bad though nothing else is left: with the waits between,
/// that takes some 25 s.
const TRIES: u32 = 9;

/// What the steward sees beside the claims.
pub trait Sight {
    /// Whether a machine is lost, for tasks that wait this long.
    fn loss(&self, machine: &PeerId, lost_after_ms: u64) -> Loss;
    /// Until when a machine that was switched off is waited for, if it is: monotonic, ms.
    fn awaited(&self, machine: &PeerId) -> Option<u64>;
    /// Whether a claim is to end once another one of its task runs: the task is being moved.
    fn gives_way(&self, claim: &Claim) -> bool;
    /// Whether a claim is on another machine than its volumes.
    fn astray(&self, machine: &PeerId, claim: &Claim) -> bool;
    /// Whether a machine is to be emptied.
    fn draining(&self, machine: &PeerId) -> bool;
}

/// What is wanted of one service, and what is known of it beside its claims.
#[derive(Clone, Copy)]
pub struct Work<'a> {
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    pub outcomes: &'a BTreeMap<String, Outcome>,
    /// Runs that somebody asked for.
    pub runs: Option<&'a BTreeMap<String, Asked>>,
    /// Of a schedule: everything that was due until then is settled. Wall clock, ms.
    pub cursor: u64,
    /// What it waits for, where it has not begun: a sentence.
    pub gate: Option<&'a str>,
    /// Of a service on each machine: its slots.
    pub machines: Option<&'a BTreeMap<String, PeerId>>,
    /// Slots with an auction or award under way.
    pub given: &'a BTreeSet<String>,
    pub order: Option<&'a RolloutOrder>,
    pub progress: Option<&'a Progress>,
    pub watch: Watch,
}

/// What is to be done about one service.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Claims to be ended.
    pub stop: Vec<(PeerId, ClaimId, StopReason)>,
    /// Slots that nobody runs and that may be given out now;
    pub missing: Vec<Slot>,
    /// all together, or none.
    pub together: bool,
    /// Slots that are given out as they were, with the revision that is: the change of their service rests, or may not
    /// begin.
    pub former: (u64, Vec<Slot>),
    /// The service waits for others, and may not start as it is now.
    pub gated: bool,
    /// Members of a gang that may start: all the others are accepted.
    pub go: Vec<(PeerId, ClaimId)>,
    /// Work that has finished and is not in the document yet.
    pub outcomes: Vec<Outcome>,
    /// When to look again though nothing happens: monotonic ms.
    pub look_ms: Option<u64>,
    /// Pairs of live claims of one task.
    pub overlaps: u32,
    /// Some task is to be followed by another copy of it that is not ready, or not there.
    pub follows: bool,
    /// Why slots that nobody runs are not given out yet.
    pub waits: BTreeMap<String, Wait>,
    /// Of a schedule: how it stands.
    pub due: Option<Due>,
    /// Runs of a schedule that were run twice.
    pub twice: Vec<String>,
    /// How a change of it stands, and what this steward has seen of that.
    pub progress: Option<Progress>,
    pub watch: Watch,
    /// The revision that is to come back.
    pub revert: Option<u64>,
}

/// Why a slot that nobody runs is not given out yet. Times are monotonic, ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Its machine is down, and may come back until then.
    Lost { machine: PeerId, until_ms: u64 },
    /// The storm gate holds it back; no time: until others come back.
    Held { machine: PeerId, until_ms: Option<u64> },
    /// Its machine was switched off with this one, and may be back by then.
    SwitchedOff { machine: PeerId, until_ms: u64 },
    /// It ended so often in a row, soon after its start.
    BackOff { times: u32, until_ms: u64 },
    /// Its service waits for another one.
    Depends(String),
    /// As many of its service's tasks run as may at once.
    Turn,
}

impl Plan {
    pub(super) fn look(&mut self, ms: u64) {
        self.look_ms = Some(self.look_ms.map_or(ms, |held| held.min(ms)));
    }
}

/// Compares what is wanted of a service with the claims of its slots. No work: the service or its app is gone.
pub fn reconcile(now: Now, work: Option<Work<'_>>, claims: &Slots, sight: &impl Sight) -> Plan {
    let mut plan = Plan::default();
    let Some(work) = work else {
        unwanted(claims.values().flatten(), &mut plan);
        return plan;
    };
    let leaving = || {
        let stays_on = |entry: &&ClaimEntry| entry.claim.state < ClaimState::Stopping;
        claims.values().flatten().filter(stays_on).filter(|entry| sight.draining(&entry.owner)).count() as u32
    };
    let mut work = work;
    if work.watch.is_followed() {
        work.watch.leave(now, leaving());
    }
    let Work { spec, revision, .. } = work;
    let own = own_slots(&work);
    let mut count = Count::default();
    let mut outdated = Vec::new();
    for name in &own {
        look_at(now, &work, name, 0, claims, sight, &mut plan, &mut count, &mut outdated);
    }
    // One that runs makes no room for what may not start yet.
    if spec.gang && work.gate.is_none() {
        let finished = |slot: &str| work.outcomes.get(slot).is_some_and(|outcome| outcome.revision == revision);
        let loss = |entry: &ClaimEntry| sight.loss(&entry.owner, spec.lost_after_ms());
        let mut leaving = outdated.iter().map(|one| (one.owner, one.claim, one.why)).collect();
        gang::gather(spec, claims, work.given, finished, loss, &mut leaving, &mut plan);
        outdated.retain(|one| leaving.iter().any(|(_, claim, _)| *claim == one.claim));
    }
    let mut of_own = count;
    of_own.turns = plan.missing.len().saturating_sub(room(spec, count.live)) as u32;
    of_own.moving -= of_own.turns;
    let mut others = asked_for(&work);
    if let Some(schedule) = &spec.schedule {
        let is_lost = |machine: &PeerId| sight.loss(machine, spec.lost_after_ms()) == Loss::Lost;
        let due = cron::due(now, spec, schedule, work.cursor, claims, is_lost);
        follow_schedule(now, &work, &due, claims, sight, &mut plan, &mut count);
        others.extend(due.run.iter().chain(&due.replaced).flat_map(|instant| due.slots(*instant, spec)));
        plan.due = Some(due);
    }
    for (run, asked) in work.runs.into_iter().flatten() {
        for name in array::slots(Some(run), asked.size) {
            look_at(now, &work, &name, asked.size, claims, sight, &mut plan, &mut count, &mut Vec::new());
        }
    }
    let wanted: BTreeSet<&str> = own.iter().map(String::as_str).chain(others.iter().map(String::as_str)).collect();
    surplus(&work, &wanted, claims, sight, &mut plan);
    change(now, &work, &own, of_own, outdated, claims, sight, &mut plan);
    plan.watch.follow(plan.follows.then(|| work.watch.follows_since(now)));
    if plan.follows && !work.watch.is_followed() {
        plan.watch.leave(now, leaving());
    }
    plan.watch.overdue_ms(spec).filter(|due| now.ms < *due).into_iter().for_each(|due| plan.look(due));
    hold_back(&work, count, &mut plan);
    plan
}

/// How the slots stand in all.
#[derive(Clone, Copy, Default)]
struct Count {
    serving: u32,
    moving: u32,
    /// Tasks that a claim holds.
    live: u32,
    finished: u32,
    /// Tasks that wait until others have ended: neither wanted yet nor on their way.
    turns: u32,
}

/// The slots that a service has by itself.
fn own_slots(work: &Work<'_>) -> Vec<String> {
    match (work.spec.mode, work.machines) {
        (Mode::Global, machines) => machines.into_iter().flat_map(BTreeMap::keys).cloned().collect(),
        _ if work.spec.schedule.is_some() => Vec::new(),
        _ => array::slots(None, work.spec.replicas).collect(),
    }
}

/// The slots of runs that somebody asked for.
fn asked_for(work: &Work<'_>) -> Vec<String> {
    let runs = work.runs.into_iter().flatten();
    runs.flat_map(|(run, asked)| array::slots(Some(run), asked.size)).collect()
}

/// `of`: the slot is of a run of so many tasks, which no newer revision touches; 0: it is one of the service's own.
#[allow(clippy::too_many_arguments)]
fn look_at(
    now: Now,
    work: &Work<'_>,
    name: &str,
    of: u32,
    claims: &Slots,
    sight: &impl Sight,
    plan: &mut Plan,
    count: &mut Count,
    outdated: &mut Vec<Outdated>,
) {
    let Work { spec, revision, .. } = *work;
    let apart = of > 0;
    let entries = claims.get(name).map_or(&[][..], Vec::as_slice);
    let outcome = work.outcomes.get(name);
    let machine = work.machines.and_then(|machines| machines.get(name)).copied();
    // What another machine of this name has finished, as before it was set up anew, is not done here.
    let is_elsewhere = |outcome: &Outcome| machine.is_some() && outcome.machine.is_some() && outcome.machine != machine;
    if outcome.is_some_and(|outcome| (apart || outcome.revision == revision) && !is_elsewhere(outcome)) {
        count.finished += 1;
        return end(entries, StopReason::Duplicate, plan);
    }
    let floor = outcome.map_or(0, |outcome| outcome.attempt);
    let overdue = work.watch.overdue_ms(spec).is_some_and(|due| due <= now.ms);
    let lens = Lens { now, spec, revision, any_revision: apart, floor, of, machine, overdue, sight };
    match lens.look(name, entries, plan) {
        Seen::Runs { serves, outdated: why } => {
            count.serving += u32::from(serves);
            count.live += 1;
            // A second claim is on its way beside it.
            match why.is_some() && work.given.contains(name) {
                true => count.moving += 1,
                false => outdated.extend(why),
            }
        }
        Seen::Waits { serves } => {
            count.serving += u32::from(serves);
            count.moving += 1;
            count.live += 1;
        }
        Seen::Missing(attempt) => {
            count.moving += 1;
            match work.given.contains(name) {
                true => count.live += 1,
                false => plan.missing.push(Slot { slot: name.to_string(), attempt, of }),
            }
        }
        Seen::Finished => count.finished += 1,
    }
}

/// The runs of a schedule are tasks like those of any batch; what is settled is told by the cursor and not by outcomes.
fn follow_schedule(
    now: Now,
    work: &Work<'_>,
    due: &Due,
    claims: &Slots,
    sight: &impl Sight,
    plan: &mut Plan,
    count: &mut Count,
) {
    let before = plan.outcomes.len();
    for instant in &due.run {
        let of = due.size(*instant, work.spec);
        for name in due.slots(*instant, work.spec) {
            look_at(now, work, &name, of, claims, sight, plan, count, &mut Vec::new());
        }
    }
    plan.outcomes.truncate(before);
    for name in due.replaced.iter().flat_map(|instant| due.slots(*instant, work.spec)) {
        let entries = claims.get(&name).map_or(&[][..], Vec::as_slice);
        end(entries, StopReason::Replaced, plan);
    }
    if !due.replaced.is_empty() {
        // The next begins when the last is gone.
        plan.missing.clear();
    }
    for (name, entries) in claims {
        let ended_well =
            |entry: &&ClaimEntry| entry.claim.state == ClaimState::Exited && work.spec.finishes(entry.claim.exit_code);
        let ended = entries.iter().filter(ended_well).count();
        if ended > 1 && array::instant(name).is_some() {
            plan.twice.push(name.clone());
        }
        // Of a run that has ended everywhere it should, no copy goes on.
        if ended > 0 {
            end(entries, StopReason::Duplicate, plan);
        }
    }
    if let Some(next) = due.next {
        plan.look(now.ms.saturating_add(next.saturating_sub(now.wall).max(1)));
    }
}

/// Ends what no slot wants.
fn surplus(work: &Work<'_>, wanted: &BTreeSet<&str>, claims: &Slots, sight: &impl Sight, plan: &mut Plan) {
    let spec = work.spec;
    let is_surplus = |slot: &str, entry: &ClaimEntry| match spec.mode {
        // A machine that is away may come back with its task. One of its name had the same slot, perhaps, and is long gone.
        Mode::Global => sight.loss(&entry.owner, 0) == Loss::No,
        // What began at its time goes on to its end, whatever the times are now.
        Mode::Replicated => spec.schedule.is_none() || array::instant(slot).is_none(),
    };
    let others = claims.iter().filter(|(slot, _)| !wanted.contains(slot.as_str()));
    let others = others.flat_map(|(slot, entries)| entries.iter().map(move |entry| (slot, entry)));
    unwanted(others.filter(|(slot, entry)| is_surplus(slot, entry)).map(|(_, entry)| entry), plan);
}

/// Brings a newer revision about. `own`: the slots that the service has by itself.
#[allow(clippy::too_many_arguments)]
fn change(
    now: Now,
    work: &Work<'_>,
    own: &[String],
    count: Count,
    outdated: Vec<Outdated>,
    claims: &Slots,
    sight: &impl Sight,
    plan: &mut Plan,
) {
    let Work { spec, revision, order, progress, watch, .. } = *work;
    plan.progress = progress.cloned();
    plan.watch = watch;
    let is_on = progress.is_some_and(Progress::is_on);
    let is_lost = |entry: &ClaimEntry| sight.loss(&entry.owner, spec.lost_after_ms()) == Loss::Lost;
    let was = |slot: &Slot| claims.get(&slot.slot).and_then(|entries| was_up_as(spec, entries, is_lost));
    if work.gate.is_some() {
        plan.gated = true;
        // What may not start yet takes nobody's place: what runs goes on, and comes back as it was where it is lost,
        if !spec.is_batch() && !spec.gang {
            // Of several revisions the one that most had: the others come after them.
            let mut revisions: BTreeMap<u64, u32> = BTreeMap::new();
            plan.missing.iter().filter_map(was).for_each(|revision| *revisions.entry(revision).or_default() += 1);
            if let Some((former, _)) = revisions.into_iter().max_by_key(|(_, count)| *count) {
                let lost = plan.missing.extract_if(.., |slot| was(slot) == Some(former)).collect();
                restore(now, former, lost, claims, plan);
            }
        }
        // but where its machine is to be empty.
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
    let back = order.is_some_and(|order| order.revision == revision && order.word == crate::model::OrderWord::Back);
    let current = |entry: &&ClaimEntry| entry.claim.revision == revision;
    let began = rollout::began(progress, revision, now);
    let has_failed = |entries: &[ClaimEntry]| rollout::any_failed(now, spec, back, revision, began, entries);
    let wanted = own.len() as u32 - count.finished - count.turns;
    let (mut updated, mut failed) = (0, 0);
    let (mut older, mut good): (BTreeMap<u64, u32>, BTreeMap<u64, u32>) = Default::default();
    for entries in own.iter().filter_map(|slot| claims.get(slot)) {
        let last = entries.iter().map(|entry| entry.claim.attempt).max();
        // The claim of a lost machine says for ever that it runs: it counts until another has followed it.
        let counts = |entry: &&ClaimEntry| Some(entry.claim.attempt) == last || !is_lost(entry);
        let live = || entries.iter().filter(|entry| !entry.claim.state.has_ended()).filter(counts);
        updated += u32::from(live().any(|entry| current(&entry)));
        failed += u32::from(!spec.is_batch() && has_failed(entries));
        for entry in live().filter(|entry| !current(entry)) {
            *older.entry(entry.claim.revision).or_default() += 1;
            *good.entry(entry.claim.revision).or_default() += u32::from(serves(entry));
        }
    }
    let older = older.into_iter().max_by_key(|(_, count)| *count).map(|(revision, _)| revision);
    let whole = good.into_iter().find(|(_, count)| *count > 0 && *count >= wanted).map(|(revision, _)| revision);
    let (serving, moving) = (count.serving, count.moving);
    // Slots that have the new revision, or are about to.
    let changed = (wanted as usize).saturating_sub(outdated.len() + plan.missing.len());
    let scene = Scene {
        now,
        spec,
        revision,
        wanted,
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
    let step = rollout::step(scene);
    plan.stop.extend(step.stop);
    plan.missing.extend(step.follow);
    step.look_ms.into_iter().for_each(|ms| plan.look(ms));
    if let Some((former, most)) = step.restore {
        come_back(now, work, former, (most as usize).saturating_sub(changed), was, claims, plan);
    }
    plan.missing.extend(step.start);
    (plan.progress, plan.watch, plan.revert) = (step.progress, step.watch, step.revert);
}

/// What a service was whose tasks all went down just as it was changed: nothing is left that makes room, and yet what is new
/// may have to be taken back. That is so once it has failed for a while and never done well: after a loss of power much is
/// missing that will be there in a moment.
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

/// Has what nobody runs come back as it was, for its change rests, or is tried on a few tasks first. `new`: so many of these
/// slots may have the new revision all the same.
fn come_back(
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
    // Only what last ran the new revision stays so: a larger number is no way around the rest. Work that ends, and a gang,
    // begins as its service is now, unless it is what was lost.
    let is_older = |slot: &Slot| match spec.is_batch() || spec.gang {
        true => was(slot) == Some(former) && !has_finished(slot),
        false => was(slot) != Some(revision),
    };
    let mut others: Vec<Slot> = plan.missing.extract_if(.., |slot| is_older(slot)).collect();
    let lost = others.split_off(new.saturating_sub(plan.missing.len()).min(others.len()));
    plan.missing.append(&mut others);
    restore(now, former, lost, claims, plan);
}

/// How many more tasks of a service may start beside so many. A gang starts whole.
fn room(spec: &ServiceSpec, live: u32) -> usize {
    match spec.batch.parallelism {
        most if most > 0 && spec.is_batch() && !spec.gang => most.saturating_sub(live) as usize,
        _ => usize::MAX,
    }
}

/// What may not start yet: its service waits for another, or as many run as may.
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

#[cfg(test)]
mod tests;

//! A leader's view of its tasks: records what their claims report, declares them lost, starts gangs, and stops the
//! claims that must not run.
//!
//! Each changed claim is handled once. A sweep every second covers lost messages and the work of earlier leaders.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Frameworks;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::journals::{Deferred, Journals};
use crate::brain::steward::Steward;
use crate::framework::{Cause, Op, Placement, Submission, Task, TaskState, Update};
use crate::ledger::index::Slots;
use crate::membership::Loss;
use crate::model::fitness::was_given_up;
use crate::model::{Claim, ClaimState};
use crate::wire::framework::Body;
use crate::wire::{StopReason, is_given_back};

/// How long a claim of an unknown task may run, in ms. The stream that holds the task may still be in transit.
const UNKNOWN_MS: u64 = 30_000;
/// Minimum interval between sweeps that calls request, in ms per thousand tasks.
const SWEEP_MS_PER_THOUSAND: u64 = 10;
/// The maximum length of a reason in the journal, in characters.
const REASON_MAX: usize = 300;

/// The stop commands of one pass, by machine.
type Stops = BTreeMap<PeerId, Vec<(ClaimId, StopReason, Option<u64>)>>;

/// The claims that a leader has yet to handle.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    changed: Vec<(PeerId, Arc<Claim>)>,
    wants_sweep: bool,
    swept_ms: u64,
    /// The live claims of unknown tasks, each with the monotonic time at which it was first seen in ms.
    unknown: BTreeMap<ClaimId, u64>,
}

impl Tracker {
    pub(super) fn push(&mut self, owner: PeerId, claim: Arc<Claim>) {
        self.changed.push((owner, claim));
    }

    pub(super) fn has_work(&self) -> bool {
        self.wants_sweep || !self.changed.is_empty()
    }
}

/// The state and the cause that a task's own claim reports. `None` while it has not begun to start.
fn report_of(claim: &Claim, is_killed: bool) -> Option<(TaskState, Option<Cause>)> {
    let stop = || match StopReason::of_claim(claim) {
        Some(StopReason::Preempted | StopReason::Draining) if !is_killed => Cause::Preempted,
        Some(StopReason::Duplicate) if !is_killed => Cause::MachineLost,
        // The task is not at fault, so its framework may submit it again.
        _ if was_given_up(claim) && !is_killed => Cause::MachineLost,
        _ => Cause::Killed,
    };
    let (state, cause) = match claim.state {
        ClaimState::Accepted => return None,
        ClaimState::Starting => return Some((TaskState::Starting, None)),
        ClaimState::Running => return Some((TaskState::Running, None)),
        ClaimState::Stopping => (TaskState::Stopping, stop()),
        ClaimState::Exited if claim.oom_killed => (TaskState::Exited, Cause::OutOfMemory),
        ClaimState::Exited => (TaskState::Exited, Cause::Exited),
        // The container disappeared with a restart of its machine.
        ClaimState::Failed if claim.started_at.is_some() => (TaskState::Lost, Cause::MachineLost),
        ClaimState::Failed => (TaskState::Failed, Cause::Failed),
        ClaimState::Stopped if is_given_back(claim) && !is_killed => (TaskState::Lost, Cause::MachineLost),
        ClaimState::Stopped | ClaimState::Preempted | ClaimState::Superseded => match stop() {
            Cause::Preempted => (TaskState::Preempted, Cause::Preempted),
            Cause::MachineLost => (TaskState::Lost, Cause::MachineLost),
            cause => (TaskState::Stopped, cause),
        },
    };
    Some((state, Some(cause)))
}

impl Frameworks {
    /// Has the next tick examine all tasks and claims of a framework.
    pub(super) fn request_sweep(&mut self, app: &AppId) {
        self.leaders.get_mut(app).into_iter().for_each(|leader| leader.tasks.wants_sweep = true);
    }

    pub(super) fn follow_tasks(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        steward: &mut Steward,
        app: &AppId,
        is_review: bool,
    ) {
        let now = env.cx.now().ms;
        let pause_ms =
            env.state.table(app).map_or(0, |table| table.task_count() as u64) * SWEEP_MS_PER_THOUSAND / 1_000;
        let Some(tracker) = self.leaders.get_mut(app).map(|leader| &mut leader.tasks) else { return };
        let mut claims = std::mem::take(&mut tracker.changed);
        let sweeps = is_review || tracker.wants_sweep && tracker.swept_ms + pause_ms <= now;
        if sweeps {
            (tracker.wants_sweep, tracker.swept_ms) = (false, now);
            let services = env.state.index().claims.get(app).into_iter().flat_map(|services| services.values());
            claims = services.flat_map(Slots::values).flatten().map(|one| (one.owner, one.claim.clone())).collect();
            tracker.unknown.retain(|_, since_ms| now < *since_ms + 2 * UNKNOWN_MS);
        }
        let (mut stops, mut has_gangs) = (Stops::new(), false);
        for (owner, claim) in claims {
            has_gangs |= claim.gang && claim.state == ClaimState::Accepted;
            if let Some((why, grace_ms)) = self.follow_claim(env, journals, app, owner, &claim) {
                stops.entry(owner).or_default().push((claim.id, why, grace_ms));
            }
        }
        if sweeps {
            sweep_placements(env, journals, steward, app);
        }
        if has_gangs {
            start_gangs(env, journals, app);
        }
        // A leader that has been replaced must not stop the copies that its successor keeps.
        stops
            .into_iter()
            .for_each(|(machine, claims)| journals.defer(env, app, Deferred::Send(machine, Body::Stop(claims))));
    }

    /// Records what a claim reports. Returns the reason and the grace period if the claim must be stopped.
    fn follow_claim(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        app: &AppId,
        owner: PeerId,
        claim: &Claim,
    ) -> Option<(StopReason, Option<u64>)> {
        let (submission, table) = (Submission(claim.submission), env.state.table(app)?);
        let is_live = claim.state < ClaimState::Stopping;
        let Some(task) = table.tasks().get(&submission) else {
            let is_orphan = is_live && (table.has_included(submission) || self.is_long_unknown(env, app, claim.id));
            return is_orphan.then_some((StopReason::Unwanted, None));
        };
        let is_own = task.placement.as_ref().is_some_and(|one| one.machine == owner && one.bid == claim.bid);
        if !is_own {
            // Another leader has placed the task. Its claim is kept unless the task has another.
            if task.is_unplaced() && !claim.gang && (is_live || claim.state == ClaimState::Exited) {
                let placement = Placement { machine: owner, bid: claim.bid, gang: None };
                journals.append(env, app, [Op::Place(placement, vec![submission])]);
                return self.follow_claim(env, journals, app, owner, claim);
            }
            let is_duplicate = claim.started_at.is_some() && task.placement.is_some();
            if is_duplicate && !task.has_duplicate {
                journals.append(env, app, [Op::Duplicate(submission)]);
            }
            return is_live.then_some((if claim.gang { StopReason::Ungathered } else { StopReason::Duplicate }, None));
        }
        if task.state.is_finished() {
            let stays = env.cx.has(InjectedBug::KeepLostTasks);
            return (is_live && !stays).then_some((StopReason::Unwanted, None));
        }
        if task.incomplete_gang().is_some() && claim.started_at.and(claim.exit_code).is_none() && !is_live {
            journals.append(env, app, [Op::Unplace(submission)]);
            return None;
        }
        let is_draining = env.state.index().machines.get(&owner).is_some_and(|machine| machine.draining);
        let stop = match task.is_killed {
            // A shorter grace period also applies to a claim that is stopping already.
            true => (is_live || task.grace_ms.is_some() && !claim.state.has_ended()).then_some(StopReason::Unwanted),
            false => (is_live && is_draining).then_some(StopReason::Draining),
        };
        let stop = stop.map(|why| (why, task.grace_ms));
        if let Some((state, cause)) = report_of(claim, task.is_killed).filter(|(state, _)| *state > task.state) {
            let address = task.address.is_none().then(|| address_of_claim(env, &owner, claim)).flatten();
            let reason = claim.reason.as_ref().filter(|_| cause.is_some());
            let reason = reason.map(|reason| reason.chars().take(REASON_MAX).collect());
            journals.append(env, app, [Op::Update(Update(submission, state, address, claim.exit_code, cause, reason))]);
        }
        stop
    }

    fn is_long_unknown(&mut self, env: &Env, app: &AppId, claim: ClaimId) -> bool {
        let now = env.cx.now().ms;
        let Some(leader) = self.leaders.get_mut(app) else { return false };
        *leader.tasks.unknown.entry(claim).or_insert(now) + UNKNOWN_MS <= now
    }
}

fn address_of_claim(env: &Env, owner: &PeerId, claim: &Claim) -> Option<String> {
    claim.address.map(|address| address.to_string()).or_else(|| env.state.address_of(owner))
}

/// Declares the tasks of lost machines lost, and repeats the awards whose claims are missing.
///
/// A loss is final. It is declared only while the framework is present, because a framework on the other side of a
/// partition may still be using the task.
fn sweep_placements(env: &mut Env, journals: &mut Journals, steward: &mut Steward, app: &AppId) {
    let Some(table) = env.state.table(app) else { return };
    let may_lose = !table.is_open() || journals.is_present(env.cx.now().ms, app);
    let (mut ops, mut missing) = (Vec::new(), BTreeMap::<BidId, (Placement, Vec<Submission>)>::new());
    for (submission, task) in table.tasks().iter().filter(|(_, task)| !task.state.is_finished()) {
        let Some(placement) = &task.placement else { continue };
        let after_ms = table.template(&task.service).map_or(0, |template| template.lost_after_ms());
        let lost = |reason: String| {
            Op::Update(Update::without_claim(*submission, TaskState::Lost, Cause::MachineLost, &reason))
        };
        if env.peers.members().loss(env.cx.now(), &placement.machine, after_ms) == Loss::Lost {
            match task.incomplete_gang() {
                Some(_) => ops.push(Op::Unplace(*submission)),
                None if may_lose => ops.push(lost(format!("{} was lost", env.state.machine_name(&placement.machine)))),
                None => {}
            }
        } else if env.state.claim_of_task(app, task).is_none() {
            missing.entry(placement.bid).or_insert_with(|| (placement.clone(), Vec::new())).1.push(*submission);
        }
    }
    if !ops.is_empty() {
        journals.append(env, app, ops);
    }
    missing.into_values().for_each(|(placement, tasks)| steward.repeat_award(env, journals, app, &placement, &tasks));
}

/// Completes the gangs whose members all have a claim, and starts the members of complete ones.
fn start_gangs(env: &mut Env, journals: &mut Journals, app: &AppId) {
    let complete: Vec<Op> =
        gangs(env, app).into_values().filter_map(|members| completion(env, app, &members)).collect();
    if !complete.is_empty() {
        journals.append(env, app, complete);
    }
    let mut messages = Vec::new();
    for members in gangs(env, app).into_values() {
        let size = members.iter().find_map(|(_, task)| task.rank).map_or(0, |(_, size)| size.min(u16::MAX.into()));
        let mut addresses = vec![String::new(); size as usize];
        let mut waiting: BTreeMap<PeerId, Vec<(ClaimId, u32)>> = BTreeMap::new();
        for (_, task) in members {
            let (Some((rank, _)), Some(placement)) = (task.rank, &task.placement) else { continue };
            addresses
                .get_mut(rank as usize)
                .into_iter()
                .for_each(|one| *one = task.address.clone().unwrap_or_default());
            let claim = env.state.claim_of_task(app, task).filter(|claim| claim.state == ClaimState::Accepted);
            if let Some(claim) = claim.filter(|_| !task.is_killed && !task.state.is_finished()) {
                waiting.entry(placement.machine).or_default().push((claim.id, rank));
            }
        }
        let go = |(machine, members)| Deferred::Send(machine, Body::Go { members, addresses: addresses.clone() });
        messages.extend(waiting.into_iter().map(go));
    }
    messages.into_iter().for_each(|message| journals.defer(env, app, message));
}

/// The members of each gang, in the order of their submission.
fn gangs<'a>(env: &'a Env, app: &AppId) -> BTreeMap<u64, Vec<(Submission, &'a Task)>> {
    let mut gangs: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    for (submission, task) in env.state.table(app).into_iter().flat_map(|table| table.tasks()) {
        if let Some(gang) = task.placement.as_ref().and_then(|placement| placement.gang) {
            gangs.entry(gang).or_default().push((*submission, task));
        }
    }
    gangs.values_mut().for_each(|members| members.order_by_key(|(_, task)| task.order));
    gangs
}

/// The operation that completes a gang, if it is incomplete and every member is accepted.
fn completion(env: &Env, app: &AppId, members: &[(Submission, &Task)]) -> Option<Op> {
    let member = |(submission, task): &(Submission, &Task)| {
        task.incomplete_gang()?;
        let claim = env.state.claim_of_task(app, task).filter(|claim| claim.state == ClaimState::Accepted)?;
        let address = address_of_claim(env, &task.placement.as_ref()?.machine, claim);
        Some((*submission, address.unwrap_or_default()))
    };
    members.iter().map(member).collect::<Option<Vec<_>>>().map(Op::Gang)
}

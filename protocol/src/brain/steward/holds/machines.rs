//! Chooses the machines of a hold: those that it has already, and then those whose jobs are likely to end first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::NoHold;
use super::quota::{Allowed, allowed_tasks};
use crate::base::ids::{AppId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::rules::holds::{Held, Holds, longest_run_ms, need_on};
use crate::brain::rules::{self, Hold};
use crate::brain::steward::Steward;
use crate::model::hold::{HELD_TASKS_MAX, HeldMachine, HoldRecord};
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, ClaimState, Mode, Resources, ServiceSpec};
use crate::placement::holds::{Ending, Outlook, machines_max};
use crate::wire::PROTOCOL_POOL;

/// The expected start is written again only if it has moved forward by this much, in ms.
const EARLIER_MS: u64 = 5_000;

/// A hold, and the number of jobs on each of its machines that is not ready.
#[derive(Debug)]
pub(super) struct Choice {
    pub record: HoldRecord,
    pub busy: BTreeMap<PeerId, usize>,
}

/// A machine that has room for some of the tasks once its jobs have ended.
struct Host<'a> {
    peer: PeerId,
    outlook: Outlook<'a>,
    need: Resources,
    room: u32,
}

impl Host<'_> {
    /// Whether jobs that are smaller than the task keep it from this machine.
    fn is_fragmented(&self) -> bool {
        let mut jobs = self.outlook.ending.iter();
        !self.outlook.is_ready(&self.need, 1) && jobs.any(|job| is_smaller(job.need, &self.need))
    }
}

impl Steward {
    /// The hold for a service that has starved since `since`. `current` is the one that it has.
    pub(super) fn choose_hold(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        since: u64,
        current: Option<&HoldRecord>,
    ) -> Result<Choice, NoHold> {
        let (app, name, spec) = service;
        let stewarded = self.stewarded.get(app).ok_or(NoHold::NoRoom)?;
        let (Some(waiting), Some(state)) = (stewarded.waiting.get(name), stewarded.holding.services.get(name)) else {
            return Err(NoHold::NoRoom);
        };

        // Older holds keep their machines, which count against the budget for all holds.
        let is_older = |held: &Held<'_>| held.app != app && (held.record.since, held.app) < (since, app);
        let older: Vec<Held<'_>> = Holds::of(env).iter().filter(is_older).collect();
        let taken: BTreeSet<&PeerId> = older.iter().flat_map(|held| held.record.machines.keys()).collect();
        let budget = machine_budget(env, spec, taken.len());
        if budget == 0 {
            return Err(NoHold::Older);
        }

        let wanted = waiting.count.clamp(1, HELD_TASKS_MAX);
        let least = if spec.gang { wanted } else { 1 };
        let is_at_limit = waiting.hold == Some(Hold::Limit) && current.is_none();
        let allowed = allowed_tasks(env, service, (least, wanted), &older, is_at_limit)?;

        let held_on = |peer: &PeerId| current.and_then(|record| record.machines.get(peer));
        let mut hosts = self.hosts(env, service, wanted);
        if spec.container.mounts.has_per_replica() {
            // Only the auction knows which machines have the replicas' volumes.
            let was_asked = |peer| stewarded.answers.get(name).is_some_and(|all| all.declines.contains_key(&peer));
            hosts.retain(|host| was_asked(host.peer) || held_on(&host.peer).is_some());
        }
        require_room(&hosts, least, NoHold::NoRoom)?;

        hosts.retain(|host| !state.avoided.contains_key(&host.peer));
        require_room(&hosts, least, if state.stalls > 0 { NoHold::Stalled } else { NoHold::NoRoom })?;

        let record = HoldRecord {
            service: name.to_string(),
            since,
            priority: spec.priority,
            need: spec.need(),
            count: least,
            machines: BTreeMap::new(),
        };
        let most = match allowed {
            Allowed::Now(most) => most,
            Allowed::Later if env.cx.now().ms < state.paused_ms => return Err(NoHold::Stalled),
            Allowed::Later => return Ok(Choice { record, busy: BTreeMap::new() }),
        };

        hosts.retain(|host| !taken.contains(&host.peer));
        require_room(&hosts, least, NoHold::Older)?;

        hosts.retain(|host| {
            let continues_hold = current.is_some() && host.outlook.is_ready(&host.need, 1);
            spec.gang || continues_hold || held_on(&host.peer).is_some() || host.is_fragmented()
        });
        require_room(&hosts, least, NoHold::NotLarge)?;

        hosts.order_by_cached_key(|host| {
            let wait_ms = host.outlook.free_in(&host.need, host.room.min(most), |job| job.likely_ms);
            (Reverse(held_on(&host.peer).map(|held| held.copies)), wait_ms, host.outlook.ending.len(), host.peer)
        });
        hosts.truncate(budget);

        let mut choice = distribute(env, spec, record, &hosts, most);
        if choice.record.count < least {
            return Err(NoHold::Older);
        }
        if choice.busy.is_empty() && current.is_none() {
            return Err(NoHold::NotLarge);
        }

        settle_starts(&mut choice.record, spec.gang, current);
        Ok(choice)
    }

    /// The machines that follow holds, and that have room for up to `wanted` tasks once their jobs have ended.
    fn hosts<'a>(&self, env: &'a Env, service: (&AppId, &str, &ServiceSpec), wanted: u32) -> Vec<Host<'a>> {
        let ((app, name, spec), index) = (service, env.state.index());
        let (has, apart) = (self.tasks_by_machine(env, app, name), rules::apart_from(env, app, name, spec));
        let per_machine = if spec.mode == Mode::Global { 1 } else { spec.placement.max_per_machine };
        let is_apart = |claim: &Claim| {
            let is_named = apart.iter().any(|one| one.app == claim.task.app.name && one.service == claim.task.service);
            is_named && claim.task.app.namespace == app.namespace
        };
        let unbound = spec.need();
        let host = |peer: PeerId| {
            let machine = index.machines.get(&peer).filter(|_| env.state.supports(&peer, PROTOCOL_POOL))?;
            let has = has.get(&peer).copied().unwrap_or(0);
            let live = || index.claims_of(&peer).filter(|claim| !claim.state.has_ended());
            if rules::passed_over(env, app, &peer, machine, spec, has).is_some() || live().any(|one| is_apart(one)) {
                return None;
            }
            let others = live().filter(|claim| claim.task.app != *app || claim.task.service != name);
            let ending = others.filter_map(|claim| ending(env, &peer, claim)).collect();
            let outlook = Outlook { capacity: &machine.capacity, used: index.used(&peer), ending };
            let need = need_on(machine, spec, &unbound)?;
            let most = if per_machine == 0 { wanted } else { wanted.min(per_machine.saturating_sub(has)) };
            let room = outlook.room(&need, most);
            (room > 0).then_some(Host { peer, outlook, need, room })
        };
        env.peers.members().live().filter_map(host).collect()
    }
}

/// The number of machines that a hold may have, if older holds have `taken` some.
fn machine_budget(env: &Env, spec: &ServiceSpec, taken: usize) -> usize {
    // The oldest gang gets as many machines as it needs.
    if spec.gang && taken == 0 {
        return usize::MAX;
    }

    machines_max(env.peers.members().live_count()).saturating_sub(taken)
}

/// Fails with `refusal` unless the hosts together have room for `least` tasks.
fn require_room(hosts: &[Host<'_>], least: u32, refusal: NoHold) -> Result<(), NoHold> {
    let room: u64 = hosts.iter().map(|host| u64::from(host.room)).sum();
    if room < u64::from(least) { Err(refusal) } else { Ok(()) }
}

/// Fills the hosts in order with up to `most` tasks, and enters each in the record with its expected start.
fn distribute(env: &Env, spec: &ServiceSpec, mut record: HoldRecord, hosts: &[Host<'_>], most: u32) -> Choice {
    let wall = env.majority_now().wall;
    let mut busy = BTreeMap::new();
    let mut left = most;

    for host in hosts {
        let copies = host.room.min(left);
        if copies == 0 {
            break;
        }
        left -= copies;

        // The tasks of a gang start together, and the others one by one.
        let first = if spec.gang { copies } else { 1 };
        let due_ms = host.outlook.free_in(&host.need, first, |job| job.due_ms);
        let starts_at = if due_ms > 0 { wall.saturating_add(due_ms) } else { 0 };
        record.machines.insert(host.peer, HeldMachine { copies, starts_at });

        if !host.outlook.is_ready(&host.need, first) {
            busy.insert(host.peer, host.outlook.ending.len());
        }
    }

    record.count = most - left;
    Choice { record, busy }
}

/// Gives a gang one expected start, and keeps each start from moving later. Otherwise one backfilled job could make
/// room for the next.
fn settle_starts(record: &mut HoldRecord, is_gang: bool, current: Option<&HoldRecord>) {
    let last = record.machines.values().map(|held| held.starts_at).max().filter(|_| is_gang);
    for (peer, held) in &mut record.machines {
        let starts_at = last.unwrap_or(held.starts_at);
        let before = current.and_then(|current| current.machines.get(peer)).map(|before| before.starts_at);
        held.starts_at = before.filter(|before| *before < starts_at.saturating_add(EARLIER_MS)).unwrap_or(starts_at);
    }
}

/// When a machine's task ends, if it is a job or is stopping. A job is likely to run as long again as it has run.
fn ending<'a>(env: &Env, machine: &PeerId, claim: &'a Claim) -> Option<Ending<'a>> {
    if claim.need.is_spare() {
        return None;
    }
    if claim.state == ClaimState::Stopping {
        return Some(Ending { need: &claim.need, likely_ms: 0, due_ms: 0 });
    }
    let spec = env.state.desired_service(&claim.task.app, &claim.task.service).filter(|spec| spec.is_batch())?;
    let now = env.cx.now();
    // A claim's times follow the clock of its machine.
    let heard = env.state.index().vitals.get(machine).filter(|_| *machine != env.cx.me());
    let wall = heard.map_or(now.wall, |heard| heard.wall(now.ms));
    let ran_ms = wall.saturating_sub(claim.started_at.unwrap_or(claim.accepted_at));
    let due_ms = longest_run_ms(spec).map(|most_ms| most_ms.saturating_sub(ran_ms));
    Some(Ending { need: &claim.need, likely_ms: ran_ms.min(due_ms.unwrap_or(u64::MAX)), due_ms: due_ms.unwrap_or(0) })
}

/// Whether the end of one job frees too little for a task.
pub(super) fn is_smaller(job: &Resources, task: &Resources) -> bool {
    let frees = quota_amounts(job);
    quota_amounts(task).0.iter().any(|(name, amount)| frees.get(name) < *amount)
}

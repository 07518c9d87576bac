//! Lends what ordinary tasks do not use to spare tasks, and evicts them when it is needed again.
//!
//! The bidder keeps the estimate. An evicted task ends as preempted, so it returns to the queue and uses no retry.
//!
//! # Invariants
//!
//! - A machine's estimate exists only in its memory.

use std::collections::BTreeSet;

use super::Agent;
use super::machine::drains;
use crate::base::ids::ClaimId;
use crate::base::injected_bug::SpareBug;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::event::TaskReport;
use crate::market::bidder::LocalClaim;
use crate::model::resources::{MEMORY_BYTES, SPARE_CPU_MILLIS};
use crate::model::sample::MachineSample;
use crate::model::spare::{memory_floor, memory_margin};
use crate::model::{Claim, ClaimState, Subnet, TaskSpec};
use crate::placement::eviction::{Evictable, choose};
use crate::placement::shares::beyond;
use crate::wire::market::{DeclineReason, Solicit, full};
use crate::wire::{StopReason, preempted};

/// Spare tasks starve while they can get less than one part in this many of the CPU that they reserve.
const STARVED_SHARE: u64 = 4;
/// How long they starve before the machine evicts some, in ms.
const STARVED_MS: u64 = 60_000;
/// How long a machine takes no spare task after it was short of memory, in ms.
const PAUSE_MS: u64 = 10_000;
/// The minimum interval between the checks of limits, addresses and drains, in ms.
const REVIEW_MS: u64 = 1_000;
/// How long a machine without tasks, which is not measured, keeps its last measurement, in ms.
const KEPT_MS: u64 = 15_000;

/// The state of this machine's evictions. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Evictions {
    starved_since_ms: Option<u64>,
    paused_until_ms: Option<u64>,
    review_ms: u64,
    /// The spare tasks that have ended by an eviction since the peer started.
    pub count: u64,
    bug: Option<SpareBug>,
}

impl Agent {
    /// Updates the estimate, and acts on a shortage.
    pub(super) fn estimate_spare(&mut self, env: &mut Env, sample: &MachineSample) {
        let (before, in_use) = (self.bidder.withheld(), self.bidder.memory_in_use());
        self.bidder.measure(env.cx.now(), sample);
        let after = self.bidder.withheld();
        let has_grown = before.0.iter().any(|(name, amount)| after.get(name) < *amount);
        self.capacity_freed |= self.bidder.memory_in_use() < in_use || has_grown && is_spare_queued(env);
        if !self.bidder.used().is_spare() {
            self.evictions.starved_since_ms = None;
        } else if self.evictions.bug != Some(SpareBug::IgnoreShortage) {
            self.free_memory(env);
            self.relieve_starvation(env);
        }
    }

    /// Declines spare tasks shortly after a shortage of memory. The estimate may not show its cause.
    pub(super) fn decline_spare(&self, solicit: &Solicit) -> Option<DeclineReason> {
        let is_paused = self.evictions.paused_until_ms.is_some() && solicit.need.is_spare();
        is_paused.then(|| DeclineReason::Full(full::AFTER_EVICTION.into()))
    }

    /// Runs in the ticks that other work causes. A machine with spare tasks is measured often enough for that.
    pub(super) fn spare_tick(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        if now < self.evictions.review_ms {
            return;
        }
        self.evictions.review_ms = now + REVIEW_MS;
        self.capacity_freed |= self.evictions.paused_until_ms.take_if(|until_ms| *until_ms <= now).is_some();
        let measured = &self.bidder.measured;
        if measured.available_bytes.is_some() && measured.at_ms + KEPT_MS <= now && self.bidder.live().next().is_none()
        {
            self.bidder.measured = Default::default();
        }
        if self.bidder.used().is_spare() {
            self.free_limits(env);
            self.free_addresses(env);
            self.leave_draining_machine(env);
        }
    }

    pub(crate) fn evicted(&self) -> u64 {
        self.evictions.count
    }

    fn spare_claims(&self) -> impl Iterator<Item = &LocalClaim> {
        self.bidder.live().filter(|mine| mine.claim.need.is_spare())
    }

    /// Kills spare tasks if the free memory is below the floor, until it is back at the margin.
    fn free_memory(&mut self, env: &mut Env) {
        let (capacity, measured) = (self.bidder.capacity.get(MEMORY_BYTES), &self.bidder.measured);
        let Some(mut available) = measured.available_bytes else { return };
        let (mut tasks, mut victims) = (Vec::new(), Vec::new());
        for mine in self.spare_claims() {
            let (claim, bytes) = (&mine.claim, measured.of(&mine.claim.id).map(|task| task.memory_bytes));
            match bytes {
                _ if self.is_killed(mine) => available += bytes.unwrap_or(0),
                Some(bytes) => tasks.push(evictable(env, claim, bytes)),
                // It has done no work yet, and is about to take memory.
                None => victims.push(claim.id),
            }
        }
        if available < memory_floor(capacity) {
            victims.extend(choose(tasks, memory_margin(capacity).saturating_sub(available)));
            victims.into_iter().for_each(|id| self.kill_spare(env, id));
        }
    }

    /// Evicts starving tasks, until the others can get twice the share at which they would starve.
    fn relieve_starvation(&mut self, env: &mut Env) {
        let running = || self.spare_claims().map(|mine| &mine.claim).filter(|claim| claim.state == ClaimState::Running);
        let wanted = running().fold(0, |sum: u64, claim| sum.saturating_add(claim.need.get(SPARE_CPU_MILLIS)));
        let (left, now) = (self.bidder.cpu_left(), env.cx.now().ms);
        let starving = running().filter_map(|claim| {
            let (reserved, used) = (claim.need.get(SPARE_CPU_MILLIS), self.bidder.measured.of(&claim.id)?.cpu_millis);
            (used < reserved.div_ceil(STARVED_SHARE)).then(|| evictable(env, claim, reserved))
        });
        let starving: Vec<Evictable> = starving.collect();
        if left >= wanted.div_ceil(STARVED_SHARE) {
            self.evictions.starved_since_ms = None;
        } else if *self.evictions.starved_since_ms.get_or_insert(now) + STARVED_MS <= now {
            for id in choose(starving, wanted.saturating_sub(left.saturating_mul(STARVED_SHARE / 2))) {
                self.evict(env, id, preempted::STARVED);
            }
        }
    }

    /// Evicts the spare tasks that keep ordinary tasks of their namespace from its limit. Every machine selects the
    /// same claims, and stops its own.
    fn free_limits(&mut self, env: &mut Env) {
        if env.shares().is_none() || env.state.index().queue.is_empty() {
            return;
        }
        let namespaces: BTreeSet<&str> =
            self.spare_claims().map(|mine| mine.claim.task.app.namespace.as_str()).collect();
        let mut victims = Vec::new();
        for namespace in namespaces {
            if let (mut left, true) = rules::spare_limit(env, namespace) {
                let mut claims = rules::active_claims(env, namespace);
                claims.retain(|claim| claim.need.is_spare());
                victims.extend(beyond(claims, &mut left, |_| true).iter().map(|claim| claim.id));
            }
        }
        victims.into_iter().for_each(|id| self.evict(env, id, preempted::LIMIT_NEEDED));
    }

    /// Keeps a quarter of the task addresses free for ordinary tasks.
    fn free_addresses(&mut self, env: &mut Env) {
        let wanted = (Subnet::tasks() as u64 / 4).saturating_sub(self.bidder.addresses_free().into());
        if wanted > 0 {
            let holders = self.spare_claims().filter(|mine| mine.claim.address.is_some());
            let tasks = holders.map(|mine| evictable(env, &mine.claim, 1)).collect();
            choose(tasks, wanted).into_iter().for_each(|id| self.evict(env, id, preempted::ADDRESS_NEEDED));
        }
    }

    /// A drain waits for no spare task, not even for a job that an ordinary drain would let finish.
    fn leave_draining_machine(&mut self, env: &mut Env) {
        if drains(env) {
            let active = self.spare_claims().filter(|mine| mine.claim.state < ClaimState::Stopping);
            let victims: Vec<ClaimId> = active.map(|mine| mine.claim.id).collect();
            victims.into_iter().for_each(|id| self.evict(env, id, preempted::DRAINED));
        }
    }

    /// Records that the kernel has evicted a spare task. Its exit is reported next.
    pub(in crate::brain) fn killed_for_shortage(&mut self, env: &mut Env, id: ClaimId) {
        if self.bidder.claims.get(&id).is_some_and(|mine| mine.claim.need.is_spare()) {
            self.kill_spare(env, id);
        }
    }

    /// Recognizes an eviction by the kernel that happened while no daemon ran: a spare task without a memory limit
    /// cannot have exceeded one. An evicted task is not reported as out of memory, which would blame the task.
    pub(super) fn attribute_kill(&mut self, env: &mut Env, id: ClaimId, report: &mut TaskReport) {
        let TaskReport::Exited { exit_code: 1.., oom_killed: is_killed @ true, .. } = report else { return };
        let spec = self.bidder.claims.get(&id).and_then(|mine| mine.spec.as_ref());
        if spec.is_some_and(|spec| spec.limits.get(MEMORY_BYTES) == 0) {
            self.killed_for_shortage(env, id);
        }
        let reason = self.bidder.claims.get(&id).and_then(|mine| StopReason::of_claim(&mine.claim));
        *is_killed = reason != Some(StopReason::Preempted) || !self.spare_claims().any(|mine| mine.claim.id == id);
    }

    fn is_killed(&self, mine: &LocalClaim) -> bool {
        mine.claim.state == ClaimState::Stopping
            && mine.spec.as_ref().is_none_or(|spec| spec.grace_ms == 0)
            && !self.draining.contains_key(&mine.claim.id)
    }

    /// Evicts a task for lack of memory, without a drain or a grace period, even if it is already stopping.
    fn kill_spare(&mut self, env: &mut Env, id: ClaimId) {
        let live = self.bidder.claims.get(&id).filter(|mine| !mine.claim.state.has_ended() && !self.is_killed(mine));
        let Some(mine) = live else { return };
        let (is_stopping, spec) = (mine.claim.state == ClaimState::Stopping, mine.spec.clone());
        if let Some(spec) = spec {
            self.replace_spec(env, &id, TaskSpec { grace_ms: 0, ..TaskSpec::clone(&spec) });
        }
        let fails = self.evictions.bug == Some(SpareBug::FailEvicted);
        let why = if fails { StopReason::Overdue } else { StopReason::Preempted };
        self.awaited.insert(id);
        self.begin_stop(env, id, why, preempted::MEMORY_NEEDED, 0);
        self.order.hosts.remove(&id);
        if self.draining.remove(&id).is_some() || is_stopping {
            self.order_stop(env, &id);
        }
        self.evictions.paused_until_ms = Some(env.cx.now().ms + PAUSE_MS);
    }

    pub(in crate::brain) fn inject_spare_bug(&mut self, bug: SpareBug) {
        self.evictions.bug = Some(bug);
    }
}

/// Whether spare tasks are pending. They rank behind all others.
pub(super) fn is_spare_queued(env: &Env) -> bool {
    env.state.index().queue.iter().next_back().is_some_and(|(rank, ..)| rank.is_spare())
}

/// A task's work is its run time times the CPU that it reserves. That of a stopping task is lost anyway.
fn evictable(env: &Env, claim: &Claim, frees: u64) -> Evictable {
    let is_stopping = claim.state == ClaimState::Stopping;
    let ran_ms = claim.started_at.filter(|_| !is_stopping).map_or(0, |at| env.cx.now().wall.saturating_sub(at));
    let priority = if is_stopping { i32::MIN } else { claim.priority };
    Evictable { claim: claim.id, priority, frees, work: ran_ms.saturating_mul(claim.need.get(SPARE_CPU_MILLIS)) }
}

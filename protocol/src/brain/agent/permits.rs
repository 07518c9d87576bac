//! Holds back the voluntary stops of tasks with a disruption budget until the lock group has recorded a permit.
//!
//! Every voluntary stop passes through the task's own machine, whichever steward or successor requests it. The machine
//! therefore takes the permit: see [`crate::permits`].
//!
//! # Invariants
//!
//! - Every voluntary stop goes through `Agent::disrupt` on the task's own machine. Only that machine takes or returns
//!   the task's permit.

use std::collections::BTreeMap;

use super::Agent;
use super::machine::drains;
use crate::action::Action;
use crate::base::ids::{AppId, ClaimId, MoveId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::model::disruption::PermitWait;
use crate::model::{Claim, ClaimState};
use crate::permits::{Operation, PermitRequest, Permits, register_name};
use crate::wire::{StopReason, preempted};

/// The interval at which waiting stops are evaluated again, in ms.
const REVIEW_MS: u64 = 250;
/// The delay before the next request after one that failed or only read the register, in ms.
const RETRY_MS: u64 = 500;
/// How long a stop stays requested unless the request is repeated, in ms. Requests are repeated every 2 s.
const REQUESTED_MS: u64 = 3_000;
/// How long a task waits for the permits of its victims before it is placed again, in ms.
const SUCCESSOR_MS: u64 = 10_000;

/// The origin of a voluntary stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disruption {
    /// A steward's command, for a rollout, a drain or a migration.
    Command(StopReason),
    /// The task's volume moves to another machine.
    Move(MoveId),
    /// The task's volume switches over or is converted. The text says so.
    Volume(&'static str),
    /// A task of a higher priority takes over the resources.
    Preemption,
    /// A task of another namespace takes over the resources.
    Reclaim,
    /// The namespace exceeds its limit.
    OverLimit,
}

/// A stop that has no permit yet. Times are monotonic, in ms.
#[derive(Clone, Copy, Debug)]
struct PendingStop {
    claim: ClaimId,
    disruption: Disruption,
    first_ms: u64,
    last_ms: u64,
}

/// This machine's dealings with the register of one service.
#[derive(Debug, Default)]
struct Register {
    app: AppId,
    /// The register as of the last response.
    known: Permits,
    stops: Vec<PendingStop>,
    in_flight: Option<Operation>,
    /// Whether a request may have taken a permit, or may still take one, that `known` does not show. Only a successful
    /// swap rules that out.
    is_in_doubt: bool,
    /// Whether the last request failed.
    is_cut_off: bool,
    /// The monotonic time before which no request is sent, in ms.
    not_before_ms: u64,
}

/// The registers that this machine has used, by name. Each is kept until its app is removed.
#[derive(Debug, Default)]
pub(super) struct PermitState {
    registers: BTreeMap<String, Register>,
    review_ms: Option<u64>,
}

impl PermitState {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.review_ms
    }

    /// Schedules a review no later than the monotonic time `ms`, if there is any register.
    pub(super) fn review_by(&mut self, ms: u64) {
        if !self.registers.is_empty() {
            self.review_ms = Some(self.review_ms.map_or(ms, |earlier| earlier.min(ms)));
        }
    }

    /// The claims of a service that wait for a permit. `None` if no permit can be obtained now.
    pub(super) fn expected(&self, app: &AppId, service: &str) -> Option<Vec<ClaimId>> {
        let Some(register) = self.registers.get(&register_name(app, service)) else { return Some(Vec::new()) };
        let waiting = register.stops.iter().map(|stop| stop.claim);
        (!register.is_cut_off).then(|| waiting.collect())
    }

    fn register_of(&mut self, claim: &Claim) -> &mut Register {
        let (app, service) = (&claim.task.app, &claim.task.service);
        let new = || Register { app: app.clone(), ..Register::default() };
        self.registers.entry(register_name(app, service)).or_insert_with(new)
    }
}

impl Agent {
    /// Stops a claim as soon as the disruption budget of its service allows it. Without a budget, that is at once.
    pub(super) fn disrupt(&mut self, env: &mut Env, id: ClaimId, disruption: Disruption) {
        let claim = self.bidder.claims.get(&id).map(|mine| &mine.claim);
        let needs_permit =
            |claim: &&Claim| rules::budget_for(env, claim).is_some() && !self.order.held.contains_key(&id);
        let Some(claim) = claim.filter(needs_permit) else {
            return self.carry_out(env, id, disruption);
        };
        let now = env.cx.now().ms;
        let stops = &mut self.permits.register_of(claim).stops;
        match stops.iter_mut().find(|stop| stop.claim == id && stop.disruption == disruption) {
            Some(stop) => stop.last_ms = now,
            None => stops.push(PendingStop { claim: id, disruption, first_ms: now, last_ms: now }),
        }
        self.permits.review_by(now);
    }

    /// Stops a claim for a move of its volume, within its disruption budget.
    pub(in crate::brain) fn disrupt_for_move(&mut self, env: &mut Env, claim: ClaimId, id: MoveId) {
        self.disrupt(env, claim, Disruption::Move(id));
    }

    /// Restarts a claim because of its volume, within its disruption budget. The caller must repeat the request.
    pub(in crate::brain) fn disrupt_for_volume(&mut self, env: &mut Env, claim: ClaimId, reason: &'static str) {
        self.disrupt(env, claim, Disruption::Volume(reason));
    }

    fn carry_out(&mut self, env: &mut Env, id: ClaimId, disruption: Disruption) {
        match disruption {
            Disruption::Move(of) => self.stop_for_move(env, id, of),
            Disruption::Volume(reason) => self.stop_claim_because(env, id, StopReason::Restarted, reason),
            Disruption::Command(why) => self.stop_or_defer(env, id, why),
            Disruption::Preemption => self.stop_claim(env, id, StopReason::Preempted),
            Disruption::Reclaim => self.evict(env, id, preempted::RECLAIMED),
            Disruption::OverLimit => self.evict(env, id, preempted::OVER_LIMIT),
        }
    }

    /// Finds the permits that an earlier run of this peer may have left unused, and forgets its waiting stops.
    pub(super) fn resume_permits(&mut self, env: &mut Env) {
        let running = self.bidder.claims.values().map(|mine| &mine.claim);
        let running = running.filter(|claim| claim.state == ClaimState::Running);
        let is_concerned = |claim: &&Claim| {
            claim.permit_wait.is_some() || rules::budget_of(env, &claim.task.app, &claim.task.service).is_some()
        };
        for claim in running.filter(is_concerned).cloned().collect::<Vec<_>>() {
            self.permits.register_of(&claim).is_in_doubt = true;
            self.set_permit_wait(env, claim.id, None);
        }
        self.permits.review_by(env.cx.now().ms);
    }

    pub(super) fn permits_tick(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        if self.permits.review_ms.take_if(|review_ms| *review_ms <= now).is_none() {
            return;
        }
        for name in self.permits.registers.keys().cloned().collect::<Vec<_>>() {
            self.review_stops(env, &name);
            self.request_permit(env, &name);
        }
    }

    /// Drops the stops that are no longer requested, and carries out those that need no permit any more.
    fn review_stops(&mut self, env: &mut Env, name: &str) {
        let now = env.cx.now().ms;
        let stops = self.permits.registers.get(name).map(|register| register.stops.clone()).unwrap_or_default();
        let mut pending = Vec::new();
        for stop in &stops {
            let has_successor = matches!(stop.disruption, Disruption::Preemption | Disruption::Reclaim);
            if has_successor && now >= stop.first_ms + env.wait_for_all_ms(SUCCESSOR_MS, 40) {
                self.give_up_successors(env, stop.claim);
            }
            match self.requested_claim(env, stop).map(|claim| rules::budget_for(env, claim).is_some()) {
                Some(true) => pending.push(*stop),
                Some(false) => self.carry_out(env, stop.claim, stop.disruption),
                None => {}
            }
        }
        for stop in stops.iter().filter(|stop| pending.iter().all(|other| other.claim != stop.claim)) {
            self.set_permit_wait(env, stop.claim, None);
        }
        self.permits.registers.entry(name.into()).and_modify(|register| register.stops = pending);
    }

    /// The claim of a stop, if it still runs and the stop is still requested.
    fn requested_claim<'a>(&'a self, env: &'a Env, stop: &PendingStop) -> Option<&'a Claim> {
        let is_requested = match stop.disruption {
            // A steward repeats this command only rarely while other replicas are down.
            Disruption::Command(StopReason::Draining) => drains(env),
            Disruption::Move(id) if !volumes::is_stopping_for(env, &id) => false,
            Disruption::Command(_) | Disruption::Move(_) | Disruption::Volume(_) | Disruption::OverLimit => {
                env.cx.now().ms < stop.last_ms + env.wait_for_all_ms(REQUESTED_MS, 16)
            }
            Disruption::Preemption | Disruption::Reclaim => self.successors_of(stop.claim).next().is_some(),
        };
        self.own_running(&stop.claim).filter(|_| is_requested)
    }

    /// A running claim of this machine. One whose stop only waits for its dependents has used its permit.
    fn own_running(&self, id: &ClaimId) -> Option<&Claim> {
        let claim = self.bidder.claims.get(id).map(|mine| &mine.claim);
        claim.filter(|claim| claim.state == ClaimState::Running && !self.order.held.contains_key(id))
    }

    /// The claims that wait to take over the resources of `victim`.
    fn successors_of(&self, victim: ClaimId) -> impl Iterator<Item = &Claim> {
        let claims = self.bidder.claims.values().map(|mine| &mine.claim);
        claims.filter(move |claim| claim.state <= ClaimState::Starting && claim.takes_over.contains(&victim))
    }

    /// Ends the claims that wait for a victim without a permit, so that their stewards look for another place.
    fn give_up_successors(&mut self, env: &mut Env, victim: ClaimId) {
        for claim in self.successors_of(victim).cloned().collect::<Vec<_>>() {
            let text = "placing the task again, because a disruption budget protects a task that it would preempt";
            env.note_in(&claim.task.app.namespace, "budget", claim.task.to_string(), text);
            self.stop_claim(env, claim.id, StopReason::Preempted);
        }
    }

    /// The permits that count against a budget: all but this machine's own unused ones, which are returned second.
    fn split_permits(&self, env: &Env, permits: &Permits) -> (Vec<ClaimId>, Vec<ClaimId>) {
        let (mut used, unused): (Vec<ClaimId>, Vec<ClaimId>) =
            permits.claims.iter().copied().partition(|id| self.own_running(id).is_none());
        if env.cx.has(InjectedBug::IgnorePermits) {
            used.clear();
        }
        (used, unused)
    }

    /// Sends the next request about a register, if one is due, and publishes why its stops wait.
    fn request_permit(&mut self, env: &mut Env, name: &str) {
        let now = env.cx.now().ms;
        let Some(register) = self.permits.registers.get(name) else { return };
        if env.state.documents().get(&register.app).is_none_or(|document| document.deleted) {
            if register.in_flight.is_none() {
                self.permits.registers.remove(name);
                let request = PermitRequest { name: name.into(), operation: Operation::Delete };
                env.cx.emit(Action::Permits { request });
            }
            return;
        }
        let (used, returned) = self.split_permits(env, &register.known);
        let claims: Vec<&Claim> = register.stops.iter().filter_map(|stop| self.own_running(&stop.claim)).collect();
        let wait_of = |claim: &&Claim| match rules::fits_budget(env, claim, &used) {
            true => (claim.id, register.is_cut_off.then_some(PermitWait::Quorum)),
            false => (claim.id, Some(PermitWait::Budget)),
        };
        let waits: Vec<(ClaimId, Option<PermitWait>)> = claims.iter().map(wait_of).collect();
        let taken = waits.iter().find(|(_, wait)| *wait != Some(PermitWait::Budget)).map(|(id, _)| *id);
        let must_swap = taken.is_some() || !returned.is_empty() || register.is_in_doubt;
        // Another machine may have returned the permit that is in the way.
        let must_read = register.is_cut_off || claims.iter().any(|claim| rules::fits_budget(env, claim, &[]));
        let (base, is_due) = (register.known.token, register.in_flight.is_none() && register.not_before_ms <= now);
        if must_swap || must_read || !waits.is_empty() {
            self.permits.review_by(now + REVIEW_MS);
        }
        waits.into_iter().for_each(|(id, wait)| self.set_permit_wait(env, id, wait));
        let operation = match is_due {
            true if must_swap => Operation::Swap { base, token: env.cx.draw() | 1, returned, taken },
            true if must_read => Operation::Read,
            _ => return,
        };
        if let Some(register) = self.permits.registers.get_mut(name) {
            register.is_in_doubt |= taken.is_some();
            register.in_flight = Some(operation.clone());
        }
        env.cx.emit(Action::Permits { request: PermitRequest { name: name.into(), operation } });
    }

    /// Handles the result of [`Action::Permits`].
    pub(in crate::brain) fn handle_permits(&mut self, env: &mut Env, name: &str, result: Result<Permits, String>) {
        let now = env.cx.now().ms;
        self.permits.review_by(now);
        let Some(register) = self.permits.registers.get_mut(name) else { return };
        let operation = register.in_flight.take();
        register.is_cut_off = result.is_err();
        if let Ok(permits) = result {
            register.known = permits;
        }
        match operation {
            Some(Operation::Swap { token, taken, .. }) if register.known.token == token => {
                register.is_in_doubt = false;
                taken.into_iter().for_each(|id| self.use_permit(env, name, id));
            }
            // Another machine was first. The next request is based on its change.
            Some(Operation::Swap { .. }) if !register.is_cut_off => {}
            _ => register.not_before_ms = now + RETRY_MS,
        }
    }

    /// Stops a claim that has its permit, unless the stop was cancelled or a replica went down meanwhile. The next
    /// request then returns the permit.
    fn use_permit(&mut self, env: &mut Env, name: &str, id: ClaimId) {
        let Some(register) = self.permits.registers.get(name) else { return };
        let (used, _) = self.split_permits(env, &register.known);
        let may_stop = |stop: &&PendingStop| {
            stop.claim == id
                && self.requested_claim(env, stop).is_some_and(|claim| rules::fits_budget(env, claim, &used))
        };
        if let Some(stop) = register.stops.iter().find(may_stop).copied() {
            self.set_permit_wait(env, id, None);
            self.carry_out(env, id, stop.disruption);
        }
    }

    /// Publishes in a claim why its stop waits, and logs the start of a wait.
    fn set_permit_wait(&mut self, env: &mut Env, id: ClaimId, wait: Option<PermitWait>) {
        let Some(mine) = self.bidder.claims.get_mut(&id).filter(|mine| mine.claim.permit_wait != wait) else {
            return;
        };
        let is_new = std::mem::replace(&mut mine.claim.permit_wait, wait).is_none();
        let claim = mine.claim.clone();
        self.write_claim(env, &claim, Urgency::Ordinary);
        if is_new {
            let text = "the task keeps running until its disruption budget allows it to stop";
            env.note_in(&claim.task.app.namespace, "budget", claim.task.to_string(), text);
        }
    }

    /// Stops a task for a move, now that its disruption budget allows it.
    fn stop_for_move(&mut self, env: &mut Env, claim: ClaimId, id: MoveId) {
        if let Some(record) = volumes::freeze(env, id) {
            let reason = format!("its volume is moving to {}", env.state.machine_name(&record.to));
            self.stop_claim_because(env, claim, StopReason::Restarted, &reason);
        }
    }
}

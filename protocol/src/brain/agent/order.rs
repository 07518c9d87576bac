//! Stops tasks in order: each ends before its dependencies, its file servers and its sidecars.
//!
//! The machine of a dependency holds back its stop while a dependent task is about to end on any machine. The task
//! stays `running` meanwhile, so it keeps its name and its traffic. The machine decides this from its own ledger, so it
//! works in a shutdown and with a steward of any version. A dependent that stays, or whose machine is down, delays
//! nothing, and every wait has a time limit.

use std::collections::{BTreeMap, BTreeSet};

use super::Agent;
use super::file_servers::clients_at_risk;
use super::machine::drains;
use crate::base::ids::{AppId, ClaimId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::rules::file_servers;
use crate::brain::rules::stop_order::{self, is_ordered, is_outdated, is_unwanted, outlasts_owner};
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{Claim, ClaimState, Mode, ServiceSpec};
use crate::steward::rollout::LEAVE_MS;
use crate::wire::StopReason;

/// The interval at which held stops are evaluated again, in ms.
pub(super) const REVIEW_MS: u64 = 100;
/// Each service that a review examines lengthens that interval by this much, which bounds the CPU time of reviews.
const SERVICE_REVIEW_MS: u64 = 5;
/// The time that a task gets in addition to its drain and grace periods, for commands and reports to arrive, in ms.
const MARGIN_MS: u64 = 5_000;
/// How long a stop waits for the change that caused it, which tells what else stops, in ms.
const CHANGE_MS: u64 = 3_000;
/// How long a shutdown waits to learn of other machines that shut down at the same time, in ms.
const TOGETHER_MS: u64 = 500;
/// A wait that lasts this long is reported in an event, in ms.
const REPORT_MS: u64 = 15_000;

/// A stop that waits for other tasks. Times are monotonic, in ms.
#[derive(Debug)]
pub(super) struct HeldStop {
    pub why: StopReason,
    pub reason: String,
    since_ms: u64,
    /// The time limit, as of the last review.
    until_ms: u64,
    /// Whether an event has reported the wait.
    is_reported: bool,
}

/// The stops that wait on this machine.
#[derive(Debug, Default)]
pub(super) struct StopOrder {
    pub held: BTreeMap<ClaimId, HeldStop>,
    /// Stopping claims whose guests must end first, each with the monotonic time limit in ms.
    pub hosts: BTreeMap<ClaimId, u64>,
    pub is_shutdown: bool,
    /// The earliest monotonic time of the next review, in ms.
    review_ms: u64,
}

impl StopOrder {
    pub(super) fn deadline(&self) -> Option<u64> {
        (!self.held.is_empty()).then_some(self.review_ms)
    }
}

/// What the tasks of one service wait for.
#[derive(Clone, Copy, Debug)]
struct Dependents {
    /// Whether a dependent task is about to end.
    are_ending: bool,
    /// The time in which they all can end, one service after another, in ms.
    limit_ms: u64,
}

/// Whether a stop may wait. The others protect data, or keep a task from running twice.
pub(super) fn may_wait(env: &Env, why: StopReason) -> bool {
    use StopReason::{Draining, Duplicate, Outdated, Overdue, Preempted, Replaced, Restarted, Unhealthy, Unwanted};
    matches!(why, Unwanted | Duplicate | Outdated | Draining | Restarted | Replaced | Unhealthy | Preempted | Overdue)
        && !env.cx.has(InjectedBug::JumpGates)
}

/// The longest time that a task of a service takes to stop, in ms.
pub(super) fn stop_ms(service: &ServiceSpec) -> u64 {
    service.stop_ms().saturating_add(MARGIN_MS)
}

/// [`CHANGE_MS`] on this cluster's links.
fn change_ms(env: &Env) -> u64 {
    env.wait_for_all_ms(CHANGE_MS, 12)
}

impl Agent {
    /// Holds back the stop of a running task that may have to wait for others. Returns whether it did.
    pub(super) fn hold_stop(&mut self, env: &Env, id: ClaimId, why: StopReason, reason: &str) -> bool {
        let claim = self.bidder.claims.get(&id).map(|mine| &mine.claim);
        let Some(claim) = claim.filter(|claim| claim.state == ClaimState::Running && may_wait(env, why)) else {
            return false;
        };
        let Some(document) = env.state.documents().get(&claim.task.app) else { return false };
        let is_needed = |service: &ServiceSpec| stop_order::needs(service).any(|name| name == claim.task.service);
        let is_concerned = || {
            self.is_sidecar(&id)
                || document.known_services().any(|(_, service)| is_needed(service))
                || !clients_at_risk(env, document, &claim.task.service, why).is_empty()
        };
        if !is_ordered(document) || !is_concerned() {
            return false;
        }
        let now = env.cx.now().ms;
        let until_ms = now + change_ms(env);
        let new = || HeldStop { why, reason: reason.into(), since_ms: now, until_ms, is_reported: false };
        let held = self.order.held.entry(id).or_insert_with(new);
        // The end of a drain cancels its stops, so any other reason replaces that one. In a shutdown it takes
        // precedence, because it makes the steward wait for this machine's return.
        let replaces = match self.order.is_shutdown {
            true => why == StopReason::Draining,
            false => held.why == StopReason::Draining,
        };
        if replaces {
            (held.why, held.reason) = (why, reason.into());
        }
        true
    }

    /// The latest monotonic time until which a stop waits for other tasks, in ms.
    pub(crate) fn stops_held_until(&self) -> Option<u64> {
        self.order.held.values().map(|held| held.until_ms).max()
    }

    /// Carries out the held stops that have nothing left to wait for.
    pub(super) fn release_stops(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        if self.order.held.is_empty() || now < self.order.review_ms {
            return;
        }
        if !drains(env) && !self.order.is_shutdown {
            let before = self.order.held.len();
            self.order.held.retain(|_, held| held.why != StopReason::Draining);
            if self.order.held.len() < before {
                // A cancelled stop returns its permit.
                self.permits.review_by(now);
            }
        }
        let mut known = BTreeMap::new();
        let limits: Vec<(ClaimId, Option<u64>)> =
            self.order.held.iter().map(|(id, held)| (*id, self.held_until(env, id, held, &mut known))).collect();
        self.order.review_ms = now + REVIEW_MS + SERVICE_REVIEW_MS * known.len() as u64;
        for (id, until_ms) in limits {
            if let Some(until_ms) = until_ms.filter(|until_ms| now < *until_ms) {
                self.keep_holding(env, id, until_ms);
                continue;
            }
            let Some(HeldStop { why, reason, .. }) = self.order.held.remove(&id) else { continue };
            if let Some(task) = until_ms.and(self.claim(&id)).map(|claim| claim.task.clone()) {
                let text = "stopping the task, although the tasks that should stop first have not ended in time";
                env.note_in(&task.app.namespace, "stop-order", task.to_string(), text);
            }
            self.begin_stop(env, id, why, &reason, self.drain_ms(env, &id, why));
        }
    }

    /// Records the time limit of a stop that still waits, and reports a long wait once.
    fn keep_holding(&mut self, env: &mut Env, id: ClaimId, until_ms: u64) {
        let (Some(held), Some(mine)) = (self.order.held.get_mut(&id), self.bidder.claims.get(&id)) else { return };
        let (now, task) = (env.cx.now().ms, &mine.claim.task);
        held.until_ms = until_ms;
        if now >= held.since_ms + REPORT_MS && !std::mem::replace(&mut held.is_reported, true) {
            let seconds = (until_ms - now).div_ceil(1_000);
            let text = format!("the task keeps running for up to {seconds} s, until the tasks that need it have ended");
            env.note_in(&task.app.namespace, "stop-order", task.to_string(), text);
        }
    }

    /// The monotonic time limit of a stop's wait, in ms. `None` if it waits for nothing. `known` caches the dependents
    /// by service and by the text of the stop's reason.
    fn held_until(
        &self,
        env: &Env,
        id: &ClaimId,
        held: &HeldStop,
        known: &mut BTreeMap<(AppId, String, &'static str), Dependents>,
    ) -> Option<u64> {
        let claim = self.claim(id)?;
        let (app, name) = (&claim.task.app, &claim.task.service);
        let document = env.state.documents().get(app).filter(|document| is_ordered(document))?;
        let news_ms = match held.why {
            StopReason::Draining if self.order.is_shutdown => env.wait_for_all_ms(TOGETHER_MS, 4),
            StopReason::Unwanted | StopReason::Outdated
                if !drains(env) && !is_unwanted(env, document, claim) && !is_outdated(document, claim) =>
            {
                change_ms(env)
            }
            _ => 0,
        };
        if env.cx.now().ms < held.since_ms + news_ms {
            return Some(held.since_ms + news_ms);
        }
        let mut dependents = |name: &String| {
            let key = (app.clone(), name.clone(), held.why.words());
            *known.entry(key).or_insert_with(|| self.dependents(env, document, name, held.why))
        };
        let own = dependents(name);
        let is_last = |_: &&Claim| document.known_service(name).is_some_and(|one| outlasts_owner(document, one));
        let is_leaving = |owner: &&Claim| {
            self.is_ending(env, document, owner)
                || is_drain(env, held.why)
                || held.why == StopReason::Outdated && is_outdated(document, owner)
        };
        let owner = claim.network_of.and_then(|owner| self.claim(&owner)).filter(|owner| !owner.state.has_ended());
        let limit_ms = match owner.filter(is_last).filter(is_leaving) {
            Some(Claim { task, .. }) => {
                let owner_ms = document.known_service(&task.service).map_or(0, stop_ms);
                dependents(&task.service).limit_ms.saturating_add(owner_ms)
            }
            None if own.are_ending => own.limit_ms,
            None => return None,
        };
        Some(held.since_ms.saturating_add(limit_ms))
    }

    /// Whether a claim on any machine is stopping, or will be told to.
    pub(super) fn is_ending(&self, env: &Env, document: &Document, claim: &Claim) -> bool {
        claim.state == ClaimState::Stopping
            || self.order.held.contains_key(&claim.id)
            || is_unwanted(env, document, claim)
    }

    /// Whether a claim must leave its machine because of a drain or a shutdown.
    pub(super) fn is_drained(&self, env: &Env, entry: &ClaimEntry) -> bool {
        env.state.is_draining(&entry.owner) && !self.switches.is_delayed(&entry.claim.task)
    }

    /// Examines the dependents of a service whose tasks stop for the reason `why`.
    fn dependents(&self, env: &Env, document: &Document, name: &str, why: StopReason) -> Dependents {
        let is_drain = is_drain(env, why);
        let clients_ms = self.clients_end_within(env, document, name, why);
        let mut found = Dependents { are_ending: clients_ms.is_some(), limit_ms: clients_ms.unwrap_or(0) };
        let mut handover_ms = 0;
        for dependent in stop_order::dependents_of(document, name) {
            let Some(service) = document.known_service(dependent) else { continue };
            found.limit_ms = found.limit_ms.saturating_add(stop_ms(service));
            if is_drain && !self.order.is_shutdown {
                // A task leaves a draining machine only when its replacement is ready.
                handover_ms = service.start_deadline_ms().saturating_add(LEAVE_MS).max(handover_ms);
            }
            if found.are_ending || service.sidecar_of() == Some(name) {
                continue;
            }
            let is_ending = |entry: &ClaimEntry| {
                let is_leaving = is_drain && self.is_drained(env, entry);
                !entry.claim.state.has_ended()
                    && env.peers.members().state(&entry.owner) <= State::Suspect
                    && (self.is_ending(env, document, &entry.claim) || is_leaving)
            };
            let slots = env.state.index().slots(&document.app, dependent);
            found.are_ending = slots.is_some_and(|slots| slots.values().flatten().any(is_ending))
                || why == StopReason::Outdated && stop_order::restarts_first(env, document, dependent).is_some();
        }
        Dependents { limit_ms: found.limit_ms.saturating_add(handover_ms), ..found }
    }

    /// The live guests that must end before a claim does, each with the time that it may take, in ms.
    pub(super) fn leading_guests(&self, env: &Env, id: ClaimId) -> Vec<(ClaimId, u64)> {
        let Some(document) = self.claim(&id).and_then(|claim| env.state.documents().get(&claim.task.app)) else {
            return Vec::new();
        };
        let has_guests = document.known_services().any(|(_, one)| one.container.network.shared_with.is_some());
        if !has_guests || !is_ordered(document) {
            return Vec::new();
        }
        let leading = |guest: &Claim| {
            let service = document.known_service(&guest.task.service)?;
            (!outlasts_owner(document, service)).then(|| (guest.id, stop_ms(service)))
        };
        self.guests_of(id).filter_map(leading).collect()
    }

    /// Stops the guests of a stopping claim. Returns whether the claim must still wait for them.
    pub(super) fn awaits_guests(&mut self, env: &mut Env, id: ClaimId) -> bool {
        let Some(until_ms) = self.order.hosts.remove(&id) else { return false };
        let (guests, owner) = (self.leading_guests(env, id), self.claim(&id).map(|claim| claim.task.to_string()));
        let Some(owner) = owner.filter(|_| !guests.is_empty() && env.cx.now().ms < until_ms) else { return false };
        let reason = format!("it shared the network of {owner}, which was stopping");
        guests.into_iter().for_each(|(guest, _)| self.stop_guest(env, guest, &reason));
        self.order.hosts.insert(id, until_ms);
        true
    }

    /// Stops a guest at once. It keeps the reason of a stop that was held back.
    pub(super) fn stop_guest(&mut self, env: &mut Env, id: ClaimId, reason: &str) {
        match self.order.held.remove(&id) {
            Some(held) => self.begin_stop(env, id, held.why, &held.reason, 0),
            None => self.begin_stop(env, id, StopReason::Readdressed, reason, 0),
        }
    }

    /// Whether a global task depends on a live task of this machine that is not global, or may mount the files of
    /// one. It then cannot stop last.
    pub(super) fn needs_local_task(&self, env: &Env, claim: &Claim) -> bool {
        let Some(document) = env.state.documents().get(&claim.task.app) else { return false };
        if document.known_service(&claim.task.service).is_some_and(file_servers::is_client) {
            return true;
        }
        let mut needed: BTreeSet<&str> = stop_order::dependencies_of(&document.spec, &claim.task.service);
        needed.retain(|name| document.spec.services.get(*name).is_some_and(|one| one.mode != Mode::Global));
        let is_needed =
            |other: &Claim| other.task.app == claim.task.app && needed.contains(other.task.service.as_str());
        !needed.is_empty() && self.bidder.live().any(|mine| is_needed(&mine.claim))
    }
}

/// Whether a stop is part of a drain or a shutdown. A steward reports a global task on a draining machine as unwanted.
pub(super) fn is_drain(env: &Env, why: StopReason) -> bool {
    matches!(why, StopReason::Unwanted | StopReason::Draining) && drains(env)
}

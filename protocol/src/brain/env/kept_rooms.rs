//! The room that a task keeps while it restarts: its resources on its machine, and its part of the namespace's limit.
//!
//! No record describes that room. Each peer derives it from the claims, for its own machine and for the namespaces
//! with a quota.
//!
//! # Invariants
//!
//! - Kept room only restricts the bids for other services. A slot keeps it for [`KEPT_MS`] after the first of a series
//!   of failures, so a task that keeps crashing gives it up.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Env;
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::base::injected_bug::OutageBug;
use crate::base::order::OrderBy;
use crate::brain::state::Applied;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, ClaimState, Mode, Resources, ServiceSpec};
use crate::placement::preemption::outranks;
use crate::steward::{array, slot};
use crate::wire::StopReason;

/// How long a slot keeps its room, in ms.
const KEPT_MS: u64 = 300_000;
/// A task that runs for this long ends a series of failures, in ms.
const RECOVERED_MS: u64 = 60_000;
/// The interval of reviews while any room is kept, in ms.
const REVIEW_MS: u64 = 1_000;
/// The maximum number of slots that are followed.
const SLOTS_MAX: usize = 4_096;

/// The resources of an ended claim that wait for the next attempt of its task.
#[derive(Debug)]
pub(in crate::brain) struct KeptRoom {
    pub machine: PeerId,
    pub claim: Arc<Claim>,
}

#[derive(Debug, Default)]
pub(in crate::brain) struct KeptRooms {
    /// The slots whose task has ended lately. Each has the monotonic end of its room in ms, once it has been reviewed.
    slots: BTreeMap<TaskId, Option<u64>>,
    /// Ordered by priority, and then by age.
    rooms: Vec<KeptRoom>,
    /// The monotonic time of the next review, in ms.
    pub review_ms: Option<u64>,
    /// Whether a review has released room on this machine.
    pub has_released: bool,
}

/// The state of a slot that is followed.
enum Vacancy<'a> {
    /// No task will need the room.
    Over,
    /// Another attempt runs, but has not recovered yet.
    Retried,
    /// The slot waits for the attempt after this one.
    Open(&'a ClaimEntry),
}

impl KeptRoom {
    pub fn is_for(&self, app: &AppId, service: &str) -> bool {
        self.claim.task.app == *app && self.claim.task.service == service
    }

    /// Whether a service's tasks may use this room. Those that could preempt the running task may.
    pub fn admits(&self, env: &Env, app: &AppId, service: &str) -> bool {
        let Some(spec) = env.state.desired_service(app, service) else { return false };
        if self.is_for(app, service) || outranks(&app.namespace, spec.priority, &self.claim) {
            return true;
        }
        let is_guaranteed = |namespace: &str, need: &Resources| {
            let account = env.shares().map(|shares| shares.account(namespace));
            account.is_some_and(|account| account.guaranteed_copies(&account.active, &quota_amounts(need)) > 0)
        };
        let owner = &self.claim.task.app.namespace;
        app.namespace != *owner
            && is_guaranteed(&app.namespace, &spec.need())
            && !is_guaranteed(owner, &self.claim.need)
    }
}

/// Whether the task of an ended claim may be restarted in its room.
pub(in crate::brain) fn may_keep_room(claim: &Claim) -> bool {
    use StopReason::{Astray, Duplicate, GivenUp, Outdated, Preempted, Unwanted};
    let is_given_up = matches!(claim.state, ClaimState::Preempted | ClaimState::Superseded)
        || matches!(StopReason::of_claim(claim), Some(Astray | Duplicate | GivenUp | Outdated | Preempted | Unwanted));
    let app = &claim.task.app;
    claim.started_at.is_some() && !is_given_up && !claim.need.is_spare() && !app.is_drawn() && !app.is_framework()
}

impl Env {
    /// The rooms that are kept on this machine.
    pub(in crate::brain) fn rooms_kept_here(&self) -> impl Iterator<Item = &KeptRoom> {
        self.kept_rooms.rooms.iter().filter(|room| room.machine == self.cx.me())
    }

    /// Whether a service keeps room on any machine that this peer follows.
    pub(in crate::brain) fn keeps_room(&self, app: &AppId, service: &str) -> bool {
        self.kept_rooms.rooms.iter().any(|room| room.is_for(app, service))
    }

    /// The amounts that kept rooms count against a namespace's limit before a service's tasks.
    pub(in crate::brain) fn amounts_kept_from(&self, app: &AppId, service: &str) -> Resources {
        let mut amounts = Resources::default();
        // After a limit was lowered, two services must not wait for each other.
        for room in self.kept_rooms.rooms.iter().take_while(|room| !room.is_for(app, service)) {
            if room.claim.task.app.namespace == app.namespace && !room.admits(self, app, service) {
                amounts.add(&quota_amounts(&room.claim.need));
            }
        }
        amounts
    }

    pub(super) fn follow_vacancies(&mut self, applied: &Applied) {
        let mut is_stale = match applied {
            Applied::Document { .. } => !self.kept_rooms.rooms.is_empty(),
            Applied::Machine { owner, .. } => *owner == self.cx.me() && !self.kept_rooms.slots.is_empty(),
            _ => false,
        };
        for change in applied.claims() {
            let Some(claim) = &change.after else { continue };
            let is_followed = || change.owner == self.cx.me() || self.has_quota(&claim.task.app.namespace);
            let has_place = self.kept_rooms.slots.len() < SLOTS_MAX;
            if claim.state.has_ended() && may_keep_room(claim) && has_place && is_followed() {
                self.kept_rooms.slots.entry(claim.task.clone()).or_default();
            }
            is_stale |= self.kept_rooms.slots.contains_key(&claim.task);
        }
        if is_stale && self.cx.outage_bug != Some(OutageBug::LoseRoom) {
            self.kept_rooms.review_ms = Some(self.cx.now().ms);
        }
    }

    /// Brings the kept rooms up to date. Call it before they are read.
    pub(in crate::brain) fn review_kept_rooms(&mut self) {
        let now_ms = self.cx.now().ms;
        if self.kept_rooms.review_ms.take_if(|review_ms| *review_ms <= now_ms).is_none() {
            return;
        }
        let mut slots = std::mem::take(&mut self.kept_rooms.slots);
        let mut rooms = Vec::new();
        slots.retain(|task, until_ms| match self.vacancy(task) {
            Vacancy::Over => false,
            Vacancy::Retried => true,
            Vacancy::Open(last) => {
                let end_ms = self.end_of_room(last, *until_ms);
                *until_ms = Some(end_ms);
                if now_ms < end_ms && self.takes_tasks(&last.owner) {
                    rooms.push(KeptRoom { machine: last.owner, claim: last.claim.clone() });
                }
                true
            }
        });
        rooms.order_by_key(|room| (std::cmp::Reverse(room.claim.priority), room.claim.accepted_at, room.claim.id));
        let is_gone = |old: &KeptRoom| rooms.iter().all(|room| room.claim.id != old.claim.id);
        let has_released = self.rooms_kept_here().any(is_gone);
        let interval_ms = if rooms.is_empty() { RECOVERED_MS } else { REVIEW_MS };
        self.kept_rooms = KeptRooms {
            review_ms: (!slots.is_empty()).then_some(now_ms + interval_ms),
            has_released: self.kept_rooms.has_released || has_released,
            slots,
            rooms,
        };
    }

    fn takes_tasks(&self, machine: &PeerId) -> bool {
        self.peers.members().state(machine) <= State::Suspect && !self.state.is_draining(machine)
    }

    fn vacancy(&self, task: &TaskId) -> Vacancy<'_> {
        let service = self.state.desired_service(&task.app, &task.service).filter(|one| self.wants(task, one));
        let entries = self.state.index().slots(&task.app, &task.service).and_then(|slots| slots.get(&task.slot));
        let Some((service, entries)) = service.zip(entries) else { return Vacancy::Over };
        let ran = entries.iter().filter(|entry| entry.claim.state.has_ended() && entry.claim.started_at.is_some());
        let Some(last) = ran.min_by_key(slot::last_first).filter(|last| may_keep_room(&last.claim)) else {
            return Vacancy::Over;
        };
        let is_successor = |entry: &ClaimEntry| {
            let is_up = self.peers.members().state(&entry.owner) <= State::Suspect;
            !entry.claim.state.has_ended() && (is_up || entry.claim.attempt > last.claim.attempt)
        };
        if entries.iter().any(is_successor) {
            let has_recovered = self.cx.now().ms >= last.ended_ms.saturating_add(KEPT_MS);
            return if has_recovered { Vacancy::Over } else { Vacancy::Retried };
        }
        // A member that has succeeded runs again if another one fails.
        let of_revision = entries.iter().filter(|entry| entry.claim.revision == last.claim.revision);
        let is_finished = !service.restarts_together() && array::last(service, of_revision).is_some();
        let outcome = self.state.documents().get(&task.app).and_then(|one| one.outcome(&task.service, &task.slot));
        match is_finished || outcome.is_some_and(|outcome| outcome.attempt >= last.claim.attempt) {
            true => Vacancy::Over,
            false => Vacancy::Open(last),
        }
    }

    /// Whether a slot is one of the regular slots that a service needs now.
    fn wants(&self, task: &TaskId, service: &ServiceSpec) -> bool {
        let is_regular = match service.mode {
            Mode::Global => service.replicas > 0,
            Mode::Replicated => array::is_own(&task.slot, service.replicas),
        };
        is_regular && service.schedule.is_none() && !self.state.sleeps(&task.app, &task.service)
    }

    /// The monotonic time until which a slot keeps its room, in ms. `earlier_ms` is that time for an earlier attempt.
    fn end_of_room(&self, last: &ClaimEntry, earlier_ms: Option<u64>) -> u64 {
        let (now, task) = (self.cx.now(), &last.claim.task);
        let waits_for_gang = last.claim.gang && last.claim.exit_code == Some(0);
        let slots = self.state.index().slots(&task.app, &task.service).filter(|_| waits_for_gang);
        let mut members = slots.into_iter().flat_map(|slots| slots.values()).flatten();
        if members.any(|entry| entry.claim.attempt == last.claim.attempt && entry.claim.state == ClaimState::Running) {
            return now.ms + KEPT_MS;
        }
        let age_ms = now.wall.saturating_sub(last.ended_at(now).unwrap_or(0));
        let own_ms = now.ms + KEPT_MS.saturating_sub(age_ms);
        match earlier_ms {
            Some(earlier_ms) if slot::ran_ms(&last.claim) < RECOVERED_MS => earlier_ms,
            Some(earlier_ms) => own_ms.max(earlier_ms),
            None => own_ms,
        }
    }
}

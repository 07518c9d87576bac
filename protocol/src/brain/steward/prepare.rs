//! The steward's side of a preparation, which makes sure that a replacement can start before its task is stopped.
//!
//! The steward asks one machine after another, best first, until one has capacity for the replacement and has obtained
//! its image, secrets and mounts. The plan then stops the old task, and the steward offers the slot to that machine.
//! If every machine rejects the request, the old task keeps running and the steward starts over after a back-off.
//!
//! Preparations exist only in memory. A new steward repeats them, which is quick because the image is already there.
//!
//! # Invariants
//!
//! - A task is stopped for a new revision only after a machine has prepared its replacement, or after the replacement
//!   serves. Peers of protocol 2 are exempt.

mod candidates;
mod exchange;
mod standby;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) use self::standby::Standby;
use rialto_primitives::Backoff;

use super::Steward;
use super::migration::Purpose;
use super::replicas::solicit_for_slot;
use crate::base::ids::{AppId, ClaimId, PeerId, TaskId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::ledger::index::ClaimEntry;
use crate::membership::Loss;
use crate::model::rollout::Phase;
use crate::model::{AppSpec, ClaimState, ServiceSpec};
use crate::steward::readiness::{Obstacle, Readiness, bounded_error};
use crate::steward::reconcile::Plan;
use crate::wire::market::Slot;
use crate::wire::prepare::{Prepare, PrepareStatus, Prepared};
use crate::wire::{Message, PROTOCOL_SAFETY};

/// Interval at which a request is repeated, in ms.
const POLL_MS: u64 = 1_000;
/// A machine that has not responded for this long is replaced by the next candidate, in ms.
const SILENT_MS: u64 = 5_000;
/// A preparation ends when no plan has asked for it for this long, in ms.
const UNUSED_MS: u64 = 5_000;
/// Maximum number of machines asked in one round.
const ASKED_MAX: usize = 32;
/// Maximum number of executor failures in one round. Each may cost a request to a registry.
const FAILURES_MAX: usize = 3;
/// The number of unsuccessful rounds after which the rollout reports an obstacle.
const ROUNDS_TOLERATED: u32 = 2;
/// The back-off after the first round, in ms. It doubles with each further round.
const BACKOFF_MS: u64 = 1_000;
/// Maximum back-off while the replacement fits nowhere, in ms.
const BACKOFF_MAX_MS: u64 = 10_000;
/// Minimum back-off after executor failures, in ms. It exceeds the 2 s for which one failed request pauses the requests
/// for an image, so that the second round reaches the registry.
const FAILURE_BACKOFF_MIN_MS: u64 = 2_500;
/// Maximum back-off after executor failures, in ms.
const FAILURE_BACKOFF_MAX_MS: u64 = 60_000;
/// How long a ready replacement waits for the tasks of other services before other machines are asked, in ms. It
/// exceeds the back-off, so that two preparations that wait for each other are ready at the same time.
const EXCHANGE_MS: u64 = 3 * BACKOFF_MAX_MS;
/// The number of auctions in which only the prepared machine is solicited.
const SOLICITATIONS_MAX: u32 = 5;
/// How long start-first must lack capacity before it first falls back to stop-first, in ms.
const SHORTAGE_MS: u64 = 1_000;
/// Maximum length of the reasons for a shortage, in characters. They become part of the stewardship record.
const REASON_CHARS_MAX: usize = 300;

/// The preparations for one revision of a service.
#[derive(Debug, Default)]
pub(super) struct Preparations {
    revision: u64,
    slots: BTreeMap<String, Preparation>,
    /// The monotonic time of the last plan, in ms. The plans of a large app can be far apart.
    planned_ms: u64,
    /// Set while auctions fail and no task of the service is about to free its resources: the monotonic start of that
    /// period in ms, and the number of failed auctions at that time.
    crowded_since: Option<(u64, u32)>,
}

/// The preparation of one slot's replacement. Times are monotonic, in ms.
#[derive(Debug)]
struct Preparation {
    replaces: ClaimId,
    /// The machine of the old task.
    owner: PeerId,
    slot: Slot,
    /// The machine that is being asked.
    target: Option<Target>,
    /// The claims of other services on that machine that must end before the replacement fits.
    after: Vec<ClaimId>,
    /// When to repeat the request or to begin the next round.
    next_ms: u64,
    /// When the preparation was last needed.
    used_ms: u64,
    /// The machines that have rejected the request in this round.
    rejections: BTreeMap<PeerId, Obstacle>,
    rounds: u32,
    /// The time of the last round, if the ledger showed no machine to ask.
    futile_ms: Option<u64>,
    obstacle: Option<Obstacle>,
    solicitations: u32,
}

#[derive(Clone, Copy, Debug)]
struct Target {
    machine: PeerId,
    request: u64,
    /// When the machine was chosen.
    chosen_ms: u64,
    /// When the oldest request without a response was sent.
    unanswered_ms: Option<u64>,
    /// Set once the replacement can start: whether it fits only in the old task's place.
    ready: Option<bool>,
}

impl Preparation {
    fn new(owner: PeerId, replaces: ClaimId, slot: Slot, now_ms: u64) -> Self {
        Self {
            replaces,
            owner,
            slot,
            target: None,
            after: Vec::new(),
            next_ms: now_ms,
            used_ms: now_ms,
            rejections: BTreeMap::new(),
            rounds: 0,
            futile_ms: None,
            obstacle: None,
            solicitations: 0,
        }
    }

    fn ready_on(&self) -> Option<PeerId> {
        self.target.filter(|target| target.ready.is_some()).map(|target| target.machine)
    }

    /// Gives up the current machine, so that the next candidate is asked.
    fn reject(&mut self, text: &str, is_failure: bool) {
        if let Some(target) = self.target.take() {
            let text = bounded_error(text);
            self.rejections.insert(target.machine, Obstacle { text, is_failure });
            self.next_ms = 0;
        }
    }

    fn may_ask_another(&self) -> bool {
        let failures = self.rejections.values().filter(|rejection| rejection.is_failure).count();
        self.rejections.len() < ASKED_MAX && failures < FAILURES_MAX
    }

    /// Ends a round in which no machine accepted the request.
    fn back_off(&mut self, now_ms: u64, obstacle: Obstacle) {
        let (least_ms, most_ms) = match obstacle.is_failure {
            true => (FAILURE_BACKOFF_MIN_MS, FAILURE_BACKOFF_MAX_MS),
            false => (BACKOFF_MS, BACKOFF_MAX_MS),
        };
        self.next_ms = now_ms + Backoff::from_ms(BACKOFF_MS, most_ms).delay_ms(self.rounds).max(least_ms);
        self.rounds = self.rounds.saturating_add(1);
        self.futile_ms = self.rejections.is_empty().then_some(now_ms);
        self.rejections.clear();
        self.obstacle = (self.rounds >= ROUNDS_TOLERATED).then_some(obstacle);
    }
}

impl super::StewardedApp {
    /// Whether a service's rollout waits for room for its new tasks.
    pub(super) fn is_crowded(&self, service: &str) -> bool {
        self.preparations.get(service).is_some_and(|preparations| preparations.crowded_since.is_some())
    }
}

impl Steward {
    /// Shortens the back-off of failed preparations, because a secret has changed and may have been the cause.
    pub(in crate::brain) fn retry_failed_preparations(&mut self, now_ms: u64) {
        for (app, stewarded) in &mut self.stewarded {
            let preparations = stewarded.preparations.values_mut().flat_map(|all| all.slots.values_mut());
            for preparation in preparations.filter(|preparation| preparation.obstacle.is_some()) {
                preparation.next_ms = preparation.next_ms.min(now_ms + BACKOFF_MS);
                self.timers.schedule(app, preparation.next_ms);
            }
        }
    }

    fn preparations(&self, app: &AppId, name: &str) -> Option<&Preparations> {
        self.stewarded.get(app)?.preparations.get(name)
    }

    fn preparations_mut(&mut self, app: &AppId, name: &str) -> Option<&mut Preparations> {
        self.stewarded.get_mut(app)?.preparations.get_mut(name)
    }

    /// Summarizes a service's preparations for its plan.
    pub(super) fn readiness(&self, env: &Env, app: &AppId, name: &str, revision: u64) -> Readiness {
        if env.cx.has(InjectedBug::StopUnprepared) {
            return Readiness::unchecked();
        }
        let Some(stewarded) = self.stewarded.get(app) else { return Readiness::default() };
        let waiting = stewarded.waiting.get(name);
        let at_quota = waiting.is_some_and(|waiting| waiting.hold.is_some());
        let mut readiness = Readiness { unplaced: waiting.is_some(), at_quota, ..Readiness::default() };
        let Some(all) = stewarded.preparations.get(name).filter(|all| all.revision == revision) else {
            return readiness;
        };
        for (slot, one) in &all.slots {
            let target = one.target.filter(|_| !self.awaits_other_service(env, app, one));
            readiness
                .ready
                .extend(target.and_then(|target| target.ready).map(|place| (one.replaces, place || at_quota)));
            readiness.obstacles.extend(one.obstacle.clone().map(|obstacle| (slot.clone(), obstacle)));
        }

        let pending = all.slots.values().filter_map(|one| one.target).find(|target| target.ready.is_none());
        readiness.preparing_on = pending.map(|target| env.state.machine_name(&target.machine));

        if let (Some(waiting), Some((since_ms, tries))) = (waiting, all.crowded_since) {
            let progress = stewarded.service_states.get(name).and_then(|state| state.progress.as_ref());
            let has_fallen_back = progress.is_some_and(|progress| progress.stop_first.is_some());
            // Only an auction that began in this period proves the shortage.
            let lasts = waiting.tries > tries && (has_fallen_back || env.cx.now().ms >= since_ms + SHORTAGE_MS);
            readiness.crowded = true;
            readiness.shortage = (lasts && !env.cx.has(InjectedBug::NeverFallBack))
                .then(|| waiting.reasons.join(", ").chars().take(REASON_CHARS_MAX).collect());
        }
        readiness
    }

    /// Drops the preparations that are complete or no longer needed, and gives up silent machines. It runs before each
    /// plan.
    pub(super) fn review_preparations(&mut self, env: &Env, app: &AppId, spec: &AppSpec, name: &str) {
        let now = env.cx.now();
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let progress = stewarded.service_states.get(name).and_then(|state| state.progress.as_ref());
        let is_going = progress.is_some_and(|progress| progress.phase == Phase::Going);
        let tries = stewarded.waiting.get(name).map(|waiting| waiting.tries).filter(|_| is_going);
        let held = stewarded.preparations.remove(name);
        let service = spec.services.get(name).filter(|_| held.is_some() || tries.is_some());
        let (Some(service), Some(claims)) = (service, env.state.index().slots(app, name)) else { return };
        let revision = service.revision();
        let mut all = held.filter(|held| held.revision == revision).unwrap_or_default();
        all.revision = revision;

        let is_live = |entry: &&ClaimEntry| {
            !entry.claim.state.has_ended() && env.peers.members().loss(now, &entry.owner, 0) == Loss::No
        };
        let is_changing = |entries: &Vec<ClaimEntry>| {
            let mut live = entries.iter().filter(is_live);
            live.next().is_some_and(|first| first.claim.state == ClaimState::Stopping || live.next().is_some())
        };
        let is_awarded = self.outstanding.values().any(|out| out.app == *app && out.service == name);
        let tries = tries.filter(|_| !is_awarded && !claims.values().any(is_changing));
        all.crowded_since =
            tries.map(|tries| all.crowded_since.filter(|(_, then)| *then <= tries).unwrap_or((now.ms, tries)));

        let wanted = if all.slots.is_empty() { Vec::new() } else { rules::wanted_slots(env, app, name, service) };
        all.slots.retain(|slot, one| {
            let live = || claims.get(slot).into_iter().flatten().filter(is_live);
            // A blocked preparation outlives the old task, because the slot is then restored at the old revision.
            let is_blocked = one.obstacle.is_some() && is_going && wanted.contains(slot);
            if is_blocked || live().any(|entry| entry.claim.state == ClaimState::Stopping) {
                one.used_ms = now.ms;
            }
            if one
                .target
                .and_then(|target| target.unanswered_ms)
                .is_some_and(|sent_ms| now.ms >= sent_ms + env.wait_for_all_ms(SILENT_MS, 24))
            {
                one.reject("no response", false);
            }
            let is_replaced = live().any(|entry| entry.claim.revision == revision && entry.claim.id != one.replaces);
            all.planned_ms < one.used_ms + UNUSED_MS && !is_replaced
        });
        if let Some(stewarded) = self.stewarded.get_mut(app)
            && (!all.slots.is_empty() || all.crowded_since.is_some())
        {
            stewarded.preparations.insert(name.to_string(), all);
        }
    }

    /// Begins the preparations that a plan asks for, and sends the requests that are due.
    pub(super) fn advance_preparations(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec, name: &str, plan: &Plan) {
        let now = env.cx.now().ms;
        let (Some(service), Some(stewarded)) = (spec.services.get(name), self.stewarded.get_mut(app)) else {
            return;
        };
        if plan.prepare.is_empty() && !stewarded.preparations.contains_key(name) {
            return;
        }
        let all = stewarded.preparations.entry(name.to_string()).or_default();
        (all.revision, all.planned_ms) = (service.revision(), now);
        for old in &plan.prepare {
            let new = || Preparation::new(old.owner, old.claim, old.slot.clone(), now);
            let one = all.slots.entry(old.slot.slot.clone()).or_insert_with(new);
            // The machine's response was about the resources of another claim.
            if one.replaces != old.claim && one.target.take().is_some() {
                one.next_ms = now;
            }
            (one.replaces, one.owner, one.used_ms) = (old.claim, old.owner, now);
        }
        let due = all.slots.iter().filter(|(_, one)| one.next_ms <= now).map(|(slot, _)| slot.clone());
        for slot in due.collect::<Vec<String>>() {
            // The choice of a machine reads the other preparations.
            let Some(mut one) = self.preparations_mut(app, name).and_then(|all| all.slots.remove(&slot)) else {
                return;
            };
            self.request_preparation(env, app, name, service, &mut one);
            self.preparations_mut(app, name).map(|all| all.slots.insert(slot, one));
        }
        self.schedule_preparations(now, app, name);
    }

    /// Arranges the next plan of a service that has preparations.
    fn schedule_preparations(&mut self, now_ms: u64, app: &AppId, name: &str) {
        let Some(all) = self.stewarded.get(app).and_then(|stewarded| stewarded.preparations.get(name)) else { return };
        for preparation in all.slots.values() {
            let is_blocked = preparation.obstacle.is_some() && preparation.target.is_none();
            let is_needed = preparation.used_ms == now_ms;

            if !is_blocked || !is_needed {
                // Only further plans show whether the preparation is still in use.
                self.timers.schedule(app, preparation.next_ms.min(now_ms + POLL_MS));
            } else if preparation.futile_ms.is_some_and(|futile_ms| self.dormancy.is_quiet_since(futile_ms)) {
                // The same ledger would give the same result. The periodic sweep repeats the round in any case.
                self.dormancy.watch(app, preparation.next_ms);
            } else {
                self.timers.schedule(app, preparation.next_ms);
            }
        }
    }

    /// Repeats a request, or sends it to the next candidate.
    fn request_preparation(
        &mut self,
        env: &mut Env,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        one: &mut Preparation,
    ) {
        let now = env.cx.now().ms;
        let is_overdue =
            one.target.is_some_and(|target| target.ready.is_some() && now >= target.chosen_ms + EXCHANGE_MS);
        if is_overdue && self.awaits_other_service(env, app, one) {
            one.reject("a task of another service still holds the resources", false);
        }
        one.next_ms = now + POLL_MS;
        let mut outgoing = self.outgoing_tasks(env, app, name, one);
        // An older peer never responds, so the ledger is consulted again instead.
        let kept = one.target.filter(|target| env.state.supports(&target.machine, PROTOCOL_SAFETY));
        let target = match kept {
            Some(target) => target,
            None => match self.next_candidate(env, app, name, service, one, &outgoing) {
                Ok(candidate) => {
                    let is_older = !env.state.supports(&candidate.machine, PROTOCOL_SAFETY);
                    let ready = is_older.then_some(candidate.in_place);
                    let request = self.next_auction(&mut env.cx);
                    let target =
                        Target { machine: candidate.machine, request, chosen_ms: now, unanswered_ms: None, ready };
                    one.after = candidate.after;
                    let was_ready = one.target.replace(target).is_some();
                    if is_older {
                        one.obstacle = None;
                        if !was_ready {
                            self.timers.schedule(app, now + 1);
                        }
                        return;
                    }
                    target
                }
                Err(obstacle) => {
                    one.target = None;
                    one.back_off(now, obstacle);
                    // The next plan reports the obstacle.
                    return self.timers.schedule(app, now + 1);
                }
            },
        };
        one.target = Some(Target { unanswered_ms: target.unanswered_ms.or(Some(now)), ..target });
        let solicit = solicit_for_slot(env, target.request, (app, name, service), &one.slot.slot, &target.machine);
        let award = rules::award(env, target.request, Default::default(), app, name, service, vec![one.slot.clone()]);
        let outgoing = outgoing.remove(&target.machine).unwrap_or_default();
        let prepare = build!(Prepare { replaces: one.replaces, solicit, award, outgoing });
        env.cx.send(target.machine, Message::Prepare(Arc::new(prepare)));
    }

    /// Handles a machine's report about a preparation.
    pub(in crate::brain) fn handle_prepared(&mut self, env: &mut Env, from: PeerId, prepared: Prepared) {
        let Prepared { task: TaskId { app, service, slot }, request, status, after, .. } = prepared;
        let Some(one) = self.preparations_mut(&app, &service).and_then(|all| all.slots.get_mut(&slot)) else { return };
        let Some(target) = one.target.as_mut().filter(|target| (target.machine, target.request) == (from, request))
        else {
            return;
        };
        target.unanswered_ms = None;
        let is_same = one.after == after;
        one.after = after;
        #[deny(clippy::wildcard_enum_match_arm)]
        match status {
            PrepareStatus::Pending => {
                target.ready = None;
                // The replacement fits now. A failure stands until the executor succeeds.
                one.obstacle.take_if(|obstacle| !obstacle.is_failure);
                return;
            }
            PrepareStatus::Ready { in_place } if is_same && target.ready == Some(in_place) => return,
            PrepareStatus::Ready { in_place } => (target.ready, one.obstacle) = (Some(in_place), None),
            PrepareStatus::Declined(reason) => one.reject(&reason.to_string(), false),
            PrepareStatus::Failed(reason) => one.reject(&reason, true),
            _ => unreachable!(),
        }
        env.dirty.touch(app);
    }

    /// The machine that has prepared a slot's next task at `revision`.
    pub(super) fn prepared_on(&self, app: &AppId, name: &str, revision: u64, slot: &str) -> Option<PeerId> {
        self.preparations(app, name).filter(|all| all.revision == revision)?.slots.get(slot)?.ready_on()
    }

    /// Solicits the prepared machines for the slots whose old task has ended, and takes those slots out of the plan.
    /// This skips the back-off of pending tasks. A gang is auctioned as a whole and only prefers its machines.
    pub(super) fn place_prepared(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec, name: &str, plan: &mut Plan) {
        let (Some(service), Some(all)) = (spec.services.get(name), self.preparations(app, name)) else { return };
        let is_due = |one: &Preparation| {
            let old = env.state.index().find(&one.owner, &one.replaces);
            let has_ended = old.is_none_or(|old| old.claim.state.has_ended());
            has_ended && one.ready_on().is_some() && one.solicitations < SOLICITATIONS_MAX && !service.gang
        };
        let mut due: Vec<Slot> =
            plan.missing.extract_if(.., |slot| all.slots.get(&slot.slot).is_some_and(is_due)).collect();
        if due.is_empty() {
            return;
        }
        self.with_volumes(env, app, spec, name, &mut due);
        let now = env.cx.now().ms;
        for slot in due {
            let one = self.preparations_mut(app, name).and_then(|all| all.slots.get_mut(&slot.slot));
            let Some((machine, one)) = one.and_then(|one| Some((one.ready_on()?, one))) else { continue };
            (one.solicitations, one.used_ms) = (one.solicitations + 1, now);
            let (owner, replaces) = (one.owner, one.replaces);
            let old = env.state.index().find(&owner, &replaces).map(|old| &*old.claim);
            let mut preemptions = self.preemptions_on(env, (app, name, service), [machine].into_iter(), old);
            let (_, victims) = preemptions.remove(&machine).unwrap_or_default();
            self.ask_alone(env, (app, name, service), slot, machine, Purpose::Place(victims));
        }
    }

    /// Describes the preparations of a service by slot, for `rialto explain`.
    pub(super) fn describe_preparations<'a>(
        &'a self,
        env: &'a Env,
        app: &AppId,
        name: &str,
    ) -> BTreeMap<&'a str, String> {
        let describe = |one: &Preparation| match (&one.obstacle, one.target) {
            (Some(obstacle), _) => obstacle.text.clone(),
            (None, Some(Target { machine, ready: Some(_), .. })) if !one.after.is_empty() => {
                let machine = env.state.machine_name(&machine);
                format!("its replacement is waiting for a task of another service to stop on {machine}")
            }
            (None, Some(Target { machine, ready: Some(_), .. })) => {
                format!("its replacement is ready to start on {}", env.state.machine_name(&machine))
            }
            (None, Some(Target { machine, .. })) => {
                let machine = env.state.machine_name(&machine);
                format!("{machine} is obtaining the image, secrets and mounts of its replacement")
            }
            (None, None) => "the steward is looking for a machine for its replacement".into(),
        };
        let all = self.preparations(app, name).into_iter().flat_map(|all| &all.slots);
        all.map(|(slot, one)| (slot.as_str(), describe(one))).collect()
    }
}

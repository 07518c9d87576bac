//! Gathers the inputs for a service's plan, and tracks its rollout and schedule between plans.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Steward;
use super::dependencies::await_recovery;
use super::sidecars::await_owners;
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::time::{Now, rfc3339};
use crate::brain::context::Urgency;
use crate::brain::env::{CLOCKS_AGREE_MS, Env};
use crate::brain::rules::{self, NO_SLOTS, revision_of};
use crate::brain::{edits, volumes};
use crate::ledger::index::Slots;
use crate::ledger::{Document, Edit};
use crate::membership::Loss;
use crate::model::rollout::{Phase, Progress};
use crate::model::{AppSpec, Claim, Condition, Mode, Outcome, Pace, RolloutCommand, RolloutRequest, ServiceSpec};
use crate::steward::overlap::RequestedRuns;
use crate::steward::readiness::Readiness;
use crate::steward::reconcile::{ClusterState, Plan, Work, reconcile, reconcile_with};
use crate::steward::rollout::RolloutTimers;
use crate::steward::{array, cron, graph};

static NO_OUTCOMES: BTreeMap<String, Outcome> = BTreeMap::new();

/// By service, the slots in an open auction or an outstanding award.
pub(super) type SlotsInFlight = BTreeMap<String, BTreeSet<String>>;

/// By service and condition, the reason why the condition is not met.
pub(crate) type Conditions = BTreeMap<(String, Condition), Option<String>>;

/// The steward's in-memory state for one service.
#[derive(Debug, Default)]
pub(super) struct ServiceState {
    pub watch: RolloutTimers,
    pub progress: Option<Progress>,
    /// Missed runs up to this wall-clock time have been reported, in ms.
    passed: u64,
    /// Runs that have been reported as duplicated.
    twice: BTreeSet<String>,
    /// The wall-clock time through which the schedule is settled and not yet recorded, in ms.
    pub settled: u64,
    /// Tracks whether the wall clock is steady enough to rely on.
    clock: cron::ClockStability,
    /// The cached spec of the previous revision, for a rollout that is paused.
    former: Option<(u64, Arc<ServiceSpec>)>,
}

impl Steward {
    /// The slots of an app that are about to be claimed.
    pub(super) fn given(&self, app: &AppId) -> SlotsInFlight {
        let auctions = self.auctions.values().filter(|auction| auction.app == *app);
        let asked = auctions.map(|auction| (&auction.service, &auction.slots));
        let awards = self.outstanding.values().filter(|out| out.app == *app);
        let awarded = awards.map(|out| (&out.service, &out.award.slots));
        let mut given = SlotsInFlight::new();
        for (service, slots) in asked.chain(awarded) {
            given.entry(service.clone()).or_default().extend(slots.iter().map(|slot| slot.slot.clone()));
        }
        given
    }

    /// The cluster as the planner of a service sees it.
    pub(crate) fn surroundings<'a>(&'a self, env: &'a Env) -> impl ClusterState {
        Surroundings { env, steward: self }
    }

    pub(super) fn plan(&self, env: &Env, app: &AppId, spec: &AppSpec, service: &str) -> Plan {
        self.plan_among(env, app, spec, service, self.given(app).get(service).unwrap_or(&BTreeSet::new()))
    }

    pub(super) fn plan_among(
        &self,
        env: &Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        given: &BTreeSet<String>,
    ) -> Plan {
        let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
        let document = env.state.documents().get(app);
        let (Some(service), Some(document)) = (spec.services.get(name), document) else {
            let mut plan = reconcile(env.cx.now(), None, claims, &self.surroundings(env));
            document.into_iter().for_each(|document| self.await_successors(env, document, name, &mut plan));
            return plan;
        };
        if env.state.sleeps(app, name) {
            return reconcile(env.cx.now(), None, claims, &self.surroundings(env));
        }
        let revision = revision_of(document, name, service);
        let outcomes = document.outcomes_by_slot(name).filter(|_| !env.cx.has(InjectedBug::ForgetFinished));
        let outcomes = outcomes.as_deref().unwrap_or(&NO_OUTCOMES);
        let machines = (service.mode == Mode::Global).then(|| rules::machine_slots(env, app, name, service));
        let gate = self.gate(env, (app, spec), service, revision, claims, outcomes);
        let service_state = self.stewarded.get(app).and_then(|stewarded| stewarded.service_states.get(name));
        let cursor = env.state.cursor(document, name);
        let planted = inject_rollout_bug(env, service);
        let work = Work {
            spec: planted.as_ref().unwrap_or(service),
            revision,
            outcomes,
            runs: document.runs.get(name),
            cursor: if env.cx.has(InjectedBug::ForgetInstants) {
                env.cx.now().wall.saturating_sub(1_000).max(cursor)
            } else {
                cursor
            },
            gate: gate.as_deref(),
            machines: machines.as_ref(),
            given,
            order: document.orders.get(name),
            progress: service_state.and_then(|service_state| service_state.progress.as_ref()),
            watch: service_state.map(|service_state| service_state.watch).unwrap_or_default(),
        };
        let now = if service.schedule.is_some() { env.majority_now() } else { env.cx.now() };
        let errors = self.stewarded.get(app).and_then(|stewarded| stewarded.error_verdict(name, revision));
        let readiness = Readiness { errors, ..self.readiness(env, app, name, revision) };
        let mut plan = reconcile_with(now, Some(work), claims, &self.surroundings(env), &readiness);
        if let Some(gate) = &gate {
            self.restart_in_order(env, (document, name, claims), gate, &readiness, &mut plan);
        }
        self.await_waking(env, (app, spec), name, &mut plan);
        await_recovery(env, (app, spec), name, &mut plan);
        await_owners(env, app, service, &mut plan);
        self.withhold_for_volumes(env, (app, name, service), &mut plan);
        self.withhold_for_disk(env, (app, name, service), &mut plan);
        plan
    }

    /// The dependency that a service still waits for. `None` if there is none, or if the service has already started.
    fn gate(
        &self,
        env: &Env,
        (app, spec): (&AppId, &AppSpec),
        service: &ServiceSpec,
        revision: u64,
        claims: &Slots,
        outcomes: &BTreeMap<String, Outcome>,
    ) -> Option<String> {
        if service.depends_on.is_empty()
            || graph::has_begun(revision, claims, outcomes)
            || env.cx.has(InjectedBug::JumpGates)
        {
            return None;
        }
        let known = self.stewarded.get(app).map(|stewarded| &stewarded.conditions);
        service.depends_on.iter().find_map(|(name, condition)| {
            let known = known.and_then(|known| known.get(&(name.clone(), *condition)));
            known.cloned().unwrap_or_else(|| unmet(env, app, spec, name, *condition))
        })
    }

    /// Evaluates each dependency of a large app once, because hundreds of services may wait for one with many slots.
    pub(super) fn evaluate_conditions(&mut self, env: &Env, app: &AppId, spec: &AppSpec, is_large: bool) {
        let mut conditions = Conditions::new();
        for (name, condition) in spec.services.values().filter(|_| is_large).flat_map(|service| &service.depends_on) {
            conditions.entry((name.clone(), *condition)).or_insert_with(|| unmet(env, app, spec, name, *condition));
        }
        if let Some(stewarded) = self.stewarded.get_mut(app) {
            stewarded.conditions = conditions;
        }
    }

    /// Merges the rollout progress that another steward recorded, during a partition or until just now. The current
    /// steward's progress wins. If it has none, it adopts the other's.
    pub(super) fn merge_rollout_progress(&mut self, env: &Env, app: &AppId, name: &str) {
        let Some(records) = env.state.index().stewardships.get(app) else { return };
        let others = records.iter().filter(|(owner, _)| **owner != env.cx.me());
        let theirs = others.filter_map(|(_, record)| record.rollouts.get(name)).max_by_key(|progress| progress.turn);
        let (Some(theirs), passed) = (theirs, env.majority_now().wall) else { return };
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let Some(service_state) = stewarded.service_states.get_mut(name) else {
            let service_state = ServiceState { passed, progress: Some(theirs.clone()), ..ServiceState::default() };
            stewarded.service_states.insert(name.to_string(), service_state);
            return;
        };
        match &mut service_state.progress {
            None => service_state.progress = Some(theirs.clone()),
            Some(mine) if mine.turn < theirs.turn || mine.turn == theirs.turn && *mine != *theirs => {
                mine.turn = theirs.turn.saturating_add(1);
            }
            Some(_) => {}
        }
    }

    /// Stores the rollout and schedule state from a plan, and logs the resulting events.
    pub(super) fn update_service_state(&mut self, env: &mut Env, app: &AppId, name: &str, plan: &mut Plan) {
        let wall = env.majority_now().wall;
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let (progress, due, twice) = (plan.progress.take(), plan.due.take(), std::mem::take(&mut plan.twice));
        let is_idle = progress.is_none() && due.is_none() && plan.watch == RolloutTimers::default();
        if is_idle && !stewarded.service_states.contains_key(name) {
            return;
        }
        let reverted = stewarded.service_states.get(name).and_then(|state| state.progress.as_ref());
        let reverted = reverted.filter(|held| held.phase == Phase::Reverting);
        let cause = reverted.and_then(|held| stewarded.error_verdict(name, held.to));
        let service_state = stewarded
            .service_states
            .entry(name.to_string())
            .or_insert_with(|| ServiceState { passed: wall, ..ServiceState::default() });
        service_state.watch = plan.watch;
        let mut notes: Vec<(&'static str, String)> = Vec::new();
        if let Some(mut progress) = progress {
            // No failed task shows why this rollback happened, so its status keeps the cause.
            progress.reason = progress.reason.or(cause.filter(|_| progress.back));
            let before = service_state.progress.as_ref();
            if before != Some(&progress) {
                let moved = before.is_none_or(|before| before.phase != progress.phase || before.to != progress.to);
                progress.turn = before.map_or(0, |before| before.turn).saturating_add(1);
                notes.extend(moved.then(|| rollout_event(&progress)).flatten());
                let before = before.filter(|before| before.to == progress.to);
                if before.is_none_or(|before| before.blocked.is_none()) {
                    let text = |blocked| format!("{blocked}; the old tasks keep running");
                    notes.extend(progress.blocked.as_ref().map(|blocked| ("rollout", text(blocked))));
                }
                if before.is_none_or(|before| before.stop_first.is_none()) {
                    notes.extend(progress.stop_first.clone().map(|text| ("rollout", text)));
                }
                service_state.progress = Some(progress);
            }
        }
        if let Some(due) = due {
            for (instant, why) in due.passed.iter().filter(|(instant, _)| *instant > service_state.passed) {
                notes.push(("missed", format!("skipped the run scheduled for {}: {why}", rfc3339(*instant))));
            }
            service_state.passed =
                due.passed.iter().map(|(instant, _)| *instant).max().unwrap_or(0).max(service_state.passed);
            let is_steady = service_state.clock.look(Now { wall, ..env.cx.now() });
            service_state.settled = if due.write && is_steady { due.settled } else { 0 };
            if let Some(next) = due.next {
                self.timers.schedule(app, env.cx.now().ms.saturating_add(next.saturating_sub(wall).max(1)));
            }
        }
        let Some(service_state) =
            self.stewarded.get_mut(app).and_then(|stewarded| stewarded.service_states.get_mut(name))
        else {
            return;
        };
        // A duplicate that has left the ledger cannot be reported again, so it need not be remembered.
        let before = std::mem::replace(&mut service_state.twice, twice.into_iter().collect());
        let fresh: Vec<String> = service_state.twice.difference(&before).cloned().collect();
        let suppressed = env.cx.has(InjectedBug::HushOverlaps);
        for task in fresh.into_iter().map(|slot| format!("{}.{name}.{slot}", app.name)).filter(|_| !suppressed) {
            // A previous steward may already have reported it.
            if !env.is_logged(&app.namespace, "overlap", &task) {
                env.note_in(
                    &app.namespace,
                    "overlap",
                    task,
                    "the task ran twice, because a machine or its steward was unreachable at the scheduled time",
                );
            }
        }
        notes
            .into_iter()
            .for_each(|(what, text)| env.note_in(&app.namespace, what, format!("{}.{name}", app.name), text));
    }

    /// A service's spec at an earlier revision.
    pub(super) fn former(&mut self, env: &mut Env, app: &AppId, name: &str, revision: u64) -> Option<Arc<ServiceSpec>> {
        let known =
            self.stewarded.get(app)?.service_states.get(name).and_then(|service_state| service_state.former.as_ref());
        if let Some((_, former)) = known.filter(|(of, _)| *of == revision) {
            return Some(former.clone());
        }
        let former = Arc::new(env.state.service_at(app, name, revision)?);
        let passed = env.majority_now().wall;
        let service_states = &mut self.stewarded.get_mut(app)?.service_states;
        let service_state = service_states
            .entry(name.to_string())
            .or_insert_with(|| ServiceState { passed, ..ServiceState::default() });
        service_state.former = Some((revision, former.clone()));
        Some(former)
    }

    /// Rolls a failed rollout back by writing the previous spec as an ordinary change.
    pub(super) fn revert(&mut self, env: &mut Env, app: &AppId, name: &str, revision: u64) {
        let Some(spec) = service_for_rollback(env, app, name, revision) else {
            let service_state =
                self.stewarded.get_mut(app).and_then(|stewarded| stewarded.service_states.get_mut(name));
            if let Some(progress) = service_state.and_then(|service_state| service_state.progress.as_mut()) {
                progress.phase = Phase::Failed;
            }
            let task = format!("{}.{name}", app.name);
            return env.note_in(
                &app.namespace,
                "rollout",
                task,
                "cannot roll back: the previous revision is no longer known; deploy it again",
            );
        };
        let document = env.state.documents().get(app);
        let settled = document.map(|document| document.conflicts_resolved_by_rollback(name)).unwrap_or_default();
        if !settled.is_empty() {
            let text = format!("the rollback resolves conflicting concurrent changes to: {}", settled.join(", "));
            env.note_in(&app.namespace, "conflict", format!("{}.{name}", app.name), text);
        }
        let order = RolloutRequest { revision, word: RolloutCommand::Back };
        let edit = Edit::Back { service: name.to_string(), spec: Box::new(spec), order };
        let change = ChangeId(env.cx.draw16());
        edits::edit_as_steward(env, app, &edit, change, Urgency::Urgent);
    }
}

/// Injected bugs: overrides a service's rollout settings.
fn inject_rollout_bug(env: &Env, service: &ServiceSpec) -> Option<ServiceSpec> {
    let (at_once, holds) = (env.cx.has(InjectedBug::RollAllAtOnce), env.cx.has(InjectedBug::HoldChanges));
    let overlaps = env.cx.has(InjectedBug::OverlapWriters);
    let mut planted = (at_once || holds || overlaps).then(|| service.clone())?;
    if overlaps {
        planted.container.mounts.volumes.clear();
    }
    if at_once {
        planted.rollout.update = Some(Pace { parallelism: 0, ..Pace::unsaid() });
    }
    if holds {
        planted.rollout.canary = 1;
    }
    Some(planted)
}

/// The dependency that keeps a service's current revision from its first start. `known` caches the conditions.
pub(crate) fn blocking_dependency(
    env: &Env,
    document: &Document,
    name: &str,
    known: &mut Conditions,
) -> Option<String> {
    let (app, service) = (&document.app, document.spec.services.get(name)?);
    let (claims, outcomes) = (env.state.index().slots(app, name).unwrap_or(&NO_SLOTS), document.outcomes_by_slot(name));
    if graph::has_begun(revision_of(document, name, service), claims, outcomes.as_deref().unwrap_or(&NO_OUTCOMES)) {
        return None;
    }
    service.depends_on.iter().find_map(|(other, condition)| {
        let evaluate = || unmet(env, app, &document.spec, other, *condition);
        known.entry((other.clone(), *condition)).or_insert_with(evaluate).clone()
    })
}

/// Describes why a service does not meet a condition. `None` if it does.
fn unmet(env: &Env, app: &AppId, spec: &AppSpec, name: &str, condition: Condition) -> Option<String> {
    let document = env.state.documents().get(app)?;
    let is_away = |machine: &PeerId| env.peers.members().loss(env.cx.now(), machine, 0) != Loss::No;
    let Some(other) = spec.services.get(name) else { return Some(format!("waiting for {name}")) };
    let outcomes = document.outcomes_by_slot(name);
    let other = graph::Dependency {
        name,
        spec: other,
        revision: revision_of(document, name, other),
        claims: env.state.index().slots(app, name).unwrap_or(&NO_SLOTS),
        outcomes: outcomes.as_deref(),
        slots: rules::wanted_slots(env, app, name, other),
        is_away: &is_away,
    };
    graph::unmet(condition, &other)
}

/// The slots of a service that users see: its regular slots and those of unfinished runs.
pub(crate) fn shown_slots(
    env: &Env,
    app: &AppId,
    document: &Document,
    name: &str,
    service: &ServiceSpec,
) -> Vec<String> {
    let mut slots = rules::wanted_slots(env, app, name, service);
    let runs = document.runs.get(name).into_iter().flatten();
    slots.extend(runs.flat_map(|(run, asked)| array::slots(Some(run), asked.size)));
    if let Some(schedule) = &service.schedule {
        let cursor = env.state.cursor(document, name);
        let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
        let now = env.majority_now();
        let runs = document.runs.get(name);
        let requested = RequestedRuns::new(now, service, runs, |slot| document.outcome(name, slot), claims);
        let due = cron::due_beside(now, service, schedule, cursor, (claims, &requested), |machine| {
            env.loss(service, machine) == Loss::Lost
        });
        // The steward's clock may be slightly behind, so a due run is shown as pending only after a margin.
        let soon_ms = schedule.starting_deadline_ms.map_or(CLOCKS_AGREE_MS, |most| CLOCKS_AGREE_MS.min(most / 2));
        for instant in &due.run {
            let names = due.slots(*instant, service);
            let is_late = instant.saturating_add(soon_ms) <= now.wall;
            if is_late || names.iter().any(|slot| claims.contains_key(slot)) {
                slots.extend(names);
            }
        }
    }
    slots
}

/// Loads the latest rollout progress of each service from the records of previous stewards.
pub(super) fn inherit_service_states(env: &Env, app: &AppId) -> BTreeMap<String, ServiceState> {
    let mut service_states: BTreeMap<String, ServiceState> = BTreeMap::new();
    let records = env.state.index().stewardships.get(app).into_iter().flat_map(|all| all.values());
    for (service, progress) in records.flat_map(|record| &record.rollouts) {
        let service_state = service_states.entry(service.clone()).or_default();
        if service_state.progress.as_ref().is_none_or(|held| held.turn < progress.turn) {
            service_state.progress = Some(progress.clone());
        }
    }
    service_states
}

/// The spec to keep with an auction, if `revision` is not the service's current revision.
pub(super) fn former_of(
    env: &Env,
    app: &AppId,
    name: &str,
    service: &ServiceSpec,
    revision: u64,
) -> Option<Arc<ServiceSpec>> {
    let is_wanted = env.state.documents().get(app).is_some_and(|doc| revision_of(doc, name, service) == revision);
    (!is_wanted).then(|| Arc::new(service.clone()))
}

/// A service's spec at an earlier revision, prepared for a rollback. It keeps the current replica count, which is
/// not part of a revision, unless that count would be invalid.
pub(in crate::brain) fn service_for_rollback(
    env: &mut Env,
    app: &AppId,
    name: &str,
    revision: u64,
) -> Option<ServiceSpec> {
    let before = env.state.service_at(app, name, revision)?;
    let now = env.state.documents()[app].spec.services.get(name).filter(|now| now.mode == before.mode);
    let scaled = ServiceSpec { replicas: now.map_or(before.replicas, |now| now.replicas), ..before.clone() };
    let is_sound = scaled.guard_fault().is_none() && scaled.placement_fault().is_none();
    let mut again = if is_sound { scaled } else { before };
    again.keep_size(None);
    begin_schedule(env, app, name, &mut again);
    crate::brain::resources::set_route_histories(env, app, name, &mut again);
    Some(again)
}

/// Sets the start time of a schedule to now. An unchanged schedule keeps its start time, unless the service was
/// stopped until now.
pub(in crate::brain) fn begin_schedule(env: &Env, app: &AppId, name: &str, service: &mut ServiceSpec) {
    let Some(schedule) = &mut service.schedule else { return };
    let before = env.state.documents().get(app).and_then(|document| document.spec.services.get(name));
    let before = before.filter(|before| before.replicas > 0 || service.replicas == 0);
    let held = before.and_then(|before| before.schedule.as_ref());
    let held = held.filter(|held| held.is_same(schedule) && held.since > 0);
    // Use the majority clock, which also decides when runs are due. This peer's own clock may be wrong.
    schedule.since = held.map_or(env.majority_now().wall, |held| held.since);
}

/// The event kind and text for a rollout's phase.
fn rollout_event(progress: &Progress) -> Option<(&'static str, String)> {
    let reason = progress.reason.as_deref().unwrap_or_default();
    let (updated, total) = (progress.updated, progress.total);
    let text = match progress.phase {
        Phase::Going if progress.back => "rolling back to the previous revision".to_string(),
        Phase::Going => "rolling out a new revision".to_string(),
        Phase::Canary => format!("{updated} of {total} tasks updated; waiting for `rialto rollout promote`"),
        Phase::Paused => format!("paused with {updated} of {total} tasks updated"),
        Phase::Failed => {
            format!("stopped with {updated} of {total} tasks updated: {reason}; resume it or roll it back")
        }
        Phase::Reverting => format!("{reason}; rolling back to the previous revision"),
        Phase::Done => format!("all {total} tasks updated"),
    };
    Some(("rollout", text))
}

struct Surroundings<'a> {
    env: &'a Env,
    steward: &'a Steward,
}

impl ClusterState for Surroundings<'_> {
    fn loss(&self, machine: &PeerId, lost_after_ms: u64) -> Loss {
        self.env.peers.members().loss(self.env.cx.now(), machine, lost_after_ms)
    }

    fn patience_ms(&self, machine: &PeerId) -> u64 {
        self.env.patience_ms(machine)
    }

    fn unreachable(&self, machine: &PeerId) -> bool {
        self.env.peers.members().is_unreachable(machine)
    }

    fn awaited(&self, machine: &PeerId) -> Option<u64> {
        self.env.awaited_until(self.env.cx.now().ms, machine)
    }

    fn gives_way(&self, claim: &Claim) -> bool {
        self.steward.is_moving(&claim.task.app, &claim.id)
    }

    fn astray(&self, machine: &PeerId, claim: &Claim) -> bool {
        volumes::is_away_from_volumes(self.env, machine, claim)
    }

    fn fenced(&self, machine: &PeerId, claim: &Claim) -> bool {
        volumes::is_fenced(self.env, machine, claim)
    }

    fn lets_finish(&self, machine: &PeerId, spec: &ServiceSpec) -> bool {
        self.env.state.lets_finish(machine, spec)
    }

    fn draining(&self, machine: &PeerId) -> bool {
        self.env.state.is_draining(machine)
    }
}

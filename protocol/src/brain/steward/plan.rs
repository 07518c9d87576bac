//! Gathers the inputs for a service's plan, and amends the plan with what the pure planner cannot see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Steward;
use super::dependencies::{Start, await_recovery};
use super::dormancy::Recheck;
use super::sidecars::await_owners;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::{InjectedBug, OutageBug, ResultBug};
use crate::brain::env::{CLOCKS_AGREE_MS, Env};
use crate::brain::rules::{self, NO_SLOTS, revision_of};
use crate::brain::volumes;
use crate::ledger::Document;
use crate::ledger::index::Slots;
use crate::membership::Loss;
use crate::model::{AppSpec, Claim, Condition, Mode, Outcome, Pace, ServiceSpec};
use crate::steward::overlap::RequestedRuns;
use crate::steward::readiness::Readiness;
use crate::steward::reconcile::{ClusterState, Plan, Work, reconcile, reconcile_with};
use crate::steward::run::Job;
use crate::steward::{array, cron, graph, retry, rollout};

static NO_OUTCOMES: BTreeMap<String, Outcome> = BTreeMap::new();

/// By service, the slots in an open auction or an outstanding award.
pub(super) type SlotsInFlight = BTreeMap<String, BTreeSet<String>>;

/// By service and condition, the reason why the condition is not met.
pub(crate) type Conditions = BTreeMap<(String, Condition), Option<String>>;

impl Steward {
    /// The slots of an app that are about to be claimed.
    pub(super) fn slots_in_flight(&self, app: &AppId) -> SlotsInFlight {
        let auctions = self.auctions.values().filter(|auction| auction.app == *app);
        let auctioned = auctions.map(|auction| (&auction.service, &auction.slots));
        let awards = self.outstanding.values().filter(|awarded| awarded.app == *app);
        let awarded = awards.map(|awarded| (&awarded.service, &awarded.award.slots));

        let mut in_flight = SlotsInFlight::new();
        for (service, slots) in auctioned.chain(awarded) {
            in_flight.entry(service.clone()).or_default().extend(slots.iter().map(|slot| slot.slot.clone()));
        }
        in_flight
    }

    /// The cluster as the planner of a service sees it.
    pub(crate) fn surroundings<'a>(&'a self, env: &'a Env) -> impl ClusterState {
        Surroundings { env, steward: self }
    }

    /// Plans one service of an app.
    pub(super) fn plan(&self, env: &Env, app: &AppId, spec: &AppSpec, service: &str) -> Plan {
        let in_flight = self.slots_in_flight(app);
        self.plan_among(env, app, spec, service, in_flight.get(service).unwrap_or(&BTreeSet::new()))
    }

    /// Like [`Steward::plan`], for a caller that knows which of the service's slots are about to be claimed.
    pub(super) fn plan_among(
        &self,
        env: &Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        in_flight: &BTreeSet<String>,
    ) -> Plan {
        let mut plan = self.plan_without_storage(env, app, spec, name, in_flight);
        self.withhold_for_storage(env, app, spec, name, &mut plan);
        plan
    }

    /// Takes the slots that wait for a volume or a disk quota out of a plan. Returns when to check them again.
    pub(super) fn withhold_for_storage(
        &self,
        env: &Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        plan: &mut Plan,
    ) -> Option<Recheck> {
        let service = (app, name, spec.services.get(name)?);
        let for_volumes = self.withhold_for_volumes(env, service, plan);
        let for_disk = self.withhold_for_disk(env, service, plan);
        for_volumes.max(for_disk)
    }

    /// The plan of a service before [`Steward::withhold_for_storage`].
    pub(super) fn plan_without_storage(
        &self,
        env: &Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        in_flight: &BTreeSet<String>,
    ) -> Plan {
        let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
        let document = env.state.documents().get(app);

        // A service that was removed, or that sleeps, wants no tasks.
        let (Some(service), Some(document)) = (spec.services.get(name), document) else {
            let mut plan = reconcile(env.cx.now(), None, claims, &self.surroundings(env));
            if let Some(document) = document {
                self.await_successors(env, document, name, &mut plan);
            }
            return plan;
        };
        if env.state.sleeps(app, name) {
            return reconcile(env.cx.now(), None, claims, &self.surroundings(env));
        }

        let revision = revision_of(document, name, service);
        let outcomes = if env.cx.has(InjectedBug::ForgetFinished) { None } else { document.outcomes_by_slot(name) };
        let outcomes = outcomes.as_deref().unwrap_or(&NO_OUTCOMES);
        let machines = match service.mode {
            Mode::Global => Some(rules::machine_slots(env, app, name, service)),
            Mode::Replicated => None,
        };
        let gate = self.gate(env, (app, spec), (name, service), revision, claims, outcomes);
        let stewarded = self.stewarded.get(app);
        let state = stewarded.and_then(|stewarded| stewarded.service_states.get(name));
        let with_injected_bug = inject_rollout_bug(env, service);
        let work = Work {
            spec: with_injected_bug.as_ref().unwrap_or(service),
            revision,
            outcomes,
            runs: document.runs.get(name),
            cursor: schedule_cursor(env, document, name),
            gate: gate.as_deref(),
            machines: machines.as_ref(),
            given: in_flight,
            order: document.orders.get(name),
            progress: state.and_then(|state| state.progress.as_ref()),
            watch: state.map(|state| state.watch).unwrap_or_default(),
        };

        // A schedule follows the majority clock, because this peer's own clock may be wrong.
        let now = if service.schedule.is_some() { env.majority_now() } else { env.cx.now() };
        let errors = stewarded.and_then(|stewarded| stewarded.error_verdict(name, revision));
        let ready_since = stewarded.and_then(|stewarded| stewarded.ready_since.get(name)).cloned().unwrap_or_default();
        let scales_down_by_slot = env.cx.outage_bug == Some(OutageBug::ScaleDownBySlot);
        let is_sidecar = |other: &ServiceSpec| other.sidecar_of().is_some_and(|owner| owner == name);
        let has_sidecars = !ready_since.is_empty() && spec.services.values().any(is_sidecar);
        let ownerless = rules::ownerless_slots(env, app, service);
        let prepared = self.readiness(env, app, name, revision);
        let is_rolling_out = work.progress.is_some_and(|progress| progress.is_on());
        let pull_error = if is_rolling_out { rollout::last_pull_error(claims, revision) } else { None };
        let turn = rules::turn_of(env, document, name, service);
        let readiness = Readiness {
            errors,
            pull_error,
            ready_since,
            has_sidecars,
            ownerless,
            turn,
            scales_down_by_slot,
            ..prepared
        };
        let mut plan = reconcile_with(now, Some(work), claims, &self.surroundings(env), &readiness);

        // The planner sees only this service. These steps account for the others.
        if let Some(gate) = &gate {
            self.restart_in_order(env, (document, name, claims), gate, &readiness, &mut plan);
        }
        self.await_waking(env, (app, spec), name, &mut plan);
        await_recovery(env, (app, spec), name, &mut plan);
        await_owners(env, app, service, &mut plan);
        plan
    }

    /// The dependency that a service still waits for. `None` if there is none, or if the service has already started.
    fn gate(
        &self,
        env: &Env,
        (app, spec): (&AppId, &AppSpec),
        (name, service): (&str, &ServiceSpec),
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

        let stewarded = self.stewarded.get(app);
        let progress = stewarded.and_then(|stewarded| stewarded.service_states.get(name)?.progress.as_ref());
        let start = Start::of(env.state.documents().get(app)?, (name, service), claims, progress);

        let cache = stewarded.map(|stewarded| &stewarded.conditions);
        let mut awaited =
            service.depends_on.iter().filter(|(dependency, _)| start.awaits(env, (app, spec), name, dependency));
        awaited.find_map(|(dependency, condition)| {
            let cached = cache.and_then(|cache| cache.get(&(dependency.clone(), *condition)));
            cached.cloned().unwrap_or_else(|| unmet(env, app, spec, dependency, *condition))
        })
    }

    /// Evaluates each dependency of a large app once, because hundreds of services may wait for one with many slots.
    pub(super) fn evaluate_conditions(&mut self, env: &Env, app: &AppId, spec: &AppSpec, is_large: bool) {
        let mut conditions = Conditions::new();
        if is_large {
            for (name, condition) in spec.services.values().flat_map(|service| &service.depends_on) {
                conditions.entry((name.clone(), *condition)).or_insert_with(|| unmet(env, app, spec, name, *condition));
            }
        }

        if let Some(stewarded) = self.stewarded.get_mut(app) {
            stewarded.conditions = conditions;
        }
    }
}

/// The time up to which a service's schedule is settled, in ms since the Unix epoch.
fn schedule_cursor(env: &Env, document: &Document, name: &str) -> u64 {
    let cursor = env.state.cursor(document, name);
    if env.cx.has(InjectedBug::ForgetInstants) { env.cx.now().wall.saturating_sub(1_000).max(cursor) } else { cursor }
}

/// Injected bugs: overrides a service's rollout settings.
fn inject_rollout_bug(env: &Env, service: &ServiceSpec) -> Option<ServiceSpec> {
    let rolls_all_at_once = env.cx.has(InjectedBug::RollAllAtOnce);
    let holds_changes = env.cx.has(InjectedBug::HoldChanges);
    let overlaps_writers = env.cx.has(InjectedBug::OverlapWriters);
    if !(rolls_all_at_once || holds_changes || overlaps_writers) {
        return None;
    }

    let mut faulty = service.clone();
    if overlaps_writers {
        faulty.container.mounts.volumes.clear();
    }
    if rolls_all_at_once {
        faulty.rollout.update = Some(Pace { parallelism: 0, ..Pace::unsaid() });
    }
    if holds_changes {
        faulty.rollout.canary = 1;
    }
    Some(faulty)
}

/// The dependency that keeps a service's current revision from its first start. `known` caches the conditions.
pub(crate) fn blocking_dependency(
    env: &Env,
    document: &Document,
    name: &str,
    known: &mut Conditions,
) -> Option<String> {
    let service = document.spec.services.get(name)?;
    let app = &document.app;
    let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
    let outcomes = document.outcomes_by_slot(name);
    if graph::has_begun(revision_of(document, name, service), claims, outcomes.as_deref().unwrap_or(&NO_OUTCOMES)) {
        return None;
    }

    let start = Start::of(document, (name, service), claims, env.state.progress_of(app, name).as_ref());
    let spec: &AppSpec = &document.spec;
    let mut awaited =
        service.depends_on.iter().filter(|(dependency, _)| start.awaits(env, (app, spec), name, dependency));
    awaited.find_map(|(dependency, condition)| {
        let evaluate = || unmet(env, app, spec, dependency, *condition);
        known.entry((dependency.clone(), *condition)).or_insert_with(evaluate).clone()
    })
}

/// Describes why a service does not meet a condition. `None` if it does, or if it no longer exists.
fn unmet(env: &Env, app: &AppId, spec: &AppSpec, name: &str, condition: Condition) -> Option<String> {
    let document = env.state.documents().get(app)?;
    // The steps of a pipeline wait for each other within each run, which `steward::pipeline` decides.
    let service = spec.services.get(name).filter(|service| service.schedule.is_none())?;

    let is_away = |machine: &PeerId| env.peers.members().loss(env.cx.now(), machine, 0) != Loss::No;
    let outcomes = document.outcomes_by_slot(name);
    let mut dependency = graph::Dependency {
        name,
        spec: service,
        revision: revision_of(document, name, service),
        claims: env.state.index().slots(app, name).unwrap_or(&NO_SLOTS),
        outcomes: outcomes.as_deref(),
        slots: rules::wanted_slots(env, app, name, service),
        is_away: &is_away,
    };

    // A stopped job wants no slots, but its run still has those that it was asked for.
    let is_stopped_job = service.replicas == 0 && service.may_end() && service.schedule.is_none();
    if is_stopped_job
        && condition == Condition::ServiceCompletedSuccessfully
        && env.cx.result_bug != Some(ResultBug::ReleaseAfterStop)
    {
        let graph::Dependency { spec, revision, claims, outcomes, is_away, .. } = dependency;
        let mut job = Job { spec, revision, claims, outcomes, is_away };
        dependency.slots = job.find_stopped_run(name, document.results());
        dependency.revision = job.revision;
    }
    graph::unmet(condition, &dependency)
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
    let runs = document.runs.get(name);
    slots.extend(runs.into_iter().flatten().flat_map(|(run, request)| array::slots(Some(run), request.size)));

    // The schedule's cursor may have passed the run of a retried task.
    let retried = document.outcomes_of(name).filter(|outcome| retry::is_retry(outcome));
    let retried: BTreeSet<&String> =
        retried.map(|outcome| &outcome.slot).filter(|slot| array::instant(slot).is_some()).collect();
    slots.extend(retried.iter().map(ToString::to_string));

    let Some(schedule) = &service.schedule else { return slots };
    let cursor = env.state.cursor(document, name);
    let claims = env.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
    let now = env.majority_now();
    let mut requested = RequestedRuns::new(now, service, runs, |slot| document.outcome(name, slot), claims);
    requested.note_cancellations(document.outcomes_of(name));
    let is_lost = |machine: &PeerId| env.loss(service, machine) == Loss::Lost;
    let due = match rules::turn_of(env, document, name, service) {
        Some(turn) => {
            slots.retain(|slot| !turn.has_given_up(slot));
            turn.due
        }
        None => cron::due_beside(now, service, schedule, cursor, (claims, &requested), is_lost),
    };

    // The steward's clock may be slightly behind, so a due run is shown as pending only after a margin.
    let margin_ms = match schedule.starting_deadline_ms {
        Some(deadline_ms) => CLOCKS_AGREE_MS.min(deadline_ms / 2),
        None => CLOCKS_AGREE_MS,
    };
    for instant in &due.run {
        let run_slots = due.slots(*instant, service);
        let is_late = instant.saturating_add(margin_ms) <= now.wall;
        if is_late || run_slots.iter().any(|slot| claims.contains_key(slot)) {
            slots.extend(run_slots.into_iter().filter(|slot| !retried.contains(slot)));
        }
    }
    slots
}

/// The spec to keep with an auction, if `revision` is not the service's current revision.
pub(super) fn former_of(
    env: &Env,
    app: &AppId,
    name: &str,
    service: &ServiceSpec,
    revision: u64,
) -> Option<Arc<ServiceSpec>> {
    let document = env.state.documents().get(app);
    let is_current = document.is_some_and(|document| revision_of(document, name, service) == revision);
    if is_current { None } else { Some(Arc::new(service.clone())) }
}

/// Answers the planner's questions about the cluster.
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

    fn holds_drain(&self, machine: &PeerId) -> bool {
        self.env.state.holds_drain(machine) && self.env.cx.outage_bug != Some(OutageBug::GiveUpHandover)
    }

    fn draining(&self, machine: &PeerId) -> bool {
        self.env.state.is_draining(machine)
    }
}

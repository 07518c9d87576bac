//! Gathers the inputs for a service's plan, and tracks its rollout and schedule between plans.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Steward;
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::time::{Now, rfc3339};
use crate::brain::Brain;
use crate::brain::cluster::CLOCKS_AGREE_MS;
use crate::brain::context::Urgency;
use crate::ledger::index::Slots;
use crate::ledger::{Document, Edit};
use crate::market::reasons::FilterReason;
use crate::membership::Loss;
use crate::model::rollout::{Phase, Progress};
use crate::model::{AppSpec, Condition, Mode, Outcome, Pace, RolloutCommand, RolloutRequest, ServiceSpec};
use crate::steward::reconcile::{Plan, Work, reconcile, reconcile_with};
use crate::steward::rollout::RolloutTimers;
use crate::steward::{array, cron, global, graph};

static NO_SLOTS: Slots = Slots::new();
static NO_OUTCOMES: BTreeMap<String, Outcome> = BTreeMap::new();

/// By service, the slots in an open auction or an outstanding award.
pub(super) type SlotsInFlight = BTreeMap<String, BTreeSet<String>>;

/// By service and condition, the reason why the condition is not met.
pub(super) type Conditions = BTreeMap<(String, Condition), Option<String>>;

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
}

impl Brain {
    pub(super) fn plan(&self, app: &AppId, spec: &AppSpec, service: &str) -> Plan {
        self.plan_among(app, spec, service, self.steward.given(app).get(service).unwrap_or(&BTreeSet::new()))
    }

    pub(super) fn plan_among(&self, app: &AppId, spec: &AppSpec, name: &str, given: &BTreeSet<String>) -> Plan {
        let claims = self.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
        let document = self.state.documents().get(app);
        let (Some(service), Some(document)) = (spec.services.get(name), document) else {
            return reconcile(self.cx.now(), None, claims, self);
        };
        let revision = revision_of(document, name, service);
        let outcomes = document.outcomes_by_slot(name).filter(|_| !self.cx.has(InjectedBug::ForgetFinished));
        let outcomes = outcomes.as_deref().unwrap_or(&NO_OUTCOMES);
        let machines = (service.mode == Mode::Global).then(|| self.machine_slots(app, name, service));
        let gate = self.gate(app, spec, service, revision, claims, outcomes);
        let service_state = self.steward.stewarded.get(app).and_then(|stewarded| stewarded.service_states.get(name));
        let cursor = self.state.cursor(document, name);
        let planted = self.inject_rollout_bug(service);
        let work = Work {
            spec: planted.as_ref().unwrap_or(service),
            revision,
            outcomes,
            runs: document.runs.get(name),
            cursor: if self.cx.has(InjectedBug::ForgetInstants) {
                self.cx.now().wall.saturating_sub(1_000).max(cursor)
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
        let now = if service.schedule.is_some() { self.majority_now() } else { self.cx.now() };
        let mut plan = reconcile_with(now, Some(work), claims, self, &self.readiness(app, name, revision));
        self.await_owners(app, service, &mut plan);
        self.withhold_for_volumes((app, name, service), &mut plan);
        plan
    }

    /// Injected bugs: overrides a service's rollout settings.
    fn inject_rollout_bug(&self, service: &ServiceSpec) -> Option<ServiceSpec> {
        let (at_once, holds) = (self.cx.has(InjectedBug::RollAllAtOnce), self.cx.has(InjectedBug::HoldChanges));
        let overlaps = self.cx.has(InjectedBug::OverlapWriters);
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

    /// The dependency that a service still waits for. `None` if there is none, or if the service has already started.
    fn gate(
        &self,
        app: &AppId,
        spec: &AppSpec,
        service: &ServiceSpec,
        revision: u64,
        claims: &Slots,
        outcomes: &BTreeMap<String, Outcome>,
    ) -> Option<String> {
        if service.depends_on.is_empty()
            || graph::has_begun(revision, claims, outcomes)
            || self.cx.has(InjectedBug::JumpGates)
        {
            return None;
        }
        let known = self.steward.stewarded.get(app).map(|stewarded| &stewarded.conditions);
        service.depends_on.iter().find_map(|(name, condition)| {
            let known = known.and_then(|known| known.get(&(name.clone(), *condition)));
            known.cloned().unwrap_or_else(|| self.unmet(app, spec, name, *condition))
        })
    }

    /// Evaluates each dependency of a large app once, because hundreds of services may wait for one with many slots.
    pub(super) fn evaluate_conditions(&mut self, app: &AppId, spec: &AppSpec, is_large: bool) {
        let mut conditions = Conditions::new();
        for (name, condition) in spec.services.values().filter(|_| is_large).flat_map(|service| &service.depends_on) {
            conditions.entry((name.clone(), *condition)).or_insert_with(|| self.unmet(app, spec, name, *condition));
        }
        if let Some(stewarded) = self.steward.stewarded.get_mut(app) {
            stewarded.conditions = conditions;
        }
    }

    /// Describes why a service does not meet a condition. `None` if it does.
    fn unmet(&self, app: &AppId, spec: &AppSpec, name: &str, condition: Condition) -> Option<String> {
        let document = self.state.documents().get(app)?;
        let is_away = |machine: &PeerId| self.cluster.members().loss(self.cx.now(), machine, 0) != Loss::No;
        let Some(other) = spec.services.get(name) else { return Some(format!("waiting for {name}")) };
        let outcomes = document.outcomes_by_slot(name);
        let other = graph::Dependency {
            name,
            spec: other,
            revision: revision_of(document, name, other),
            claims: self.state.index().slots(app, name).unwrap_or(&NO_SLOTS),
            outcomes: outcomes.as_deref(),
            slots: self.wanted_slots(app, name, other),
            is_away: &is_away,
        };
        graph::unmet(condition, &other)
    }

    /// A service's regular slots, without those of scheduled or on-demand runs.
    pub(super) fn wanted_slots(&self, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<String> {
        match service.mode {
            Mode::Global => self.machine_slots(app, name, service).into_keys().collect(),
            Mode::Replicated if service.schedule.is_some() => Vec::new(),
            Mode::Replicated => graph::own_slots(service),
        }
    }

    /// The slots of a service that users see: its regular slots and those of unfinished runs.
    pub(crate) fn shown_slots(
        &self,
        app: &AppId,
        document: &Document,
        name: &str,
        service: &ServiceSpec,
    ) -> Vec<String> {
        let mut slots = self.wanted_slots(app, name, service);
        let runs = document.runs.get(name).into_iter().flatten();
        slots.extend(runs.flat_map(|(run, asked)| array::slots(Some(run), asked.size)));
        if let Some(schedule) = &service.schedule {
            let cursor = self.state.cursor(document, name);
            let claims = self.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
            let now = self.majority_now();
            let due = cron::due(now, service, schedule, cursor, claims, |machine| {
                self.cluster.members().loss(self.cx.now(), machine, service.lost_after_ms()) == Loss::Lost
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

    /// The slots of a global service, one for each eligible machine.
    pub(super) fn machine_slots(&self, app: &AppId, name: &str, service: &ServiceSpec) -> BTreeMap<String, PeerId> {
        if service.replicas == 0 {
            // The service is stopped but still defined.
            return BTreeMap::new();
        }
        let fit = |peer: PeerId| {
            let machine = self.state.index().machines.get(&peer)?;
            let fits = match self.passed_over(app, &peer, machine, service, 0) {
                // The machine is briefly unavailable, and its task stays there.
                None | Some(FilterReason::Suspect | FilterReason::Restarting) => true,
                Some(_) => false,
            };
            fits.then_some((peer, machine.name.as_str()))
        };
        let claims = self.state.index().slots(app, name).unwrap_or(&NO_SLOTS);
        let outcome = |slot: &str| self.state.documents().get(app)?.outcome(name, slot);
        // A finished slot also belongs to its machine. Another machine with the same name still has to run its own.
        let runs = |peer: &PeerId, slot: &str| {
            let of = claims.get(slot).into_iter().flatten();
            of.filter(|entry| entry.owner == *peer).any(|entry| !entry.claim.state.has_ended())
                || outcome(slot).is_some_and(|outcome| outcome.machine == Some(*peer))
        };
        global::slots(self.cluster.members().live().filter_map(fit), runs)
    }

    /// Loads the latest rollout progress of each service from the records of previous stewards.
    pub(super) fn inherit_service_states(&self, app: &AppId) -> BTreeMap<String, ServiceState> {
        let mut service_states: BTreeMap<String, ServiceState> = BTreeMap::new();
        let records = self.state.index().stewardships.get(app).into_iter().flat_map(|all| all.values());
        for (service, progress) in records.flat_map(|record| &record.rollouts) {
            let service_state = service_states.entry(service.clone()).or_default();
            if service_state.progress.as_ref().is_none_or(|held| held.turn < progress.turn) {
                service_state.progress = Some(progress.clone());
            }
        }
        service_states
    }

    /// Merges the rollout progress that another steward recorded, during a partition or until just now. The current
    /// steward's progress wins. If it has none, it adopts the other's.
    pub(super) fn merge_rollout_progress(&mut self, app: &AppId, name: &str) {
        let Some(records) = self.state.index().stewardships.get(app) else { return };
        let others = records.iter().filter(|(owner, _)| **owner != self.cx.me());
        let theirs = others.filter_map(|(_, record)| record.rollouts.get(name)).max_by_key(|progress| progress.turn);
        let (Some(theirs), passed) = (theirs, self.majority_now().wall) else { return };
        let Some(stewarded) = self.steward.stewarded.get_mut(app) else { return };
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
    pub(super) fn update_service_state(&mut self, app: &AppId, name: &str, plan: &mut Plan) {
        let wall = self.majority_now().wall;
        let Some(stewarded) = self.steward.stewarded.get_mut(app) else { return };
        let (progress, due, twice) = (plan.progress.take(), plan.due.take(), std::mem::take(&mut plan.twice));
        let is_idle = progress.is_none() && due.is_none() && plan.watch == RolloutTimers::default();
        if is_idle && !stewarded.service_states.contains_key(name) {
            return;
        }
        let service_state = stewarded
            .service_states
            .entry(name.to_string())
            .or_insert_with(|| ServiceState { passed: wall, ..ServiceState::default() });
        service_state.watch = plan.watch;
        let mut notes: Vec<(&'static str, String)> = Vec::new();
        if let Some(mut progress) = progress {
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
            let is_steady = service_state.clock.look(Now { wall, ..self.cx.now() });
            service_state.settled = if due.write && is_steady { due.settled } else { 0 };
            if let Some(next) = due.next {
                self.steward.timers.schedule(app, self.cx.now().ms.saturating_add(next.saturating_sub(wall).max(1)));
            }
        }
        let Some(service_state) =
            self.steward.stewarded.get_mut(app).and_then(|stewarded| stewarded.service_states.get_mut(name))
        else {
            return;
        };
        // A duplicate that has left the ledger cannot be reported again, so it need not be remembered.
        let before = std::mem::replace(&mut service_state.twice, twice.into_iter().collect());
        let fresh: Vec<String> = service_state.twice.difference(&before).cloned().collect();
        let suppressed = self.cx.has(InjectedBug::HushOverlaps);
        for task in fresh.into_iter().map(|slot| format!("{}.{name}.{slot}", app.name)).filter(|_| !suppressed) {
            // A previous steward may already have reported it.
            if !self.is_logged(&app.namespace, "overlap", &task) {
                self.note_in(
                    &app.namespace,
                    "overlap",
                    task,
                    "the task ran twice, because a machine or its steward was unreachable at the scheduled time",
                );
            }
        }
        notes
            .into_iter()
            .for_each(|(what, text)| self.note_in(&app.namespace, what, format!("{}.{name}", app.name), text));
    }

    /// A service's spec at an earlier revision.
    pub(super) fn former(&mut self, app: &AppId, name: &str, revision: u64) -> Option<Arc<ServiceSpec>> {
        let known = self
            .steward
            .stewarded
            .get(app)?
            .service_states
            .get(name)
            .and_then(|service_state| service_state.former.as_ref());
        if let Some((_, former)) = known.filter(|(of, _)| *of == revision) {
            return Some(former.clone());
        }
        let former = Arc::new(self.state.service_at(app, name, revision)?);
        let passed = self.majority_now().wall;
        let service_states = &mut self.steward.stewarded.get_mut(app)?.service_states;
        let service_state = service_states
            .entry(name.to_string())
            .or_insert_with(|| ServiceState { passed, ..ServiceState::default() });
        service_state.former = Some((revision, former.clone()));
        Some(former)
    }

    /// Returns [`ServiceSpec::revision`]. It is not computed again if `service` is part of the app's document.
    pub(super) fn revision_of_any(&self, app: &AppId, name: &str, service: &ServiceSpec) -> u64 {
        let is_current = |spec: &AppSpec| spec.services.get(name).is_some_and(|held| std::ptr::eq(held, service));
        let document = self.state.documents().get(app).filter(|document| is_current(&document.spec));
        document.map_or_else(|| service.revision(), |document| revision_of(document, name, service))
    }

    /// The spec to keep with an auction, if `revision` is not the service's current revision.
    pub(super) fn former_of(
        &self,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        revision: u64,
    ) -> Option<Arc<ServiceSpec>> {
        let is_wanted = self.state.documents().get(app).is_some_and(|doc| revision_of(doc, name, service) == revision);
        (!is_wanted).then(|| Arc::new(service.clone()))
    }

    /// Rolls a failed rollout back by writing the previous spec as an ordinary change.
    pub(super) fn revert(&mut self, app: &AppId, name: &str, revision: u64) {
        let Some(spec) = self.service_for_rollback(app, name, revision) else {
            let service_state =
                self.steward.stewarded.get_mut(app).and_then(|stewarded| stewarded.service_states.get_mut(name));
            if let Some(progress) = service_state.and_then(|service_state| service_state.progress.as_mut()) {
                progress.phase = Phase::Failed;
            }
            let task = format!("{}.{name}", app.name);
            return self.note_in(
                &app.namespace,
                "rollout",
                task,
                "cannot roll back: the previous revision is no longer known; deploy it again",
            );
        };
        let document = self.state.documents().get(app);
        let settled = document.map(|document| document.conflicts_resolved_by_rollback(name)).unwrap_or_default();
        if !settled.is_empty() {
            let text = format!("the rollback resolves conflicting concurrent changes to: {}", settled.join(", "));
            self.note_in(&app.namespace, "conflict", format!("{}.{name}", app.name), text);
        }
        let order = RolloutRequest { revision, word: RolloutCommand::Back };
        let edit = Edit::Back { service: name.to_string(), spec: Box::new(spec), order };
        let change = ChangeId(self.cx.draw16());
        self.edit_as_steward(app, &edit, change, Urgency::Urgent);
    }

    /// A service's spec at an earlier revision, prepared for a rollback. It keeps the current replica count, which is
    /// not part of a revision, unless that count would be invalid.
    pub(in crate::brain) fn service_for_rollback(
        &mut self,
        app: &AppId,
        name: &str,
        revision: u64,
    ) -> Option<ServiceSpec> {
        let before = self.state.service_at(app, name, revision)?;
        let now = self.state.documents()[app].spec.services.get(name).filter(|now| now.mode == before.mode);
        let scaled = ServiceSpec { replicas: now.map_or(before.replicas, |now| now.replicas), ..before.clone() };
        let is_sound = scaled.guard_fault().is_none() && scaled.placement_fault().is_none();
        let mut again = if is_sound { scaled } else { before };
        again.keep_size(None);
        self.begin_schedule(app, name, &mut again);
        Some(again)
    }
}

/// Returns [`ServiceSpec::revision`] from the document's cache, and computes the hash only if it is missing there.
pub(crate) fn revision_of(document: &Document, name: &str, service: &ServiceSpec) -> u64 {
    document.revisions.get(name).copied().unwrap_or_else(|| service.revision())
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

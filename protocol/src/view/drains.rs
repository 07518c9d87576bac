//! Predicts and follows a machine's drain: which tasks move, which stop, and what holds the drain up.

use std::collections::{BTreeMap, BTreeSet};

use super::switchovers::DrainSwitch;
use crate::api::{DrainReport, listed};
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::brain::rules::SwitchDelay;
use crate::brain::{moves, revision_of, rules, volumes};
use crate::ledger::index::ClaimEntry;
use crate::market::reasons::FilterReason;
use crate::model::disruption::PermitWait;
use crate::model::namespace::unqualify;
use crate::model::{Claim, ClaimState, Health, Machine, Mode, OnLost, Resources, ServiceSpec};
use crate::steward::drain::{Blame, Drain};
use crate::view::{Reach, View, is_apart};
use crate::wire::StopReason;

/// The maximum number of sentences in one list.
const SENTENCES_MAX: usize = 20;

/// What a drain does to one task.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Moves,
    /// It stops, and no task takes its place. That is normal for a global service and for a framework's task.
    Ends,
    /// It runs to completion on the machine.
    Finishes,
    /// It stops, because this volume keeps it on the machine.
    Pinned(String),
    /// It stops, because no other machine can take it. This is the reason of one machine.
    Unplaceable(String),
}

/// A drain's report while it is built.
#[derive(Default)]
pub(super) struct Survey {
    pub report: DrainReport,
    /// The first successor that keeps failing.
    pub blame: Option<Blame>,
    /// The stateless services that the drain has left without a working task.
    pub outages: Vec<String>,
    /// The warnings and the remaining steps that `status` shows, because nothing else there does.
    delays: Vec<String>,
    /// The resources that the moving tasks will take on each machine.
    planned: BTreeMap<PeerId, Resources>,
    /// The switchovers by the name of their volume, each with the services that it pauses.
    pauses: BTreeMap<String, (DrainSwitch, BTreeSet<String>)>,
}

impl View<'_> {
    /// Describes a machine's drain in all namespaces, or predicts it.
    pub fn drain_report(&self, peer: &PeerId) -> DrainReport {
        let survey = self.survey_drain(peer, Reach::Cluster);
        let result = self.brain.state().drains_of(peer).all.last().map(|drain| self.result_of(peer, drain, &survey));
        let mut report = survey.report;
        report.result = result;

        // Released clients and pools take a report without remaining steps for a success.
        if report.remaining.is_empty() {
            report.obstacles.extend(survey.outages.iter().cloned());
            report.remaining = survey.outages;
        }

        for sentences in [&mut report.warnings, &mut report.pauses, &mut report.obstacles, &mut report.remaining] {
            let more = sentences.len().saturating_sub(SENTENCES_MAX);
            sentences.truncate(SENTENCES_MAX);
            sentences.extend((more > 0).then(|| format!("and {more} more")));
        }
        report
    }

    /// Warnings about the drains that are held up or that leave tasks pending.
    pub(super) fn drain_warnings(&self, reach: Reach) -> Vec<String> {
        let machines = self.brain.index().machines.iter();
        let draining = machines.filter(|(peer, machine)| is_drained_by_user(machine) && self.is_up_now(peer));
        let warnings = draining.flat_map(|(peer, machine)| {
            let Survey { report, delays, .. } = self.survey_drain(peer, reach);
            report.obstacles.into_iter().chain(delays).map(move |text| format!("drain of {}: {text}", machine.name))
        });
        warnings.take(SENTENCES_MAX).collect()
    }

    pub(super) fn survey_drain(&self, peer: &PeerId, reach: Reach) -> Survey {
        let (index, mut survey) = (self.brain.index(), Survey::default());
        let draining = index.machines.get(peer).is_some_and(|machine| machine.draining);
        (survey.report.machine, survey.report.draining) = (self.name_of(peer), draining);
        let drain = self.brain.state().drains_of(peer).all.pop();
        let mut services: BTreeMap<(&AppId, &str), BTreeMap<&str, &Claim>> = BTreeMap::new();
        for claim in index.claims_of(peer) {
            let task = &claim.task;
            let is_visible = self.only(reach).is_none_or(|only| only == task.app.namespace);
            if let Some(drain) = drain.as_ref().filter(|_| is_visible && draining) {
                self.survey_stand_in(peer, claim, drain, &mut survey);
                survey.outages.extend(self.final_failure(peer, claim, drain));
            }
            if is_visible && (!claim.state.has_ended() || draining && self.is_displaced(claim, drain.as_ref())) {
                let kept = services.entry((&task.app, &task.service)).or_default().entry(&task.slot).or_insert(claim);
                if kept.state.has_ended() {
                    *kept = claim;
                }
            }
        }
        for claims in services.into_values() {
            let mut placed = BTreeMap::new();
            let fate = |claim: &Claim| self.fate_of(peer, claim, &mut placed, &mut survey);
            let fates: Vec<Fate> = claims.values().copied().map(fate).collect();
            let tasks: Vec<(&Claim, Fate)> = claims.into_values().zip(fates).collect();
            survey.report.obstacles.extend(self.budget_obstacle(&tasks));
            tasks.iter().for_each(|(claim, fate)| self.describe_drained(peer, claim, fate, &mut survey));
            for (claim, _) in tasks.iter().filter(|(_, fate)| draining && *fate == Fate::Moves) {
                if let Some((text, blame)) = self.failed_handover(peer, claim, drain.as_ref()) {
                    survey.report.obstacles.push(text);
                    survey.blame.get_or_insert(blame);
                }
            }
            survey.outages.extend(tasks.iter().find_map(|(claim, fate)| match fate {
                Fate::Unplaceable(why) if claim.state.has_ended() => self.outage(peer, claim, drain.as_ref(), why),
                _ => None,
            }));
        }
        for (volume, (switch, services)) in std::mem::take(&mut survey.pauses) {
            survey.report.pauses.push(format!("the switchover of volume {volume} pauses {}", listed(services)));
            let waits = |what: String| format!("volume {volume} keeps its tasks running, and waits for {what}");
            match switch.delay {
                Some(SwitchDelay::Lasting(what)) => survey.report.obstacles.push(waits(what)),
                Some(SwitchDelay::Passing(what)) => {
                    survey.report.remaining.insert(0, waits(what.clone()));
                    survey.delays.push(waits(what));
                }
                None => {}
            }
        }
        for (document, name) in self.services_within(reach) {
            let (app, spec) = (&document.app, &document.spec.services[name]);
            let names = spec.schedule.iter().flat_map(|_| spec.container.mounts.names(app));
            if let Some(volume) = self.first_volume_on(peer, names) {
                let service = self.titled(&app.namespace, format!("{}.{name}", app.name));
                let text = format!("{service} cannot start runs during the drain, because it needs volume {volume}");
                survey.report.warnings.push(text);
            }
        }
        survey.report.warnings.extend(self.unfetched_outputs_warning(peer));
        if !self.is_up_now(peer) && index.claims_of(peer).any(|claim| !claim.state.has_ended()) {
            survey.report.obstacles.push(format!("{} is down, so its tasks cannot be handed over", self.name_of(peer)));
        }
        survey
    }

    /// The claims of a task's slot that came after this one.
    pub(super) fn successors(&self, claim: &Claim) -> impl Iterator<Item = &ClaimEntry> {
        let (task, attempt) = (&claim.task, claim.attempt);
        let entries = self.brain.index().slots(&task.app, &task.service).and_then(|slots| slots.get(&task.slot));
        entries.into_iter().flatten().filter(move |entry| entry.claim.attempt > attempt)
    }

    /// Whether a task that is still wanted has left in a drain, and no replacement has taken over yet.
    fn is_displaced(&self, claim: &Claim, drain: Option<&Drain>) -> bool {
        let task = &claim.task;
        let is_open = |spec: &ServiceSpec| {
            let is_finished = self.brain.documents().get(&task.app).is_none_or(|document| {
                self.is_finished(document, &task.service, revision_of(document, &task.service, spec), &task.slot)
            });
            spec.mode == Mode::Replicated && !is_apart(&task.slot) && !is_finished
        };
        let why = StopReason::of_claim(claim);
        let is_drained = why == Some(StopReason::Draining);

        // A rollout may stop a task after the request, before the drain reaches it.
        let is_recent = drain.is_some_and(|drain| drain.since > 0 && claim.ended_at >= Some(drain.since));
        let is_overtaken = is_recent && claim.state == ClaimState::Stopped && why != Some(StopReason::Unhealthy);
        if !(is_drained || is_overtaken) || task.app.is_framework() || !self.service_wanting(task).is_some_and(is_open)
        {
            return false;
        }

        match self.owed_successor(claim, drain) {
            Some(spec) => !self.has_stable_successor(claim, spec),
            None => {
                // The task did not serve, so its successor only has to run, and need not be any better.
                let was_unhealthy = self.brain.state().unready_at_stop(&claim.id) == Some(Health::Unhealthy);
                let is_settled = |entry: &ClaimEntry| match entry.claim.state {
                    ClaimState::Running => was_unhealthy || entry.claim.health != Health::Starting,
                    state => state > ClaimState::Running,
                };
                let has_run = self.successors(claim).any(is_settled);
                is_drained && !has_run && self.working_heirs(claim).next().is_none()
            }
        }
    }

    /// `placed` counts the tasks of this service that are expected on each machine.
    fn fate_of(
        &self,
        peer: &PeerId,
        claim: &Claim,
        placed: &mut BTreeMap<PeerId, u32>,
        Survey { planned, pauses, .. }: &mut Survey,
    ) -> Fate {
        let task = &claim.task;
        let spec = self.service_wanting(task).filter(|spec| spec.mode == Mode::Replicated && !task.app.is_framework());
        let Some((spec, document)) = spec.zip(self.brain.documents().get(&task.app)) else { return Fate::Ends };
        let finishes = is_apart(&task.slot)
            || matches!(spec.on_lost, OnLost::Retry(_))
            || self.brain.state().lets_finish(peer, spec);
        if claim.state < ClaimState::Stopping && finishes && !claim.need.is_spare() {
            return Fate::Finishes;
        }
        let names = moves::family(&document.spec, spec).flat_map(|(name, member)| {
            let (task, mounts) = (TaskId { service: name.clone(), ..task.clone() }, &member.container.mounts);
            mounts.names(&task.app).chain(mounts.replica_names(&task, None)).collect::<Vec<_>>()
        });
        let names: Vec<(String, bool)> = names.collect();
        if let Some(volume) = self.first_volume_on(peer, names.iter().cloned()) {
            return Fate::Pinned(volume);
        }
        // It is evicted, and the drain does not wait for its next attempt.
        if claim.need.is_spare() {
            return Fate::Ends;
        }
        if let Some(switch) = names.iter().find_map(|(name, _)| self.drain_switch(name, peer)) {
            let pause = pauses.entry(switch.volume.clone()).or_insert((switch, BTreeSet::new()));
            pause.1.insert(self.titled(&task.app.namespace, format!("{}.{}", task.app.name, task.service)));
            return Fate::Moves;
        }
        // A task that joins another's network namespace follows that task.
        if spec.container.network.shared_with.is_some() || self.successors(claim).any(|entry| entry.owner != *peer) {
            return Fate::Moves;
        }
        let (index, need, mut reason) = (self.brain.index(), spec.need(), None);
        let slots = index.slots(&task.app, &task.service).filter(|_| spec.placement.max_per_machine > 0);
        let live = || slots.into_iter().flat_map(|slots| slots.values()).flatten();
        for (other, machine) in index.machines.iter().filter(|(other, _)| *other != peer && self.is_up_now(other)) {
            let has = live().filter(|entry| entry.owner == *other && !entry.claim.state.has_ended()).count() as u32;
            let has = has + placed.get(other).copied().unwrap_or(0);
            let mut used = planned.get(other).cloned().unwrap_or_default();
            used.add(index.used(other));
            let why = match rules::passed_over(&self.brain.env, &task.app, other, machine, spec, has) {
                Some(FilterReason::Unfit(why)) => Some(why.to_string()),
                _ => machine.capacity.lacks(&used, &need).map(|_| "it has no room".to_string()),
            };
            let Some(why) = why else {
                *placed.entry(*other).or_default() += 1;
                planned.entry(*other).or_default().add(&need);
                return Fate::Moves;
            };
            reason.get_or_insert_with(|| format!("{}: {why}", machine.name));
        }
        Fate::Unplaceable(reason.unwrap_or_else(|| "no other machine is up".into()))
    }

    /// The first of these volumes that is on a machine and is neither moving away nor able to switch over.
    fn first_volume_on(&self, peer: &PeerId, mut names: impl Iterator<Item = (String, bool)>) -> Option<String> {
        let found = names.find(|(name, _)| {
            volumes::holder(&self.brain.env, name).is_some_and(|(holder, _)| holder == *peer)
                && self.brain.index().volumes.moves.of_name(name).all(|(_, record)| record.phase.is_settled())
                && self.drain_switch(name, peer).is_none()
        });
        found.map(|(name, _)| unqualify(&name).1.into())
    }

    fn describe_drained(&self, peer: &PeerId, claim: &Claim, fate: &Fate, survey: &mut Survey) {
        let (report, delays) = (&mut survey.report, &mut survey.delays);
        let task = self.titled(&claim.task.app.namespace, claim.task.to_string());
        // A warning reads the same before and after the stop, so that a client shows it once.
        let warning = match fate {
            Fate::Moves | Fate::Ends => None,
            Fate::Finishes => Some(format!("{task} runs to its end on the machine, because it must not run twice")),
            Fate::Pinned(volume) => Some(format!(
                "the drain stops {task} until the undrain, because volume {volume} is on {machine}; \
                 `rialto machine drain {machine} --move-volumes` moves both",
                machine = report.machine
            )),
            Fate::Unplaceable(why) => {
                Some(format!("the drain stops {task}, and no other machine can take it now ({why})"))
            }
        };
        // `status` already names the volume that a pending task waits for.
        delays.extend(warning.clone().filter(|_| !matches!(fate, Fate::Pinned(_))));
        report.warnings.extend(warning);
        if matches!(fate, Fate::Moves | Fate::Unplaceable(_))
            && let Some(data) = volumes::local_data_on(&self.brain.env, &claim.task, peer)
        {
            let machine = &report.machine;
            report.warnings.push(format!("{task} starts elsewhere without the data in {data} on {machine}"));
        }
        report.moving += u32::from(*fate == Fate::Moves);
        let is_placed = self.successors(claim).next().is_some();
        let (state, is_delay) = match (claim.state, claim.permit_wait) {
            (state, _) if state.has_ended() && *fate != Fate::Moves => return,
            (state, _) if state.has_ended() && is_placed => ("is not ready on its new machine yet".into(), false),
            (state, _) if state.has_ended() => {
                let reasons = self.reasons(&claim.task.app, &claim.task.service);
                let detail: String = reasons.iter().map(|reason| format!("; {reason}")).collect();
                (format!("is pending{detail}"), !reasons.is_empty())
            }
            (ClaimState::Stopping, _) => ("is stopping".into(), false),
            (_, Some(PermitWait::Budget)) => ("keeps running until its disruption budget allows the stop".into(), true),
            (_, Some(PermitWait::Quorum)) => {
                ("keeps running, because its disruption budget needs a quorum of the lock group".into(), true)
            }
            _ if is_placed => ("runs until its replacement is ready".into(), false),
            _ => (format!("still runs on {}", report.machine), false),
        };
        delays.extend(is_delay.then(|| format!("{task} {state}")));
        report.remaining.push(format!("{task} {state}"));
    }

    /// Why a service's disruption budget will never let all these tasks stop.
    fn budget_obstacle(&self, tasks: &[(&Claim, Fate)]) -> Option<String> {
        let (env, first) = (&self.brain.env, &tasks.first()?.0.task);
        let (budget, spec) = (rules::budget_of(env, &first.app, &first.service)?, self.service_wanting(first)?);
        let is_stranded = |fate: &Fate| matches!(fate, Fate::Pinned(_) | Fate::Unplaceable(_));
        let down = rules::down_slots(env, &first.app, &first.service, budget, &[]);
        let stays_down = |slot: &&String| {
            let task = TaskId { slot: slot.to_string(), ..first.clone() };
            let homes = spec.container.mounts.replica_names(&task, None).into_iter();
            let mut homes =
                homes.filter_map(|(name, _)| self.brain.index().machines.get(&volumes::holder(env, &name)?.0));
            tasks.iter().any(|(claim, fate)| claim.task.slot == **slot && is_stranded(fate))
                || homes.any(|machine| is_drained_by_user(machine))
        };
        let (mut lost, mut blocked) = (down.iter().filter(stays_down).count(), Vec::new());
        for (claim, fate) in
            tasks.iter().filter(|(claim, _)| !claim.state.has_ended() && !down.contains(&claim.task.slot))
        {
            // A task whose replacement starts first costs nothing.
            let interrupts = is_stranded(fate) || *fate == Fate::Moves && !spec.may_overlap();
            match interrupts && lost >= budget.max_unavailable as usize {
                true => blocked.push(claim.task.to_string()),
                false => lost += usize::from(is_stranded(fate)),
            }
        }
        let has_volumes = spec.container.mounts.has_named();
        let remedy = if has_volumes { "move the volumes with --move-volumes" } else { "add a machine" };
        (!blocked.is_empty()).then(|| {
            format!(
                "the disruption budget keeps {} running: max_unavailable is {}, and {lost} of the replicas cannot run \
                 during the drain; {remedy}, or raise max_unavailable",
                self.titled(&first.app.namespace, listed(blocked)),
                budget.max_unavailable
            )
        })
    }
}

/// Whether a machine drains on request, and not because it shuts down.
fn is_drained_by_user(machine: &Machine) -> bool {
    machine.draining && !machine.switched_off
}

//! Finds the services that have fewer ready tasks than they want, and those whose tasks keep failing.

use std::collections::BTreeSet;

use super::failed_jobs::ending;
use super::findings::{is_lasting, of_service};
use super::{Finding, Reach, View};
use crate::api::findings::Severity;
use crate::base::order::OrderBy;
use crate::brain::{revision_of, steward, volumes};
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::format::count;
use crate::model::namespace::{cli_for, unqualify};
use crate::model::rollout::Phase;
use crate::model::{Claim, ClaimState, Health, Mode, ServiceSpec};
use crate::steward::failures::has_failed;
use crate::steward::slot::{last_first, ran_ms};
use crate::wire::StopReason;

/// A task keeps failing once this many attempts in a row have failed.
const FAILURES_MIN: usize = 3;
/// A task has recovered once it runs for this long, and twice as long as its recent failures did, in ms.
const RECOVERED_MS: u64 = 30_000;
/// A task is unsteady once it has ended [`FAILURES_MIN`] times within this time, in ms.
const UNSTEADY_MS: u64 = 900_000;

/// Whether a user's command has stopped a task.
fn was_stopped_on_request(claim: &Claim) -> bool {
    [StopReason::Unwanted, StopReason::Outdated, StopReason::Restarted].into_iter().any(|why| is_stopped_as(claim, why))
}

/// [`StopReason::of_claim`] knows only the reasons that scheduling depends on.
fn is_stopped_as(claim: &Claim, why: StopReason) -> bool {
    StopReason::of_claim(claim) == Some(why) || claim.reason.as_deref() == Some(why.words())
}

/// Whether a service should always have its tasks. `restart: on-failure` is common for servers too, so a batch counts
/// if clients or health checks reach it.
fn is_expected_to_run(spec: &ServiceSpec) -> bool {
    let is_server =
        spec.gets_requests() || spec.ports.iter().any(|port| port.container > 0) || spec.container.health.is_some();
    spec.replicas > 0 && !spec.is_spare() && (!spec.is_batch() || is_server || spec.schedule.is_some())
}

impl View<'_> {
    /// The findings of all namespaces about services and volumes that do not work now.
    pub fn outages(&self) -> Vec<Finding> {
        let services = self.services_within(Reach::Cluster).filter(|(document, _)| is_lasting(document));
        let mut all: Vec<_> =
            services.flat_map(|(document, name)| self.availability_findings(document, name)).collect();
        all.extend(self.mirror_findings(Reach::Cluster).into_iter().filter(|one| one.kind == Finding::VOLUME_BLOCKED));
        all.retain(|finding| !finding.is_uncertain);
        all
    }

    /// The services of an app whose tasks have a health check, which may come from their image.
    pub fn checked_services(&self, app: &str) -> BTreeSet<String> {
        let mut checked = BTreeSet::new();
        for (app, document) in self.living_of(Some(app)) {
            for name in document.spec.services.keys() {
                let mut entries =
                    self.brain.index().slots(app, name).into_iter().flat_map(|all| all.values()).flatten();
                if entries.any(|entry| !entry.claim.state.has_ended() && entry.claim.health != Health::None) {
                    checked.insert(name.clone());
                }
            }
        }
        checked
    }

    pub(super) fn availability_findings(&self, document: &Document, name: &str) -> Vec<Finding> {
        let mut unhealthy = self.health_finding(document, name);
        if !is_lasting(document) {
            unhealthy.iter_mut().for_each(|finding| finding.is_quiet = true);
            return Vec::from_iter(unhealthy);
        }
        let mut failing = unhealthy.or_else(|| self.crash_finding(document, name));
        let mut short = self.shortage(document, name);
        if let Some(failing) = failing.as_mut().filter(|finding| !finding.is_uncertain) {
            failing.cause = self.failed_dependency_of(document, name);
            // The failure says more, and the shortage only keeps its own incident open.
            short.iter_mut().for_each(|finding| finding.is_uncertain = true);
        }
        // A failing service has not recovered until its tasks are ready.
        if let Some(short) = short.as_ref().filter(|_| failing.is_none()) {
            let unproven = failing.insert(short.clone());
            unproven.kind = Finding::TASK_FAILING;
            unproven.is_uncertain = true;
        }
        failing.into_iter().chain(short).collect()
    }

    fn is_ready(&self, entry: &ClaimEntry) -> bool {
        entry.claim.state == ClaimState::Running && entry.claim.health.serves() && self.is_up_now(&entry.owner)
    }

    /// The claims of each slot that should have a task now.
    fn due_slots(&self, document: &Document, name: &str) -> Vec<&[ClaimEntry]> {
        let app = &document.app;
        let Some(spec) = document.spec.services.get(name) else { return Vec::new() };
        let revision = revision_of(document, name, spec);
        let claims = self.brain.index().slots(app, name);
        let mut slots = steward::shown_slots(&self.brain.env, app, document, name, spec);
        slots.retain(|slot| !self.is_finished(document, name, revision, slot));
        slots.iter().map(|slot| claims.and_then(|all| all.get(slot)).map_or(&[][..], Vec::as_slice)).collect()
    }

    /// A service with fewer ready tasks than it wants, now or again and again.
    fn shortage(&self, document: &Document, name: &str) -> Option<Finding> {
        let app = &document.app;
        let spec = &document.spec.services[name];
        if !is_expected_to_run(spec) || self.sleeps(app, name) {
            return None;
        }
        let slots = self.due_slots(document, name);
        let short: Vec<_> = slots.iter().filter(|entries| !entries.iter().any(|entry| self.is_ready(entry))).collect();
        let ready = slots.len() - short.len();
        // No slot is due either when all tasks of a server have ended for good. Its sidecars then have no slots.
        let owner = spec.sidecar_of().and_then(|owner| document.spec.services.get_key_value(owner));
        let (leader, leader_spec) = owner.map_or((name, spec), |(owner, service)| (owner.as_str(), service));
        let has_no_slot = || steward::shown_slots(&self.brain.env, app, document, leader, leader_spec).is_empty();
        let state = match () {
            // The tasks of one run may take turns.
            () if spec.schedule.is_some() => {
                (ready == 0 && !short.is_empty()).then(|| "cannot start its run".into())?
            }
            () if slots.is_empty() && spec.mode == Mode::Global && !spec.is_batch() && has_no_slot() => {
                "has no machine to run on".into()
            }
            () if short.is_empty() => {
                slots.iter().find(|entries| self.is_unsteady(entries, revision_of(document, name, spec)))?;
                "loses its tasks again and again".into()
            }
            () => format!("has {ready} of {} ready", count(slots.len() as u64, "task")),
        };
        let mut finding = of_service(Finding::SERVICE_DOWN, app, name, |service| format!("{service} {state}"));
        if ready > 0 {
            finding.severity = Severity::Warning;
        }
        finding.stage = u64::from(ready == 0);
        finding.is_planned = !short.is_empty() && short.iter().all(|entries| self.starts_on_request(spec, entries));
        // A rollout has its own deadline.
        let is_rolling = self.brain.state().progress_of(app, name).is_some_and(|one| one.phase == Phase::Going);
        finding.is_uncertain = finding.is_planned && is_rolling && ready > 0;
        // Every run waits for a moment, which is no outage.
        finding.is_uncertain |= spec.schedule.is_some() && (finding.is_planned || self.can_start(document, name));
        let lost = short.iter().copied().copied().flatten().filter(|entry| !entry.claim.state.has_ended());
        finding.cause = self
            .lost_machine(lost.map(|entry| entry.owner))
            .or_else(|| self.failed_volume_of(document, spec))
            .or_else(|| self.failed_dependency_of(document, name))
            .or_else(|| {
                // The slots of a schedule or a global service do not lead to the machine that it needs.
                let all =
                    self.brain.index().slots(app, name).filter(|_| spec.schedule.is_some() || slots.is_empty())?;
                self.lost_machine(all.values().flatten().map(|entry| entry.owner))
            });
        Some(finding.cured_by(format!("see `{} explain {}.{name}`", cli_for(&app.namespace), app.name)))
    }

    /// Whether some machine has room for a task, and the steward has not reported the service as pending.
    fn can_start(&self, document: &Document, name: &str) -> bool {
        let reports = self.brain.index().stewardships.get(&document.app);
        let report = reports.and_then(|reports| reports.get(&self.brain.env.steward_of(&document.app)?));
        report.is_none_or(|report| report.pending.iter().all(|pending| pending.service != name))
            && self.room_for(document, name, None, &[]).iter().any(|tasks| *tasks > 0)
    }

    /// Whether a slot lacks its task only because of a deploy, a restart or a schedule.
    fn starts_on_request(&self, spec: &ServiceSpec, entries: &[ClaimEntry]) -> bool {
        let past =
            entries.iter().filter(|entry| entry.claim.state >= ClaimState::Stopping || !self.is_up_now(&entry.owner));
        let last = past.max_by_key(|entry| entry.claim.attempt);
        match spec.schedule {
            Some(_) => entries.iter().any(|entry| !entry.claim.state.has_ended() && self.is_up_now(&entry.owner)),
            None => last.is_none_or(|entry| was_stopped_on_request(&entry.claim)),
        }
    }

    /// Whether a slot keeps losing tasks that had run well. `crash_finding` covers the others.
    fn is_unsteady(&self, entries: &[ClaimEntry], revision: u64) -> bool {
        let forced = [StopReason::Preempted, StopReason::Unhealthy, StopReason::Unleased];
        let counts = |entry: &&ClaimEntry| {
            let claim = &entry.claim;
            claim.revision == revision
                && claim.ended_at.is_some_and(|at| self.cluster_time().saturating_sub(at) < UNSTEADY_MS)
                && !has_failed(entry)
                && (claim.state == ClaimState::Exited || forced.iter().any(|why| is_stopped_as(claim, *why)))
        };
        entries.len() > FAILURES_MIN && entries.iter().filter(counts).count() >= FAILURES_MIN
    }

    fn failed_volume_of(&self, document: &Document, spec: &ServiceSpec) -> Option<(&'static str, String)> {
        spec.container.mounts.names(&document.app).find_map(|(stored, _)| {
            let (holder, volume) = volumes::holder(&self.brain.env, &stored)?;
            let blocked = self.blocked_reason(&volume.id, &stored).map(|_| Finding::VOLUME_BLOCKED);
            let missing =
                self.brain.index().volumes.missing.has(&holder, &volume.id).then_some(Finding::VOLUME_DAMAGED);
            let fault = blocked.or(missing).map(|kind| (kind, unqualify(&stored).1.into()));
            self.lost_machine([holder].into_iter()).or(fault)
        })
    }

    /// A service without a ready task on which this one depends, as the cause of a finding.
    fn failed_dependency_of(&self, document: &Document, name: &str) -> Option<(&'static str, String)> {
        let is_down = |other: &&String| {
            let slots = self.due_slots(document, other);
            !slots.is_empty() && !slots.into_iter().flatten().any(|entry| self.is_ready(entry))
        };
        let other = document.spec.services.get(name)?.depends_on.keys().find(is_down)?;
        Some((Finding::SERVICE_DOWN, format!("{}.{other}", document.app.name)))
    }

    /// A service whose tasks crash again and again.
    fn crash_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let (app, spec) = (&document.app, &document.spec.services[name]);
        // These are reported as jobs, once they have no retry left.
        if spec.schedule.is_some() || spec.batch.retries.is_some() {
            return None;
        }
        let (revision, slots) = (revision_of(document, name, spec), self.brain.index().slots(app, name)?);
        let failing = slots.iter().filter_map(|(slot, entries)| Some((slot, self.failure(entries, revision)?)));
        let mut failing: Vec<_> = failing.collect();
        failing.retain(|(slot, _)| !self.is_finished(document, name, revision, slot));
        if !failing.is_empty() {
            let wanted = BTreeSet::from_iter(steward::shown_slots(&self.brain.env, app, document, name, spec));
            failing.retain(|(slot, _)| wanted.contains(*slot) && !self.sleeps(app, name));
        }
        let (_, (is_certain, claim)) = failing.iter().rev().max_by_key(|(_, (is_certain, _))| *is_certain)?;
        let cause = match claim.state {
            _ if claim.oom_killed => "out of memory".into(),
            ClaimState::Exited => ending(claim.exit_code, claim.reason.as_deref()),
            _ => ending(None, claim.reason.as_deref()),
        };
        let text = |service: &str| format!("{service} keeps failing ({cause})");
        let mut finding = of_service(Finding::TASK_FAILING, app, name, text);
        finding.is_uncertain = !*is_certain;
        Some(finding.cured_by(format!("see `{} logs {}`", cli_for(&app.namespace), claim.task)))
    }

    /// The claim that shows a slot's latest failure if the slot has not recovered, and whether it keeps failing.
    fn failure<'e>(&self, entries: &'e [ClaimEntry], revision: u64) -> Option<(bool, &'e Claim)> {
        let live = || entries.iter().filter(|entry| !entry.claim.state.has_ended() && self.is_up_now(&entry.owner));
        let is_past = |entry: &&ClaimEntry| entry.claim.revision == revision && entry.claim.state.has_ended();
        let mut ended: Vec<&ClaimEntry> = entries.iter().filter(is_past).collect();
        ended.order_by_key(last_first);
        let streak = ended.iter().take(FAILURES_MIN).take_while(|entry| has_failed(entry)).count();
        let longest = ended[..streak].iter().map(|entry| ran_ms(&entry.claim)).max()?;
        let (now, enough) = (self.cluster_time(), RECOVERED_MS.max(2 * longest));
        let has_recovered =
            live().any(|entry| entry.claim.started_at.is_some_and(|at| now.saturating_sub(at) >= enough));
        let last: &'e ClaimEntry = ended[0];
        (!has_recovered).then_some((streak == FAILURES_MIN, &*last.claim))
    }
}

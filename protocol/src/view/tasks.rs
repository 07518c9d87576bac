//! Queries about tasks and claims.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::{PortRow, SLEEPING, TaskRow};
use crate::base::ids::{AppId, ClaimId, PeerId, TaskId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::{edits, revision_of, steward};
use crate::framework::Task;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{ClaimState, Mode, Outcome, ServiceSpec};
use crate::steward::{array, retry};
use crate::view::{Reach, View};

/// The number of finished tasks that are listed by default. System tasks count separately, so they displace no others.
const FINISHED_SHOWN: usize = 100;
/// By default, finished tasks are listed for this many ms.
const FINISHED_MS: u64 = 3_600_000;

/// A claim outlasts the spec of its app. Every other task needs some CPU and memory.
fn is_of_system_task(entry: &ClaimEntry) -> bool {
    entry.claim.need.0.is_empty()
}

/// Selects tasks by app, service and slot.
#[derive(Clone, Debug, Default)]
pub struct TaskFilter {
    pub app: Option<String>,
    pub service: Option<String>,
    pub slot: Option<String>,
    /// Include all finished tasks, not only the most recent 100.
    pub all: bool,
}

impl TaskFilter {
    /// Whether the filter matches a task.
    pub fn takes(&self, app: &str, service: &str, slot: &str) -> bool {
        let is = |wanted: &Option<String>, held: &str| wanted.as_deref().is_none_or(|wanted| wanted == held);
        is(&self.app, app) && is(&self.service, service) && is(&self.slot, slot)
    }
}

/// A claim and its owner, as needed to read logs or stop a task.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimAt {
    pub claim: ClaimId,
    pub owner: PeerId,
    pub owner_name: String,
    /// Whether the owner is considered alive.
    pub reachable: bool,
    pub row: TaskRow,
}

/// A finished task before its row is built. There may be 100,000 of them, of which only 100 are listed.
enum Finished<'a> {
    Claim(&'a ClaimEntry),
    /// An outcome with its app and service.
    Outcome(&'a AppId, &'a str, &'a Outcome),
    /// A framework's task that was cancelled or lost.
    Framework(&'a AppId, &'a Task),
}

impl<'a> Finished<'a> {
    /// The end time in wall-clock ms. An outcome without one counts as ending now.
    fn ended_at(&self, now: u64) -> u64 {
        match self {
            Self::Claim(entry) => entry.claim.ended_at.unwrap_or(0),
            Self::Outcome(.., outcome) => outcome.ended_at.unwrap_or(now),
            Self::Framework(_, task) => task.at,
        }
    }

    fn task(&self) -> (&'a str, &'a str, &'a str) {
        match self {
            Self::Claim(entry) => {
                let task = &entry.claim.task;
                (&task.app.name, &task.service, &task.slot)
            }
            Self::Outcome(app, service, outcome) => (&app.name, service, &outcome.slot),
            Self::Framework(app, task) => (&app.name, &task.service, &task.id),
        }
    }
}

/// The tasks that have been found for a listing.
#[derive(Default)]
struct Listing<'a> {
    live: Vec<TaskRow>,
    finished: Vec<Finished<'a>>,
    /// The app, service and slot of each live claim.
    claimed: BTreeSet<(AppId, String, String)>,
    /// The claims that also have a recorded outcome.
    outcomes: BTreeMap<ClaimId, &'a Outcome>,
}

/// Keeps only the finished tasks that are listed by default. They must be sorted with the newest first.
fn keep_recent(finished: &mut Vec<Finished<'_>>, now: u64) {
    let mut ordinary = 0;
    let mut system = 0;
    finished.retain(|task| {
        let is_system = matches!(task, Finished::Claim(entry) if is_of_system_task(entry));
        let count = if is_system { &mut system } else { &mut ordinary };
        *count += 1;
        *count <= FINISHED_SHOWN
    });

    finished.retain(|task| now.saturating_sub(task.ended_at(now)) < FINISHED_MS);
}

impl View<'_> {
    /// The rows of `rialto ps`: live tasks, pending slots and the last 100 finished tasks, sorted by task.
    pub fn tasks(&self, filter: &TaskFilter) -> Vec<TaskRow> {
        let filter = &self.expand_filter(filter);

        let mut listing = Listing::default();
        self.list_claims(filter, &mut listing);
        for (app, document) in self.living_of(filter.app.as_deref()) {
            for (name, service) in &document.spec.services {
                self.list_unclaimed_slots(filter, app, document, name, service, &mut listing);
            }
        }

        let Listing { mut live, mut finished, outcomes, .. } = listing;
        for (app, task) in self.unlisted_tasks(filter) {
            if task.state.is_finished() {
                finished.push(Finished::Framework(app, task));
            } else {
                live.push(self.unlisted_row(app, task));
            }
        }

        let now = self.now.wall;
        finished.order_by_cached_key(|task| (Reverse(task.ended_at(now)), task.task()));
        if !filter.all {
            keep_recent(&mut finished, now);
        }

        live.extend(finished.into_iter().map(|task| self.finished_row(task, &outcomes)));
        live.order_by(|row, other| place(row).cmp(&place(other)));
        live
    }

    /// Lists the claims that have ended, and the live claims of machines that are not down.
    fn list_claims<'a>(&'a self, filter: &TaskFilter, listing: &mut Listing<'a>) {
        for entry in self.claims_of(filter.app.as_deref()) {
            let task = &entry.claim.task;
            if !filter.takes(&task.app.name, &task.service, &task.slot) {
                continue;
            }

            if entry.claim.state.has_ended() {
                listing.finished.push(Finished::Claim(entry));
            } else if self.brain.members().state(&entry.owner) <= State::Suspect {
                listing.live.push(self.claim_row(entry));
                listing.claimed.insert((task.app.clone(), task.service.clone(), task.slot.clone()));
            }
        }
    }

    /// Lists the slots of a service that have no live claim, as sleeping, finished or pending.
    fn list_unclaimed_slots<'a>(
        &self,
        filter: &TaskFilter,
        app: &'a AppId,
        document: &'a Document,
        name: &'a str,
        service: &ServiceSpec,
        listing: &mut Listing<'a>,
    ) {
        if self.sleeps(app, name) {
            for slot in array::slots(None, service.replicas) {
                if filter.takes(&app.name, name, &slot)
                    && !listing.claimed.contains(&(app.clone(), name.to_string(), slot.clone()))
                {
                    listing.live.push(TaskRow { state: SLEEPING.into(), ..self.row(app, name, &slot) });
                }
            }
        }

        let revision = revision_of(document, name, service);
        let service_reasons = match self.waits_for_volume(app, service) {
            Some(volume) => vec![volume],
            None => self.reasons(app, name),
        };
        for slot in steward::shown_slots(&self.brain.env, app, document, name, service) {
            let key = (app.clone(), name.to_string(), slot);
            let slot = &key.2;
            if !filter.takes(&app.name, name, slot) || listing.claimed.contains(&key) {
                continue;
            }

            let outcome = document.outcome(name, slot).filter(|outcome| outcome.revision == revision || is_apart(slot));
            if let Some(outcome) = outcome.filter(|outcome| !retry::is_retry(outcome)) {
                // An outcome gets a row of its own only if it has no ended claim, which is listed already.
                if let Some(claim) = self.claim_of(app, name, outcome) {
                    listing.outcomes.insert(claim, outcome);
                } else {
                    listing.finished.push(Finished::Outcome(app, name, outcome));
                }
            } else if !self.is_finished(document, name, revision, slot) {
                let own_reason = self.replica_wait(app, name, service, slot);
                let reasons = if own_reason.is_some() { own_reason.as_slice() } else { service_reasons.as_slice() };
                listing.live.push(self.pending_row(app, name, slot, reasons));
            }
        }
    }

    fn finished_row(&self, finished: Finished<'_>, outcomes: &BTreeMap<ClaimId, &Outcome>) -> TaskRow {
        match finished {
            Finished::Claim(entry) => {
                let mut row = self.claim_row(entry);
                if let Some(outcome) = outcomes.get(&entry.claim.id) {
                    row.lost = outcome.lost;
                    row.done = true;
                }
                if let Some(cancellation) = self.cancellation_of(entry) {
                    row.reason.clone_from(&cancellation.reason);
                    row.done = true;
                }
                row
            }
            Finished::Outcome(app, service, outcome) => self.outcome_row(app, service, outcome),
            Finished::Framework(app, task) => self.unlisted_row(app, task),
        }
    }

    /// The cancellation that has stopped a claim.
    fn cancellation_of(&self, entry: &ClaimEntry) -> Option<&Outcome> {
        let claim = Some(&entry.claim).filter(|claim| claim.state == ClaimState::Stopped)?;
        let task = &claim.task;
        let document = self.brain.documents().get(&task.app)?;
        let outcome = document.outcome(&task.service, &task.slot).filter(|outcome| outcome.is_cancelled())?;

        let counts = match is_apart(&task.slot) {
            true => outcome.revision != crate::steward::run::WITHDRAWN,
            false => document.revisions.get(&task.service) == Some(&outcome.revision),
        };
        (counts && claim.attempt >= outcome.attempt).then_some(outcome)
    }

    /// The names of the system tasks and builds among the `rows` of one app or of all.
    pub fn system_tasks(&self, app: Option<&str>, rows: &[TaskRow]) -> BTreeSet<String> {
        let claimed = self.claims_of(app).filter(|entry| is_of_system_task(entry)).map(|entry| &entry.claim.task.app);
        let defined = self.living_of(app).filter_map(|(app, document)| {
            let is_build = document.spec.services.values().any(|service| service.container.options().build);
            (is_build || document.spec.has_system_mark()).then_some(app)
        });
        let apps: BTreeSet<&String> = claimed.chain(defined).map(|app| &app.name).collect();
        rows.iter().filter(|row| apps.contains(&row.app)).map(|row| row.task.clone()).collect()
    }

    /// The ended claim that an outcome belongs to, if it still exists. A superseded copy of the same attempt does not
    /// count.
    fn claim_of(&self, app: &AppId, service: &str, outcome: &Outcome) -> Option<ClaimId> {
        let claims = self.brain.index().slots(app, service)?.get(&outcome.slot)?;
        let is_it = |entry: &&ClaimEntry| {
            let claim = &entry.claim;
            // A cancellation is written before the task has an exit code.
            let is_cancelled =
                outcome.is_cancelled() && claim.state == ClaimState::Stopped && claim.attempt >= outcome.attempt;
            let is_same = (claim.attempt, claim.exit_code) == (outcome.attempt, outcome.exit_code);
            claim.state.has_ended() && claim.state != ClaimState::Superseded && (is_same || is_cancelled)
        };
        claims.iter().find(is_it).map(|entry| entry.claim.id)
    }

    /// The row of an outcome whose claim was garbage-collected or never ended.
    fn outcome_row(&self, app: &AppId, service: &str, outcome: &Outcome) -> TaskRow {
        let mut row = self.row(app, service, &outcome.slot);
        row.machine = outcome.machine.map(|peer| self.brain.state().machine_name(&peer));
        let state = match outcome.exit_code {
            _ if outcome.is_cancelled() => ClaimState::Stopped,
            Some(_) => ClaimState::Exited,
            None => ClaimState::Failed,
        };
        row.state = state.word().into();
        row.attempt = outcome.attempt;
        row.exit_code = outcome.exit_code;
        row.lost = outcome.lost;
        row.done = true;
        row.reason = if outcome.lost { Some("its machine was lost".into()) } else { outcome.reason.clone() };
        row.ended_at = outcome.ended_at.map(rfc3339);
        row
    }

    pub(super) fn row(&self, app: &AppId, service: &str, slot: &str) -> TaskRow {
        TaskRow {
            task: format!("{}.{service}.{slot}", app.name),
            app: app.name.clone(),
            service: service.into(),
            slot: slot.into(),
            machine: None,
            state: "pending".into(),
            address: None,
            ports: Vec::new(),
            attempt: 0,
            started_at: None,
            exit_code: None,
            claim: None,
            reason: None,
            oom_killed: false,
            health: None,
            lost: false,
            done: false,
            outdated: false,
            accepted_at: None,
            ended_at: None,
        }
    }

    fn pending_row(&self, app: &AppId, service: &str, slot: &str, reasons: &[String]) -> TaskRow {
        let absent = self.brain.index().slots(app, service).and_then(|slots| slots.get(slot));
        let absent = absent.into_iter().flatten().filter_map(|entry| Some((self.absence(entry)?, entry.owner)));
        let reasons: Vec<String> = absent
            .map(|(why, owner)| format!("last ran on {}; {why}", self.brain.state().machine_name(&owner)))
            .chain(reasons.iter().cloned())
            .collect();
        let reason = (!reasons.is_empty()).then(|| reasons.join("; "));
        TaskRow { reason, ..self.row(app, service, slot) }
    }

    fn claim_row(&self, entry: &ClaimEntry) -> TaskRow {
        let claim = &entry.claim;
        let task = &claim.task;
        let is_warning = |reason: &str| claim.health.serves() && crate::model::closed_ports::is_description(reason);
        let ports = claim.ports.iter().map(|port| PortRow {
            name: port.name.clone(),
            host: port.host,
            container: port.container,
            protocol: port.protocol.clone(),
            ingress: port.ingress,
            // A task on the host network chooses its address itself.
            host_ip: port.host_ip.filter(|_| claim.address.is_some()),
            following: port.following,
        });
        TaskRow {
            machine: Some(self.brain.state().machine_name(&entry.owner)),
            state: claim.state.word().into(),
            address: self.task_address(entry).map(|(address, _)| address),
            ports: ports.collect(),
            attempt: claim.attempt,
            started_at: claim.started_at.map(rfc3339),
            exit_code: claim.exit_code,
            claim: Some(claim.id.hex()),
            // Clients take a running task with a reason for one that is not ready.
            reason: self.absence(entry).or_else(|| claim.reason.clone().filter(|reason| !is_warning(reason))),
            oom_killed: claim.oom_killed,
            health: claim.health.word().filter(|_| claim.state == ClaimState::Running).map(Into::into),
            lost: task.app.is_framework() && self.is_reported_lost(entry),
            done: task.app.is_framework() && claim.state.has_ended(),
            outdated: self.is_outdated(entry),
            accepted_at: Some(rfc3339(claim.accepted_at)),
            ended_at: claim.ended_at.map(rfc3339),
            ..self.row(&task.app, &task.service, &task.slot)
        }
    }

    /// The claims of all apps with this name, or of all apps of the view's namespace.
    pub(super) fn claims_of(&self, app: Option<&str>) -> impl Iterator<Item = &ClaimEntry> {
        let id = |name: &str, generation| AppId { namespace: self.namespace.into(), name: name.into(), generation };
        let named = app.map(|name| self.brain.index().claims_in(id(name, 0)..=id(name, u32::MAX)));
        let named =
            named.into_iter().flatten().filter(|entry| !edits::is_inherited(&self.brain.env, &entry.claim.task.app));
        named.chain(app.is_none().then(|| self.claims_within(Reach::Namespace)).into_iter().flatten())
    }

    /// Whether a claim is known to have ended without any output.
    pub fn is_silent(&self, claim: &ClaimAt) -> bool {
        let claim = self.brain.index().claim_of(&claim.owner, &claim.claim);
        claim.is_some_and(|claim| claim.silent && claim.state.has_ended())
    }

    pub(crate) fn is_outdated(&self, entry: &ClaimEntry) -> bool {
        let task = &entry.claim.task;
        // A new template does not replace the tasks of a framework.
        let document = self.brain.documents().get(&task.app).filter(|_| !task.app.is_framework());
        let named = |document: &Arc<Document>| {
            let service = document.spec.services.get(&task.service)?;
            Some(revision_of(document, &task.service, service))
        };
        document.and_then(named).is_some_and(|revision| revision != entry.claim.revision)
    }

    /// A note for a live task whose machine is suspect or down.
    pub(super) fn absence(&self, entry: &ClaimEntry) -> Option<String> {
        if entry.claim.state.has_ended() {
            return None;
        }
        match self.brain.members().state(&entry.owner) {
            State::Alive => None,
            State::Suspect => Some("its machine is not responding".into()),
            State::Down | State::Left => Some("its machine is down".into()),
        }
    }

    pub(super) fn reasons(&self, app: &AppId, service: &str) -> Vec<String> {
        let steward = self.brain.env.steward_of(app);
        let all = self.brain.index().stewardships.get(app);
        let record = all.and_then(|all| steward.and_then(|peer| all.get(&peer)).or_else(|| all.values().next()));
        let pending = record.and_then(|record| record.pending.iter().find(|pending| pending.service == service));
        pending.map(|pending| pending.reasons.clone()).unwrap_or_default()
    }

    /// The existing app with this name, or all existing apps of the view's namespace.
    pub(super) fn living_of(&self, app: Option<&str>) -> impl Iterator<Item = (&AppId, &Arc<Document>)> {
        let named = app
            .and_then(|name| self.brain.state().app_named(self.namespace, name))
            .and_then(|app| self.brain.documents().get_key_value(app));
        let all = app.is_none().then(|| self.apps_within(Reach::Namespace));
        named.into_iter().chain(all.into_iter().flatten())
    }

    /// Finds the claims of `app`, `app.service` or `app.service.slot`, newest attempt first. `name` may also be a claim
    /// id, or a unique prefix of at least 8 digits.
    pub fn claims(&self, name: &str) -> Vec<ClaimAt> {
        let full_name = self.full_task_name(name);
        let mut parts = full_name.splitn(3, '.');
        let (app, service, slot) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
        let by_name = |entry: &&ClaimEntry| {
            let task = &entry.claim.task;
            task.app.name == app
                && service.is_none_or(|service| task.service == service)
                && slot.is_none_or(|slot| task.slot == slot)
        };
        let mut found: Vec<&ClaimEntry> = self.claims_of(Some(app)).filter(by_name).collect();
        if found.is_empty() && name.len() >= 8 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let readings = self.brain.index();
            let is_visible = |entry: &&ClaimEntry| {
                let app = &entry.claim.task.app;
                app.namespace == self.namespace && !edits::is_inherited(&self.brain.env, app)
            };
            found = match ClaimId::from_hex(name) {
                // Peers often look up full ids, so that case avoids a scan.
                Some(id) => {
                    readings.machines.keys().filter_map(|owner| readings.find(owner, &id)).filter(is_visible).collect()
                }
                None => self.claims_of(None).filter(|entry| entry.claim.id.hex().starts_with(name)).collect(),
            };
            if found.len() > 1 {
                found.clear();
            }
        }
        // The existing app comes first, then the most recently started claims.
        found.order_by_key(|entry| {
            let claim = &entry.claim;
            let lives = self.brain.documents().get(&claim.task.app).is_some_and(|document| !document.deleted);
            let begun = if lives { 0 } else { claim.accepted_at };
            (Reverse((lives, begun, claim.attempt, claim.accepted_at)), entry.owner)
        });
        let at = |entry: &ClaimEntry| ClaimAt {
            claim: entry.claim.id,
            owner: entry.owner,
            owner_name: self.brain.state().machine_name(&entry.owner),
            reachable: matches!(self.brain.members().state(&entry.owner), State::Alive | State::Suspect),
            row: self.claim_row(entry),
        };
        found.into_iter().map(at).collect()
    }

    /// Whether one of this machine's own claims, in any namespace, exists and has not ended.
    pub fn is_own_claim_live(&self, claim: &ClaimId) -> bool {
        self.brain.index().find(&self.brain.me(), claim).is_some_and(|entry| !entry.claim.state.has_ended())
    }

    /// The task of one of this machine's own claims, in any namespace.
    pub fn own_task(&self, claim: &ClaimId) -> Option<&TaskId> {
        self.brain.index().find(&self.brain.me(), claim).map(|entry| &entry.claim.task)
    }

    /// The claims of each pending slot of a service. A slot is pending if it is desired, unfinished and not on a live
    /// machine.
    pub(crate) fn waiting(&self, document: &Document, service: &str) -> impl Iterator<Item = &[ClaimEntry]> {
        let spec = &document.spec.services[service];
        let revision = revision_of(document, service, spec);
        let slots = self.brain.index().slots(&document.app, service);
        let shown = steward::shown_slots(&self.brain.env, &document.app, document, service, spec);
        shown.into_iter().filter_map(move |slot| {
            let claims = slots.and_then(|slots| slots.get(&slot)).map(Vec::as_slice).unwrap_or_default();
            self.is_waiting(document, service, revision, &slot, claims).then_some(claims)
        })
    }

    fn is_waiting(&self, document: &Document, service: &str, revision: u64, slot: &str, claims: &[ClaimEntry]) -> bool {
        let has = |entry: &ClaimEntry| {
            !entry.claim.state.has_ended() && self.brain.members().state(&entry.owner) <= State::Suspect
        };
        !claims.iter().any(has) && !self.is_finished(document, service, revision, slot)
    }

    /// The number of pending tasks.
    pub(super) fn pending(&self, reach: Reach) -> u32 {
        self.services_within(reach).map(|(document, name)| self.pending_of(document, name)).fold(0, u32::saturating_add)
    }

    /// The number of a service's pending tasks. Replicas that never had a claim are counted without visiting them.
    pub(super) fn pending_of(&self, document: &Document, service: &str) -> u32 {
        if document.app.is_framework() {
            return self.unplaced(&document.app, service);
        }
        let spec = &document.spec.services[service];
        if self.sleeps(&document.app, service) {
            return 0;
        }
        if spec.mode == Mode::Global || spec.schedule.is_some() || document.runs.contains_key(service) {
            return self.waiting(document, service).count() as u32;
        }
        let revision = revision_of(document, service, spec);
        let slots = self.brain.index().slots(&document.app, service);
        let claimed = slots.into_iter().flatten().map(|(slot, claims)| (slot, claims.as_slice()));
        let recorded = document.outcomes_of(service).map(|outcome| &outcome.slot);
        let recorded = recorded.filter(|slot| slots.is_none_or(|slots| !slots.contains_key(*slot)));
        let settled = claimed.chain(recorded.map(|slot| (slot, &[][..]))).filter(|(slot, claims)| {
            array::is_own(slot, spec.replicas) && !self.is_waiting(document, service, revision, slot, claims)
        });
        spec.replicas.saturating_sub(settled.count() as u32)
    }
}

/// The sort key of a row: numbered slots in numeric order, and the newest attempt first.
fn place(row: &TaskRow) -> (&str, &str, u64, &str, Reverse<u32>) {
    (&row.app, &row.service, row.slot.parse().unwrap_or(u64::MAX), &row.slot, Reverse(row.attempt))
}

/// Whether a slot belongs to a separate run, which later revisions of its service do not affect.
pub(super) fn is_apart(slot: &str) -> bool {
    array::parts(slot).0.is_some()
}

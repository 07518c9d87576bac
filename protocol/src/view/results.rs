//! The results of changes to apps. A peer reads what the steward has recorded, and judges what no steward records.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::findings::is_lasting;
use super::{Finding, Reach, View};
use crate::api::{ChangeResult, ChangeState};
use crate::base::ids::{AppId, ClaimId};
use crate::base::time::rfc3339;
use crate::brain::{edits, steward};
use crate::ledger::Document;
use crate::ledger::change::{ClassifiedChange, change_id};
use crate::ledger::results::{End, Ending, Request, Target};
use crate::model::change::ChangeKind;
use crate::model::namespace::cli_for;
use crate::steward::drain::Drains;
use crate::steward::judge::{Timers, Verdict, Waiting};
use crate::wire::PROTOCOL_V6;

/// What a peer remembers between its looks at one change or definition that it judges itself.
#[derive(Clone, Debug, Default)]
pub struct ResultWatch {
    /// What is judged, if no record says so. The first look fixes it.
    request: Option<Request>,
    /// The attempt of a restarted task that was stopped.
    stopped: u32,
    timers: Timers,
    /// The end of a change, which later looks must not alter.
    end: Option<ChangeResult>,
}

/// The part of an app's present definition to judge.
#[derive(Clone, Debug)]
pub enum Definition {
    /// These services, or all if the list is empty. A job that had failed before is only a warning, unless another
    /// service waits for it.
    Services(Vec<String>),
    /// These services, as if a change had revised them at this time, in ms since the Unix epoch.
    Revised { services: Vec<String>, since: u64 },
    /// One slot, which needs a later claim than `after`.
    Task { service: String, slot: String, after: ClaimId },
}

/// Whether `digits` abbreviate an ID. `rialto history` shows the last ones.
fn is_abbreviated(id: &str, digits: &str) -> bool {
    id.starts_with(digits) || id.ends_with(digits)
}

impl View<'_> {
    /// The recorded end of the change with this full ID, or what it waits for. `None` if this peer lacks the change, or
    /// if no steward records its end.
    pub fn change_result(&self, id: &str) -> Option<ChangeResult> {
        let documents = self.brain.documents().iter().filter(|(app, _)| app.namespace == self.namespace);
        let mut documents = documents.filter(|(_, document)| document.results().request(id).is_some());
        let (_, document) = documents.find(|(app, _)| !edits::is_inherited(&self.brain.env, app))?;

        let result = self.listed_result(document, id)?;
        if result.state != ChangeState::Open {
            return Some(result);
        }
        let request = document.results().request(id)?;
        Some(self.undecided(document, id, request, &mut Timers::for_one_look()))
    }

    /// Like [`View::change_result`], but does not find out what an open change waits for.
    pub(super) fn listed_result(&self, document: &Document, id: &str) -> Option<ChangeResult> {
        let request = document.results().request(id)?;
        let open = || self.with_verdict(document, id, request, Verdict::Open(Waiting::default()));
        request.is_recorded.then(|| self.stored_result(document, id, request).unwrap_or_else(open))
    }

    /// The IDs of the drains that start or end with `digits`.
    pub fn find_drains(&self, digits: &str) -> Vec<String> {
        let drains = self.reports::<Drains>().into_iter().flat_map(|report| report.value.all);
        drains.map(|drain| drain.id).filter(|id| is_abbreviated(id, digits)).collect()
    }

    /// Like [`View::drain_result`], but the drain stays open while its machine can still record the end. That end may
    /// differ from this peer's verdict, and a shutdown that follows the answer would prevent the record.
    pub fn watch_drain(&self, id: &str) -> Option<ChangeResult> {
        let result = self.drain_result(id)?;
        if result.recorded || result.state == ChangeState::Open {
            return Some(result);
        }

        let reports = self.reports::<Drains>();
        let report = reports.iter().find(|report| report.value.all.iter().any(|drain| drain.id == id))?;
        if !self.is_up_now(&report.peer) {
            return Some(result);
        }

        let mut open = ChangeResult::default();
        open.id = result.id;
        open.kind = result.kind;
        open.machine = result.machine;
        open.author = result.author;
        open.asked_at = result.asked_at;
        open.reason = Some("waiting for the machine to record the result".into());
        Some(open)
    }

    /// The changes of this namespace whose IDs start or end with `digits`, each with its app.
    pub fn find_changes(&self, digits: &str) -> BTreeMap<String, AppId> {
        // Two matches show that the digits are ambiguous.
        let mut found = BTreeMap::new();
        let changes = self.brain.index().changes_in(self.namespace);
        for (owner, key) in changes.filter(|(_, key)| is_abbreviated(change_id(key), digits)) {
            let record = self.brain.env.applied_record(owner, key);
            let Some(change) = record.and_then(|(_, value)| ClassifiedChange::decode(value)) else { continue };
            let app = change.value.app;
            if edits::result_kind(change.class.kind).is_some() && !edits::is_inherited(&self.brain.env, &app) {
                found.insert(change_id(key).to_string(), app);
            }
            if found.len() > 1 {
                break;
            }
        }
        found
    }

    /// Like [`View::change_result`], but judges the change here if its author or the steward is too old to have it
    /// recorded. `None` while this peer has not applied the change.
    pub fn watch_change(&self, app: &AppId, id: &str, watch: &mut ResultWatch) -> Option<ChangeResult> {
        let document = self.brain.documents().get(app)?;
        let stored = document.results().request(id);
        if stored.is_none() && watch.request.is_none() {
            watch.request = self.request_from_history(document, id);
        }
        let request = stored.or(watch.request.as_ref())?;

        if let Some(result) = self.stored_result(document, id, request).or_else(|| watch.end.clone()) {
            return Some(result);
        }
        let is_recorded =
            self.brain.env.steward_of(app).is_none_or(|peer| self.brain.state().supports(&peer, PROTOCOL_V6));
        if (request.is_recorded && is_recorded) || document.is_waiting(id) {
            return Some(self.undecided(document, id, request, &mut watch.timers));
        }

        let verdict = steward::judge_change(&self.brain.env, self.now, document, request, None, &mut watch.timers);
        let result = self.with_verdict(document, id, request, verdict);
        if result.state != ChangeState::Open {
            watch.end = Some(result.clone());
        }
        Some(result)
    }

    /// Like [`View::watch_change`], for a change of the existing app with this name.
    pub fn watch_change_of(&self, app: &str, id: &str, watch: &mut ResultWatch) -> Option<ChangeResult> {
        self.watch_change(self.brain.state().app_named(self.namespace, app)?, id, watch)
    }

    /// Judges an app as it was defined at the first look, and records nothing. `None` if the app or one of the services
    /// does not exist. While a restore holds the app, the result is open, and the first look is the one after that.
    pub fn watch_definition(&self, app: &str, part: &Definition, watch: &mut ResultWatch) -> Option<ChangeResult> {
        if let Some(result) = self.held_result(app) {
            *watch = ResultWatch::default();
            return Some(result);
        }

        let (_, document) = self.living_of(Some(app)).next()?;
        if watch.request.is_none() {
            watch.request = Some(self.request_for(document, part)?);
            watch.stopped = self.stopped_attempt(document, part);
        }
        let request = watch.request.as_ref()?;

        let task = match part {
            Definition::Task { slot, .. } => Some((slot.as_str(), watch.stopped)),
            _ => None,
        };
        let verdict = steward::judge_change(&self.brain.env, self.now, document, request, task, &mut watch.timers);
        Some(self.with_verdict(document, "", request, verdict))
    }

    /// Whether the change with this full ID has set the number of a service's replicas.
    pub fn is_scaled_by(&self, app: &str, service: &str, id: &str) -> bool {
        let request = self.living_of(Some(app)).next().and_then(|(_, document)| document.results().request(id));
        request.and_then(|request| request.targets.get(service)).is_some_and(|target| target.is_scaled)
    }

    /// Whether a service was stopped before any change had succeeded with its present revision.
    pub fn is_stopped_unproven(&self, app: &str, service: &str) -> bool {
        let Some((_, document)) = self.living_of(Some(app)).next() else { return false };
        let log = document.results();
        edits::present_target(document, service).is_some_and(|Target { revision, replicas, .. }| {
            replicas == 0 && log.was_tried(service, revision) && log.proven_at(service, revision).is_none()
        })
    }

    fn request_for(&self, document: &Document, part: &Definition) -> Option<Request> {
        let now = self.cluster_time();
        let (kind, at, names): (&str, u64, Vec<&String>) = match part {
            Definition::Services(names) if names.is_empty() => ("deploy", now, document.spec.services.keys().collect()),
            Definition::Services(names) => ("deploy", now, names.iter().collect()),
            Definition::Revised { services, since } => ("deploy", *since, services.iter().collect()),
            Definition::Task { service, .. } => ("restart", now, vec![service]),
        };

        let is_revised = !matches!(part, Definition::Services(_));
        let mut targets = BTreeMap::new();
        for name in names {
            targets.insert(name.clone(), Target { is_revised, ..edits::present_target(document, name)? });
        }

        // Every change that this peer knows is earlier.
        let place = document.results().requests().next_back().map_or(0, |(_, last)| last.place.saturating_add(1));
        Some(Request { place, at, kind: kind.to_string(), targets, ..Request::default() })
    }

    /// The attempt that a task's restart has stopped. If this peer lacks that claim, the last one that ended stands in.
    fn stopped_attempt(&self, document: &Document, part: &Definition) -> u32 {
        let Definition::Task { service, slot, after } = part else { return 0 };
        let entries = self.brain.index().slots(&document.app, service).and_then(|slots| slots.get(slot));
        let claims = entries.into_iter().flatten().map(|entry| &entry.claim);

        let last_ended = claims.clone().filter(|claim| claim.state.has_ended()).map(|claim| claim.attempt).max();
        let stopped = claims.filter(|claim| claim.id == *after).map(|claim| claim.attempt).max();
        stopped.or(last_ended).unwrap_or(0)
    }

    /// What the change of an older peer asks for. This replays the app's history.
    fn request_from_history(&self, document: &Document, id: &str) -> Option<Request> {
        let (owner, key) = self.brain.index().changes_of(&document.app).find(|(_, key)| change_id(key) == id)?;
        let (at, value) = self.brain.env.applied_record(owner, key)?;
        let ClassifiedChange { value: change, class } = ClassifiedChange::decode(value)?;
        let kind = edits::result_kind(class.kind)?;

        let (before, after) = document.specs_around(&change.bytes)?;
        let mut targets = edits::changed_targets(&before.unwrap_or_default(), &after);
        if class.kind == ChangeKind::Deploy {
            // Nothing tells whether the other services have succeeded.
            for (name, service) in &after.services {
                let target =
                    || Target { revision: Some(service.revision()), replicas: service.replicas, ..Target::default() };
                targets.entry(name.clone()).or_insert_with(target);
            }
        }

        let place = Document::place(&change.bytes)?;
        Some(Request { place, at, kind: kind.to_string(), author: change.author, targets, ..Request::default() })
    }

    /// The end that the ledger holds: a steward's note, or the removal of the app.
    fn stored_result(&self, document: &Document, id: &str, request: &Request) -> Option<ChangeResult> {
        if let Some(end) = steward::recorded_end(&self.brain.env, document, id) {
            let mut result = self.with_verdict(document, id, request, Verdict::Ended(end.clone()));
            result.recorded = true;
            return Some(result);
        }
        if !document.deleted || document.results().end(id).is_some() {
            return None;
        }

        let removal = self.brain.index().changes_of(&document.app).find_map(|(owner, key)| {
            let (at, value) = self.brain.env.applied_record(owner, key)?;
            (ClassifiedChange::decode(value)?.class.kind == ChangeKind::Remove).then(|| (at, change_id(key)))
        });
        let mut result = self.described(document, id, request);
        result.state = ChangeState::Cancelled;
        result.reason = Some(format!("{} was removed before the change had succeeded", document.app.name));
        result.ended_at = removal.map(|(at, _)| rfc3339(at));
        result.replaced_by = removal.map(|(_, id)| id.to_string());
        result.recorded = request.is_recorded;
        Some(result)
    }

    /// Says what a change waits for. Only the steward may end it.
    fn undecided(&self, document: &Document, id: &str, request: &Request, timers: &mut Timers) -> ChangeResult {
        let waits_for = |what: &str| Waiting { reason: format!("waiting for {what}"), ..Waiting::default() };
        let waiting = if document.is_waiting(id) {
            waits_for("earlier changes to reach this peer")
        } else {
            match steward::judge_change(&self.brain.env, self.now, document, request, None, timers) {
                Verdict::Open(waiting) => waiting,
                Verdict::Ended(_) => waits_for("the steward to record the result"),
            }
        };
        self.with_verdict(document, id, request, Verdict::Open(waiting))
    }

    /// An open result with only the facts of its request.
    fn described(&self, document: &Document, id: &str, request: &Request) -> ChangeResult {
        let mut result = ChangeResult::default();
        result.id = id.to_string();
        result.kind.clone_from(&request.kind);
        result.app = Some(document.app.name.clone());
        result.author.clone_from(&request.author);
        result.asked_at = rfc3339(request.at);
        result
    }

    fn with_verdict(&self, document: &Document, id: &str, request: &Request, verdict: Verdict) -> ChangeResult {
        let mut result = self.described(document, id, request);
        match verdict {
            Verdict::Open(waiting) => {
                result.reason = Some(waiting.reason).filter(|reason| !reason.is_empty());
                result.awaits_promotion = waiting.awaits_promotion;
                result.paused = waiting.paused;
                result.last_good = document.results().last_good(request.place).map(str::to_string);
            }
            Verdict::Ended(End {
                at,
                ending,
                reason,
                service,
                slot,
                claim,
                replaced_by,
                last_good,
                running_jobs,
                warnings,
                unproven: _,
            }) => {
                result.state = match ending {
                    Ending::Succeeded => ChangeState::Succeeded,
                    Ending::Failed => ChangeState::Failed,
                    Ending::RolledBack => ChangeState::RolledBack,
                    Ending::Superseded => ChangeState::Superseded,
                    Ending::Unknown => ChangeState::Unknown,
                };
                result.ended_at = Some(rfc3339(at));
                result.reason = reason;
                result.task =
                    service.as_ref().zip(slot).map(|(name, slot)| format!("{}.{name}.{slot}", document.app.name));
                result.service = service;
                result.claim = claim;
                result.replaced_by = replaced_by;
                result.last_good = last_good;
                result.running_jobs = running_jobs;
                result.warnings = warnings;
            }
        }
        result
    }

    /// The apps that both sides of a partition have changed or judged. The next deploy ends the finding.
    pub(super) fn conflict_findings(&self, reach: Reach) -> Vec<Finding> {
        let finding = |(app, document): (&AppId, &Arc<Document>)| {
            let name = &app.name;
            let text = if !document.conflicts.is_empty() || document.results().is_mixed(&document.revisions) {
                format!("{name} was changed concurrently, and may run a mix of releases")
            } else {
                let id: String = document.results().disputes().next()?.chars().take(8).collect();
                format!("{name} has conflicting results for its change {id}, from both sides of a partition")
            };

            let finding = Finding::new(Finding::CHANGE_CONFLICT, Some(&app.namespace), name, text).in_app(name);
            Some(
                finding.cured_by(format!("see `{} history {name}`, and deploy the app again", cli_for(&app.namespace))),
            )
        };
        self.apps_within(reach).filter(|(_, document)| is_lasting(document)).filter_map(finding).collect()
    }
}

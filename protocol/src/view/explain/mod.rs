//! Explains why tasks are pending, for `rialto explain`.
//!
//! This module makes no decisions. It describes the results of the steward's machine filter, of its last auction and of
//! reconciliation. `tasks` covers each slot, `machines` each machine, `volumes` the queries about volumes and secrets,
//! `quota` the namespace's share, and `frameworks` the tasks of a framework.

mod frameworks;
mod machines;
mod quota;
mod rights;
mod tasks;
mod volumes;

use crate::api::{Explanation, ServiceExplained, WaitingTask};
use crate::base::ids::{AppId, PeerId};
use crate::brain::steward;
use crate::ledger::Document;
use crate::model::format;
pub(crate) use crate::model::format::{amount, of};
use crate::view::View;
pub use volumes::{NoVolume, VolumeAt};

/// The maximum number of tasks that are listed per service.
pub const TASKS_MAX: usize = 100;
/// The maximum number of machines that are named per reason.
pub const NAMES_MAX: usize = 64;

/// The subject of an explanation: `app`, `app.service` or `app.service.slot`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub app: String,
    pub service: Option<String>,
    pub slot: Option<String>,
}

/// The subject of an explanation does not exist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExplainError {
    #[error("app {0} not found")]
    NoApp(String),
    #[error("{app} has no service {service}; its services are {has}")]
    NoService { app: String, service: String, has: String },
    #[error("{app}.{service} has no task {slot}; its replica count is {replicas}")]
    NoTask { app: String, service: String, slot: String, replicas: u32 },
}

impl Subject {
    /// Parses `APP[.SERVICE[.SLOT]]`.
    pub fn of(name: &str) -> Self {
        let mut parts = name.splitn(3, '.').map(str::to_string);
        Self { app: parts.next().unwrap_or_default(), service: parts.next(), slot: parts.next() }
    }
}

impl View<'_> {
    /// Explains why tasks are pending. The app's steward uses its auction results; any other peer uses only the ledger.
    ///
    /// # Errors
    ///
    /// Fails if the app, service or task does not exist.
    pub fn explain(&self, subject: &Subject) -> Result<Explanation, ExplainError> {
        let document = self.document_named(&subject.app).ok_or_else(|| ExplainError::NoApp(subject.app.clone()))?;
        let (app, services) = (&document.app, &document.spec.services);
        let id = subject.service.as_ref().filter(|_| subject.slot.is_none());
        let subject = match id.and_then(|id| self.template_of(&app.name, id)) {
            Some(service) => Subject { app: app.name.clone(), service: Some(service.into()), slot: id.cloned() },
            None => subject.clone(),
        };
        if let Some(service) = &subject.service {
            let has = || services.keys().cloned().collect::<Vec<_>>().join(", ");
            let no_service = || ExplainError::NoService { app: app.name.clone(), service: service.clone(), has: has() };
            let spec = services.get(service).ok_or_else(no_service)?;
            let shown = steward::shown_slots(&self.brain.env, app, document, service, spec);
            let is_one = |slot: &String| app.is_framework() || shown.contains(slot) || self.sleeps(app, service);
            if let Some(slot) = subject.slot.as_ref().filter(|slot| !is_one(slot)) {
                let (app, service, replicas) = (app.name.clone(), service.clone(), spec.replicas);
                return Err(ExplainError::NoTask { app, service, slot: slot.clone(), replicas });
            }
        }
        let meant = services.keys().filter(|name| subject.service.as_ref().is_none_or(|service| service == *name));
        Ok(Explanation {
            app: app.name.clone(),
            generation: app.generation,
            steward: self.brain.env.steward_of(app).map(|peer| self.brain.state().machine_name(&peer)),
            told_by: self.brain.state().machine_name(&self.brain.me()),
            by_steward: self.brain.env.steward_of(app) == Some(self.brain.me()),
            services: meant
                .map(|service| self.explain_service(app, document, service, subject.slot.as_deref()))
                .filter(|one| one.wanted > 0 || !app.is_framework() || subject.service.is_some())
                .collect(),
            remarks: self.remarks_for(&app.name),
        })
    }

    /// The steward of the existing app, or the leader of the open framework, with this name.
    pub fn steward(&self, app: &str) -> Option<PeerId> {
        self.brain.env.steward_of(&self.document_named(app)?.app)
    }

    fn explain_service(&self, app: &AppId, document: &Document, name: &str, slot: Option<&str>) -> ServiceExplained {
        let spec = &document.spec.services[name];
        let mut attempts = self.brain.steward.attempts(&self.brain.env, app, &document.spec, name);
        attempts.plan.together |= app.is_framework() && spec.gang;
        let mut told = ServiceExplained {
            service: name.to_string(),
            wanted: if slot.is_some() {
                1
            } else {
                steward::shown_slots(&self.brain.env, app, document, name, spec).len() as u32
            },
            running: 0,
            finished: 0,
            waiting: 0,
            need: spec.need().0,
            volumes: self.held_by_volumes(app, spec),
            steward: Vec::new(),
            tasks: Vec::new(),
            machines: Vec::new(),
        };
        let placeless = match app.is_framework() {
            true => self.explain_framework_tasks(app, spec, slot, &attempts, &mut told),
            false => self.explain_tasks(app, document, name, slot, &attempts, &mut told),
        };
        if told.waiting > 0 || placeless > 0 {
            told.steward = self.explain_steward(&attempts, placeless);
        }
        let prepared = attempts.preparations.iter().filter(|(of, _)| slot.is_none_or(|slot| slot == **of));
        let prepared = prepared.map(|(slot, state)| format!("{}.{name}.{slot} is outdated; {state}", app.name));
        told.steward.extend(prepared.take(TASKS_MAX));
        told.steward.extend(self.explain_budget(app, name, slot));
        told.steward.extend(self.explain_health(app, name, spec, slot));
        told.steward.extend(self.explain_sleep(app, &document.spec, name));
        told.steward.extend(self.explain_autoscale(app, name).filter(|_| slot.is_none()));
        told.steward.extend(self.explain_size(app, &document.spec, name, slot));
        told.steward.extend(self.explain_site(app, name, spec).filter(|_| slot.is_none()));
        if placeless > 0 {
            told.steward.extend(self.explain_pools(app, spec));
            told.steward.extend(self.explain_hold(app, name));
            told.machines = self.explain_machines(app, name, spec, &attempts);
            let has_own_wait = |task: &WaitingTask| {
                let slot = Subject::of(&task.task).slot.unwrap_or_default();
                self.waits_for_own_volume(app, name, spec, &slot).is_some()
            };
            let waits_for_volume = self.waits_for_volume(app, spec).is_some()
                || (!told.tasks.is_empty() && told.tasks.iter().all(has_own_wait));
            if attempts.quota.is_none() && !waits_for_volume && told.machines.iter().any(machines::is_contended) {
                told.steward.extend(self.explain_share(&app.namespace, spec));
            }
        }
        told
    }
}

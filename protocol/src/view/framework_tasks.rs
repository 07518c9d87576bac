//! Shows the tasks of frameworks in the views that are written for apps.

use std::sync::Arc;

use super::{Reach, TaskFilter, View};
use crate::api::TaskRow;
use crate::base::ids::{AppId, TaskId};
use crate::base::time::rfc3339;
use crate::framework::{Submission, Table, Task, TaskState};
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::AppSpec;

impl View<'_> {
    /// Whether the namespace has an open framework of this name.
    pub fn is_open_framework(&self, name: &str) -> bool {
        self.brain.state().table(&AppId::of_framework(self.namespace, name)).is_some_and(Table::is_open)
    }

    /// The services of an existing app, or the templates of an open framework.
    pub fn services_of(&self, name: &str) -> Option<&AppSpec> {
        self.document_named(name).map(|document| &*document.spec)
    }

    /// The name and the templates of each open framework of the namespace.
    pub fn framework_templates(&self) -> impl Iterator<Item = (&str, &AppSpec)> {
        self.frameworks_within(Reach::Namespace).map(|document| (document.app.name.as_str(), &*document.spec))
    }

    /// Expands `FRAMEWORK.ID` to the full name of that task. Other names are unchanged.
    pub fn full_task_name(&self, name: &str) -> String {
        let expanded = name
            .split_once('.')
            .and_then(|(framework, id)| Some(format!("{framework}.{}.{id}", self.template_of(framework, id)?)));
        expanded.unwrap_or_else(|| name.into())
    }

    /// Expands a filter that has the id of a framework's task in the place of a service.
    pub fn expand_filter(&self, filter: &TaskFilter) -> TaskFilter {
        let id = filter.service.as_ref().filter(|_| filter.slot.is_none());
        match filter.app.as_ref().zip(id).and_then(|(framework, id)| self.template_of(framework, id)) {
            Some(service) => TaskFilter { service: Some(service.into()), slot: id.cloned(), ..filter.clone() },
            None => filter.clone(),
        }
    }

    /// The template of the latest task with an id. Apps and templates take precedence over frameworks and ids.
    pub(super) fn template_of(&self, framework: &str, id: &str) -> Option<&str> {
        let app = AppId::of_framework(self.namespace, framework);
        let table = self.brain.state().table(&app);
        let is_template = table.is_some_and(|table| table.template(id).is_some());
        if is_template || self.brain.state().app_named(self.namespace, framework).is_some() {
            return None;
        }
        if let Some((_, task)) = table.and_then(|table| table.find(id)) {
            return Some(task.service.as_str());
        }
        let claims = self.brain.index().claims.get(&app)?.values().filter_map(|slots| slots.get(id)).flatten();
        claims.max_by_key(|entry| entry.claim.accepted_at).map(|entry| entry.claim.task.service.as_str())
    }

    /// The document of an existing app or an open framework.
    pub(super) fn document_named(&self, name: &str) -> Option<&Arc<Document>> {
        let documents = self.brain.documents();
        match self.brain.state().app_named(self.namespace, name) {
            Some(app) => documents.get(app),
            None => documents.get(&AppId::of_framework(self.namespace, name)).filter(|document| !document.deleted),
        }
    }

    /// The documents of the open frameworks.
    pub(super) fn frameworks_within(&self, reach: Reach) -> impl Iterator<Item = &Arc<Document>> {
        let only = self.only(reach);
        let apps =
            self.brain.state().journals().keys().filter(move |app| only.is_none_or(|only| app.namespace == only));
        apps.filter_map(|app| self.brain.documents().get(app)).filter(|document| !document.deleted)
    }

    /// The service of the task that drives a framework, as a task without a slot.
    pub(super) fn driver_of(&self, app: &AppId) -> Option<TaskId> {
        let table = app.is_framework().then(|| self.brain.state().table(app)).flatten()?;
        let (name, service) = table.session().driver.as_ref()?;
        let driver = self.in_namespace(&app.namespace).document_named(name)?.app.clone();
        Some(TaskId { app: driver, service: service.clone(), slot: String::new() })
    }

    /// The number of a framework's tasks of one template that are not placed.
    pub(super) fn unplaced(&self, app: &AppId, service: &str) -> u32 {
        self.brain.state().table(app).map_or(0, |table| table.queue(service).count() as u32)
    }

    /// Whether a framework has been told that this claim's task is lost.
    pub(super) fn is_reported_lost(&self, entry: &ClaimEntry) -> bool {
        let table = self.brain.state().table(&entry.claim.task.app);
        let task = table.and_then(|table| table.tasks().get(&Submission(entry.claim.submission)));
        task.is_some_and(|task| task.state == TaskState::Lost)
    }

    /// The tasks of open frameworks that no listed claim stands for, because they have none or its machine is down.
    pub(super) fn unlisted_tasks(&self, filter: &TaskFilter) -> Vec<(&AppId, &Task)> {
        let mut found = Vec::new();
        for document in self.frameworks_within(Reach::Namespace) {
            let app = &document.app;
            let is_named = filter.app.as_ref().is_none_or(|name| *name == app.name);
            let Some(table) = self.brain.state().table(app).filter(|_| is_named) else { continue };
            let is_listed = |task: &Task| {
                let is_up =
                    task.placement.as_ref().is_some_and(|at| self.brain.members().state(&at.machine) <= State::Suspect);
                self.brain.state().claim_of_task(app, task).is_some_and(|claim| is_up || claim.state.has_ended())
            };
            let tasks = table.tasks().values().filter(|task| filter.takes(&app.name, &task.service, &task.id));
            found.extend(tasks.filter(|task| !is_listed(task)).map(|task| (app, task)));
        }
        found
    }

    /// The row of one of [`View::unlisted_tasks`].
    pub(super) fn unlisted_row(&self, app: &AppId, task: &Task) -> TaskRow {
        let (lost, done) = (task.state == TaskState::Lost, task.state.is_finished());
        let machine = task.placement.as_ref().map(|placement| placement.machine);
        let is_down = machine.is_some_and(|machine| self.brain.members().state(&machine) > State::Suspect);
        let reason = match machine {
            _ if done => task.reason.clone(),
            Some(_) => is_down.then(|| "its machine is down".to_string()),
            None => Some(self.pending_reasons(app, &task.service).join("; ")).filter(|reasons| !reasons.is_empty()),
        };
        TaskRow {
            machine: machine.map(|machine| self.name_of(&machine)),
            // `ps` shows a lost task of an app as failed, too.
            state: (if lost { TaskState::Failed } else { task.state }).name().into(),
            address: task.address.clone(),
            exit_code: task.exit_code,
            ended_at: done.then(|| rfc3339(task.at)),
            reason,
            lost,
            done,
            ..self.row(app, &task.service, &task.id)
        }
    }

    fn pending_reasons(&self, app: &AppId, service: &str) -> Vec<String> {
        let template = self.brain.documents().get(app).and_then(|document| document.spec.services.get(service));
        match template.and_then(|template| self.waits_for_volume(app, template)) {
            Some(volume) => vec![volume],
            None => self.reasons(app, service),
        }
    }
}

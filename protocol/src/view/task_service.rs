//! The service specification that one task runs, which may be older than its app's.

use std::sync::Arc;

use super::View;
use crate::base::ids::TaskId;
use crate::ledger::Document;
use crate::model::{ServiceSpec, template};

/// The source of a task's specification. Another thread can read it.
pub struct TaskService {
    task: TaskId,
    /// The name of the task's machine, if it has one.
    machine: Option<String>,
    /// `Err` has the revision to find in the document's history.
    service: Result<ServiceSpec, (Arc<Document>, u64)>,
}

impl TaskService {
    /// The task.
    pub fn task(&self) -> &TaskId {
        &self.task
    }

    /// Whether the task runs an earlier revision, for which [`TaskService::spec`] replays the app's history.
    pub fn is_outdated(&self) -> bool {
        self.service.is_err()
    }

    /// The specification, or `None` if it is not among the app's recent revisions.
    pub fn spec(&self) -> Option<ServiceSpec> {
        match &self.service {
            Ok(service) => Some(service.clone()),
            Err((document, revision)) => Document::clone(document).service_at(&self.task.service, *revision),
        }
    }

    /// Fills in the placeholders of a text as the task's machine does. They stay while the task has no machine.
    pub fn fill(&self, text: &str) -> String {
        self.machine.as_ref().map_or_else(|| text.into(), |machine| template::fill(text, &self.task, machine))
    }
}

impl View<'_> {
    /// The specification of a claim, or of the next attempt of the task `APP.SERVICE.SLOT`.
    pub fn task_service(&self, name: &str) -> Option<TaskService> {
        let (task, machine, revision) = match name.splitn(3, '.').collect::<Vec<_>>()[..] {
            [app, service, slot] => {
                let app = self.brain.state().app_named(self.namespace, app)?.clone();
                (TaskId { app, service: service.into(), slot: slot.into() }, None, None)
            }
            _ => {
                let found = self.claims(name).into_iter().find(|found| found.claim.hex() == name)?;
                let claim = &self.brain.index().find(&found.owner, &found.claim)?.claim;
                (claim.task.clone(), Some(found.owner_name), Some(claim.revision))
            }
        };
        let document = self.brain.documents().get(&task.app)?;
        let current = document.spec.services.get(&task.service);
        let mut service = match revision {
            Some(revision) if current.is_none_or(|current| current.revision() != revision) => {
                // A framework's document has no history.
                (!task.app.is_framework()).then(|| Err((Arc::clone(document), revision)))?
            }
            _ => Ok(current?.clone()),
        };
        if let (Ok(service), true) = (&mut service, task.app.is_framework()) {
            let (_, submitted) = self.brain.state().table(&task.app)?.find(&task.slot)?;
            if !submitted.overrides.command.is_empty() {
                service.command.clone_from(&submitted.overrides.command);
            }
            service.environment.extend(submitted.overrides.environment.clone());
        }
        Some(TaskService { task, machine, service })
    }
}

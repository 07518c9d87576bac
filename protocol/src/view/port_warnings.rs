//! Reports the ports at which nobody reaches a task that is ready nonetheless.

use std::collections::BTreeMap;

use super::View;
use crate::base::ids::{AppId, TaskId};
use crate::model::closed_ports;
use crate::steward::slot::serves;

impl View<'_> {
    /// Describes the closed ports of a service's ready tasks at its present revision. Tasks with the same ones share a
    /// warning. A task's report of its readiness includes them, so a caller need not wait any longer.
    pub fn port_warnings(&self, app: &AppId, service: &str) -> Vec<String> {
        let revision = self.brain.documents().get(app).and_then(|document| document.revisions.get(service));
        let claims = self.brain.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten();

        let mut first_tasks: BTreeMap<&str, &TaskId> = BTreeMap::new();
        for entry in claims.filter(|entry| serves(entry) && Some(&entry.claim.revision) == revision) {
            if let Some(reason) = entry.claim.reason.as_deref().filter(|reason| closed_ports::is_description(reason)) {
                first_tasks.entry(reason).or_insert(&entry.claim.task);
            }
        }
        first_tasks.into_iter().map(|(reason, task)| format!("{task} is {reason}")).collect()
    }
}

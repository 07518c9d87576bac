//! What the ledger says about the tasks whose output directories a user asks for.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::View;
use super::tasks::TaskFilter;
use crate::api::TaskRow;
use crate::model::AppSpec;

/// An app that exists, with the attempts of its tasks.
#[derive(Clone, Debug)]
pub struct AppAttempts {
    pub generation: u32,
    pub spec: Arc<AppSpec>,
    /// The pending tasks and the known attempts. Those of an earlier app with the same name are left out.
    pub rows: Vec<TaskRow>,
}

impl View<'_> {
    /// The app with this name and its attempts, or `None` if the ledger does not have the app.
    pub fn app_attempts(&self, name: &str) -> Option<AppAttempts> {
        let (app, document) = self.living_of(Some(name)).next()?;
        let own = self.claims_of(Some(name)).filter(|entry| entry.claim.task.app == *app);
        let own: BTreeSet<String> = own.map(|entry| entry.claim.id.hex()).collect();

        let mut rows = self.tasks(&TaskFilter { app: Some(name.into()), all: true, ..TaskFilter::default() });
        rows.retain(|row| row.claim.as_ref().is_none_or(|claim| own.contains(claim)));
        Some(AppAttempts { generation: app.generation, spec: document.spec.clone(), rows })
    }
}

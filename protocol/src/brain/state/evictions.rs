//! Applies eviction records, each of which removes a batch of finished single runs.

use std::sync::Arc;

use super::State;
use crate::base::ids::{AppId, PeerId};
use crate::brain::Brain;
use crate::ledger::index::evictions::Eviction;

impl State {
    /// Whether an eviction record names this app.
    pub(crate) fn is_evicted(&self, app: &AppId) -> bool {
        app.is_drawn() && self.index.evictions.contains(app)
    }
}

impl Brain {
    pub(super) fn read_eviction(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let runs = self.typed::<Eviction>(owner, value).map(Eviction::into_runs).unwrap_or_default();
        Arc::make_mut(&mut self.state.index.evictions).set(owner, id, &runs);
        for app in runs {
            if self.state.documents.contains_key(&app) {
                self.evict_document(app);
            }
        }
    }

    /// Treats an evicted run as removed, whatever its changes contain.
    pub(super) fn evict_document(&mut self, app: AppId) {
        self.state.truncate_document(&app);
        self.dirty.mark_app(app);
    }
}

//! Applies eviction records, each of which removes a batch of finished single runs.

use std::sync::Arc;

use super::applied::Applied;
use super::apply::typed;
use super::{Stage, State};
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::ledger::index::evictions::Eviction;

impl State {
    /// Whether an eviction record names this app, or it was a confined run and has expired.
    pub(crate) fn is_evicted(&self, app: &AppId) -> bool {
        app.is_drawn() && (self.index.evictions.contains(app) || self.confined.stage(app) == Some(Stage::Expired))
    }

    /// Applies an eviction record. An evicted run counts as removed, whatever its changes contain.
    pub(super) fn read_eviction(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let mut runs = typed(cx, owner, value).map(Eviction::into_runs).unwrap_or_default();
        Arc::make_mut(&mut self.index.evictions).set(owner, id, &runs);
        runs.retain(|app| self.documents.contains_key(app));
        runs.iter().for_each(|app| self.truncate_document(app));
        Some(Applied::Evicted { runs })
    }
}

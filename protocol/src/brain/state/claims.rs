//! Applies claims to the index.

use std::sync::Arc;

use super::State;
use super::applied::{Applied, ClaimChange};
use super::apply::{Value, unreadable};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::context::Context;
use crate::ledger::index::DecodedValue;
use crate::ledger::record::{Kind, Stored};
use crate::model::Claim;

impl State {
    pub(super) fn read_claim(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Value<'_>,
    ) -> Option<Applied> {
        let id = ClaimId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let claim = match value.reading(Kind::CLAIM) {
            DecodedValue::Gone => None,
            DecodedValue::Claim(claim) if claim.id == id => Some(claim),
            _ => return unreadable(cx, owner),
        };
        Some(Applied::Claim(self.apply_claim(cx, owner, id, claim, value.stored())))
    }

    /// Applies a claim, or its deletion. `record` is the record that holds this claim alone.
    pub(in crate::brain) fn apply_claim(
        &mut self,
        cx: &Context,
        owner: PeerId,
        id: ClaimId,
        after: Option<Arc<Claim>>,
        record: Option<&Stored>,
    ) -> ClaimChange {
        let before = self.index.claim_of(&owner, &id).cloned();
        self.confined.copies.remove(&(owner, id));
        let shared = record.filter(|_| self.shared).map(|stored| &stored.posting);
        let app = self.index.claim_shared(cx.now().ms, owner, id, after.clone(), shared);
        app.iter().for_each(|app| self.confined.touch(app));
        self.time_successor(cx.now().ms, id, before.as_deref(), after.as_deref());
        self.note_unready_stop(&owner, id, before.as_deref(), after.as_deref());
        let is_run = |app: &AppId| app.is_drawn() && !app.is_framework();
        if let Some(run) = after.as_ref().filter(|claim| claim.state.has_ended() && is_run(&claim.task.app)) {
            self.index.run_ended(run.clone());
        }
        ClaimChange { owner, before, after, app }
    }
}

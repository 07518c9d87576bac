//! Applies claims to the index, and notifies the components that follow them.

use std::sync::Arc;

use super::Value;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::Brain;
use crate::effect::BadInput;
use crate::ledger::index::DecodedValue;
use crate::ledger::record::{Kind, Stored};
use crate::model::Claim;

impl Brain {
    pub(super) fn read_claim(&mut self, owner: PeerId, id: &str, value: Value<'_>) {
        let Some(id) = ClaimId::from_hex(id) else { return self.cx.report(Some(owner), BadInput::Unreadable) };
        let claim = match value.reading(Kind::CLAIM) {
            DecodedValue::Gone => None,
            DecodedValue::Claim(claim) if claim.id == id => Some(claim),
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        self.apply_claim(owner, id, claim, if let Value::Stored(stored) = value { Some(stored) } else { None });
    }

    /// Applies a claim, or its deletion. `record` is the record that holds this claim alone.
    pub(in crate::brain) fn apply_claim(
        &mut self,
        owner: PeerId,
        id: ClaimId,
        claim: Option<Arc<Claim>>,
        record: Option<&Stored>,
    ) {
        let ends = claim.as_ref().is_none_or(|claim| claim.state.has_ended());
        let frees = ends && self.state.index.claim_of(&owner, &id).is_some_and(|held| !held.state.has_ended());
        self.account_for(&owner, &id, claim.as_deref());
        if let Some(claim) = claim.as_ref().filter(|claim| claim.task.app.is_framework()) {
            self.frameworks.claim_changed(owner, claim);
        }
        let is_run = |app: &AppId| app.is_drawn() && !app.is_framework();
        let ended_run = claim.as_ref().filter(|claim| ends && is_run(&claim.task.app)).cloned();
        let shared = record.filter(|_| self.state.shared).map(|stored| &stored.posting);
        if let Some(app) = self.state.index.claim_shared(self.cx.now().ms, owner, id, claim, shared) {
            self.dirty.mark_app(app);
        }
        ended_run.into_iter().for_each(|claim| self.state.index.run_ended(claim));
        if frees {
            self.steward.task_ended();
        }
    }
}

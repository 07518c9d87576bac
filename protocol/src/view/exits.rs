//! Reports services that are restarted again and again although they succeed.

use super::findings::of_service;
use super::{Finding, View};
use crate::base::order::OrderBy;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::app::RESTARTED_AFTER_SUCCESS;
use crate::model::{ClaimState, Restart};

/// A task that ends within this time probably ran a one-time job, in ms.
const BRIEF_MS: u64 = 600_000;
/// The number of successful exits in a row that cause the warning.
const EXITS: usize = 2;

/// Whether the latest attempts of one slot exited with code 0 soon after they started.
fn keeps_succeeding(claims: &[ClaimEntry], revision: impl FnOnce() -> u64, now_wall: u64) -> bool {
    let is_brief = |entry: &ClaimEntry| {
        let claim = &entry.claim;
        claim.started_at.is_none_or(|start| claim.ended_at.unwrap_or(now_wall).saturating_sub(start) < BRIEF_MS)
    };
    if claims.len() < EXITS {
        return false;
    }
    let (mut ended, live): (Vec<&ClaimEntry>, Vec<&ClaimEntry>) =
        claims.iter().partition(|entry| entry.claim.state.has_ended());
    ended.order_by_key(|entry| std::cmp::Reverse(entry.claim.attempt));
    let Some(latest) = ended.get(..EXITS) else { return false };
    let succeeded = |entry: &ClaimEntry| entry.claim.state == ClaimState::Exited && entry.claim.exit_code == Some(0);
    latest.iter().all(|entry| succeeded(entry) && is_brief(entry))
        && live.into_iter().all(is_brief)
        && latest[0].claim.revision == revision()
}

impl View<'_> {
    /// A service whose tasks keep exiting with code 0.
    pub(super) fn exit_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let service = document.spec.services.get(name)?;
        let slots = self.brain.index().slots(&document.app, name)?;
        let loops = service.restart == Restart::Always
            && service.replicas > 0
            && slots.values().any(|claims| keeps_succeeding(claims, || service.revision(), self.now.wall));
        let text = |service: &str| format!("{service} keeps exiting with code 0");
        loops.then(|| of_service(Finding::TASK_EXITING, &document.app, name, text).cured_by(RESTARTED_AFTER_SUCCESS))
    }
}

//! Binds a request for selected GPUs to this machine's GPUs, before any other check of a solicitation.

use super::Bidder;
use crate::model::Resources;
use crate::model::resources::{GPU_SHARE, GPU_WHOLE};
use crate::wire::market::{DeclineReason, Solicit};

impl Bidder {
    /// Returns the solicitation with its share on each selected GPU. `None` if there is nothing to bind.
    pub(crate) fn bind_selected_gpus(&self, solicit: &Solicit) -> Result<Option<Solicit>, DeclineReason> {
        let share = solicit.need.get(GPU_SHARE);
        let Some(selection) = solicit.gpus.as_ref().filter(|_| share > 0) else { return Ok(None) };
        if !self.capacity.has_gpus() {
            return Err(DeclineReason::TooSmall(GPU_SHARE.into()));
        }
        let lacks = |id| DeclineReason::Constraint(format!("device_ids: {id}"));
        let mut need = solicit.need.without_gpus();
        for name in selection.on(&self.capacity, &self.labels).map_err(lacks)? {
            need.set(name, share);
        }
        Ok(Some(Solicit { need, ..solicit.clone() }))
    }

    /// The score of a request that is already bound. Its tasks compete for their GPUs, so idle GPUs are better.
    pub(super) fn score_selected_gpus(&self, need: &Resources, taken: &Resources) -> i64 {
        let busiest = need.gpus(taken).map(|(name, _)| taken.get(name).min(GPU_WHOLE)).max().unwrap_or(0);
        // Scores for GPUs are in millionths of a GPU.
        -(busiest as i64) * 1_000
    }
}

//! The readiness of a service's replacements, as input to reconciliation.
//!
//! A rollout stops a task only when some machine has prepared its replacement. The steward keeps the preparations in
//! memory and passes this summary to each plan.

use std::collections::{BTreeMap, BTreeSet};

use super::pipeline::Turn;
use super::slot::Outdated;
use crate::base::ids::ClaimId;
use crate::ledger::index::ClaimEntry;

/// The lengths of the start and of the end that are kept of an executor's error, in characters.
const ERROR_HEAD_CHARS: usize = 250;
const ERROR_TAIL_CHARS: usize = 450;

/// Bounds an executor's error for the stewardship record. The middle is left out, because the error of a pull names
/// the image first and the registry's response last, after those of the peers.
pub(crate) fn bounded_error(error: &str) -> String {
    let length = error.chars().count();
    if length <= ERROR_HEAD_CHARS + ERROR_TAIL_CHARS {
        return error.to_string();
    }

    let head = error.chars().take(ERROR_HEAD_CHARS);
    let tail = error.chars().skip(length - ERROR_TAIL_CHARS);
    head.chain(['…']).chain(tail).collect()
}

/// The reason why no machine has prepared a replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Obstacle {
    pub text: String,
    /// Whether an executor failed to obtain the image, a secret or a mount. That counts as a failed task. Otherwise
    /// the replacement fits nowhere, and waits like any pending task.
    pub is_failure: bool,
}

/// The state of the preparations for one service.
#[derive(Clone, Debug, Default)]
pub(crate) struct Readiness {
    /// Whether tasks are stopped without a preparation.
    pub unchecked: bool,
    /// The claims whose replacement can start, each with whether it fits only in the claim's place.
    pub ready: BTreeMap<ClaimId, bool>,
    /// By slot, the preparations that every candidate has rejected repeatedly.
    pub obstacles: BTreeMap<String, Obstacle>,
    /// Whether the last auction left tasks of the service unplaced.
    pub unplaced: bool,
    /// Whether those tasks wait for a quota.
    pub at_quota: bool,
    /// Whether that happened although no task of the service is about to free its resources.
    pub crowded: bool,
    /// The cause of the failure, if the new revision has exceeded its limit on 5xx responses.
    pub errors: Option<String>,
    /// The error of the new revision's latest failed task, if that could not pull its image.
    pub pull_error: Option<String>,
    /// The name of a machine that is still preparing a replacement.
    pub preparing_on: Option<String>,
    /// The reasons from the auctions, once the shortage has lasted long enough to give up start-first.
    pub shortage: Option<String>,
    /// Since when each serving task has been ready, in monotonic ms. A task that needs no monitoring is absent.
    pub ready_since: BTreeMap<ClaimId, u64>,
    /// Whether the service owns sidecars. It is set only while some task is monitored.
    pub has_sidecars: bool,
    /// For a sidecar, the slots whose owner has ended for good. They need no task.
    pub ownerless: BTreeSet<String>,
    /// For a step of a pipeline, its share in the pipeline's runs.
    pub turn: Option<Turn>,
    /// An injected bug: scaling down ignores which tasks work.
    pub scales_down_by_slot: bool,
}

impl Readiness {
    /// Allows every stop.
    pub fn unchecked() -> Self {
        Self { unchecked: true, ..Self::default() }
    }

    /// Whether the replacement of a task can start.
    pub fn is_ready(&self, task: &Outdated) -> bool {
        self.unchecked || self.ready.contains_key(&task.claim)
    }

    /// Whether the replacement of a task can start, but only after the task has ended.
    pub fn needs_place_of(&self, task: &Outdated) -> bool {
        self.ready.get(&task.claim) == Some(&true)
    }

    /// When a serving task will have been ready for `period_ms`, in monotonic ms.
    pub fn stable_ms(&self, entry: &ClaimEntry, period_ms: u64) -> u64 {
        self.ready_since.get(&entry.claim.id).map_or(0, |since_ms| since_ms.saturating_add(period_ms))
    }

    /// The number of slots whose preparation has failed.
    pub fn failed(&self) -> u32 {
        self.obstacles.values().filter(|obstacle| obstacle.is_failure).count() as u32
    }

    /// The obstacle to report: the first failure, or else the first of any kind.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacles.values().min_by_key(|obstacle| !obstacle.is_failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_error_keeps_its_image_and_the_response_of_its_registry() {
        let error = format!("image web: {}r.example: over quota", "peer é: not found; ".repeat(100));
        let bounded = bounded_error(&error);

        assert!(bounded.starts_with("image web: ") && bounded.ends_with("r.example: over quota"), "{bounded}");
        assert_eq!(bounded.chars().count(), ERROR_HEAD_CHARS + 1 + ERROR_TAIL_CHARS);
        assert_eq!(bounded_error("short"), "short");
    }
}

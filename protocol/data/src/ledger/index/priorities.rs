//! Counts the active claims of each namespace by priority, so that a steward knows at once if nothing can be preempted.

use std::collections::BTreeMap;

use super::{LedgerIndex, entry};
use crate::model::Claim;
use crate::placement::preemption::PREEMPTS_BY;

/// By namespace and priority, the number of claims that have not ended. No entry is empty or zero.
#[derive(Clone, Debug, Default)]
pub(super) struct Priorities(BTreeMap<String, BTreeMap<i32, u32>>);

impl Priorities {
    /// Replaces one version of a claim with the next.
    pub fn update(&mut self, before: Option<&Claim>, after: Option<&Claim>) {
        let is_active = |claim: &&Claim| !claim.state.has_ended();

        // Adding first keeps the entries of a claim whose priority stays.
        if let Some(claim) = after.filter(is_active) {
            *entry(&mut self.0, &claim.task.app.namespace).entry(claim.priority).or_default() += 1;
        }
        if let Some(claim) = before.filter(is_active) {
            self.remove(&claim.task.app.namespace, claim.priority);
        }
    }

    fn remove(&mut self, namespace: &str, priority: i32) {
        let count = self.0.get_mut(namespace).and_then(|counts| counts.get_mut(&priority));
        debug_assert!(count.is_some(), "every active claim is counted");
        let Some(count) = count else { return };
        *count -= 1;
        if *count > 0 {
            return;
        }

        let Some(counts) = self.0.get_mut(namespace) else { return };
        counts.remove(&priority);
        if counts.is_empty() {
            self.0.remove(namespace);
        }
    }
}

impl LedgerIndex {
    /// Whether work of this namespace and priority outranks any claim that has not ended.
    #[doc(hidden)]
    pub fn has_outranked(&self, namespace: &str, priority: i32) -> bool {
        let lowest = self.priorities.0.get(namespace).and_then(|counts| counts.keys().next());
        lowest.is_some_and(|lowest| i64::from(*lowest) + i64::from(PREEMPTS_BY) <= i64::from(priority))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::{ClaimId, PeerId};
    use crate::model::ClaimState;

    #[test]
    fn only_an_active_claim_of_the_same_namespace_can_be_outranked() {
        let mut index = LedgerIndex::default();
        let id = ClaimId([1; 16]);
        for (state, priority, expected) in [
            (ClaimState::Accepted, 0, true),
            (ClaimState::Running, 1, false),
            (ClaimState::Running, 0, true),
            (ClaimState::Stopped, 0, false),
        ] {
            let mut claim = Claim { id, state, priority, ..Claim::default() };
            claim.task.app.namespace = "shop".into();
            index.claim(0, PeerId([1; 32]), id, Some(Arc::new(claim)));
            assert_eq!(index.has_outranked("shop", PREEMPTS_BY), expected, "{state:?} at {priority}");
            assert!(!index.has_outranked("blog", PREEMPTS_BY));
        }
        assert!(index.priorities.0.is_empty());
    }
}

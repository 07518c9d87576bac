//! Queries about the number of restarts of tasks.

use std::collections::BTreeMap;

use super::{TaskFilter, View};
use crate::brain::rules;
use crate::model::Claim;

impl View<'_> {
    /// By task, the number of restarts after an exit or a failure. Tasks without any are omitted.
    pub fn restarts(&self, filter: &TaskFilter) -> BTreeMap<String, u32> {
        let mut counts = BTreeMap::new();
        for (app, document) in self.living_of(filter.app.as_deref()) {
            for service in document.spec.services.keys() {
                let slots = self.brain.index().slots(app, service).into_iter().flat_map(|slots| slots.values());
                for last in slots.filter_map(|entries| entries.iter().max_by_key(|entry| entry.claim.attempt)) {
                    if filter.takes(&app.name, service, &last.claim.task.slot)
                        && let count @ 1.. = rules::restarts(&self.brain.env, &last.owner, &last.claim)
                    {
                        counts.insert(format!("{}.{service}.{}", app.name, last.claim.task.slot), count);
                    }
                }
            }
        }
        counts
    }

    /// The number of restarts of a task up to one of this machine's claims.
    pub fn own_restarts(&self, claim: &Claim) -> u32 {
        rules::restarts(&self.brain.env, &self.brain.me(), claim)
    }
}

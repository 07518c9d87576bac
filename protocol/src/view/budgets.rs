//! Reports the stops that wait for a disruption budget or for other tasks.

use std::sync::Arc;

use crate::api::listed;
use crate::base::ids::AppId;
use crate::brain::rules;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::ClaimState;
use crate::model::disruption::PermitWait;
use crate::view::explain::TASKS_MAX;
use crate::view::{Reach, View};

impl View<'_> {
    /// The longest time for which a stop on this machine may still wait for other tasks to end, in ms.
    pub fn stops_held_ms(&self) -> u64 {
        self.brain.agent.stops_held_until().map_or(0, |until_ms| until_ms.saturating_sub(self.now.ms))
    }

    /// Describes the tasks of all namespaces whose stop waits for a disruption budget.
    pub fn budget_waits(&self) -> Vec<String> {
        let of = |(document, name): (&Arc<Document>, &String)| self.explain_budget(&document.app, name, None);
        self.services_within(Reach::Cluster).flat_map(of).take(TASKS_MAX).collect()
    }

    /// Describes a service's tasks whose stop waits for its budget, or only the one in `slot`.
    pub(super) fn explain_budget(&self, app: &AppId, name: &str, slot: Option<&str>) -> Vec<String> {
        let Some(budget) = rules::budget_of(&self.brain.env, app, name) else { return Vec::new() };
        let down = rules::down_slots(&self.brain.env, app, name, budget, &[]);
        let allowed = format!("max_unavailable is {}", budget.max_unavailable);
        let exhausted = match &down[..] {
            [] if budget.max_unavailable == 0 => allowed,
            [] => format!("{allowed}, and other replicas are about to stop"),
            [slot] => format!("{allowed}, and replica {slot} is down"),
            slots => format!("{allowed}, and the replicas {} are down", listed(slots.iter().cloned())),
        };
        let describe = |entry: &ClaimEntry| {
            #[deny(clippy::wildcard_enum_match_arm)]
            let reason = match entry.claim.permit_wait? {
                PermitWait::Budget => exhausted.as_str(),
                PermitWait::Quorum => "a permit needs a quorum of the lock group",
                _ => unreachable!(),
            };
            let (task, machine) =
                (self.titled(&app.namespace, entry.claim.task.to_string()), self.name_of(&entry.owner));
            Some(format!(
                "{task} keeps running on {machine}, because its stop waits for the disruption budget: {reason}"
            ))
        };
        let is_meant = |entry: &&ClaimEntry| {
            entry.claim.state == ClaimState::Running
                && self.absence(entry).is_none()
                && slot.is_none_or(|slot| slot == entry.claim.task.slot)
        };
        let claims = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten();
        claims.filter(is_meant).filter_map(describe).take(TASKS_MAX).collect()
    }
}

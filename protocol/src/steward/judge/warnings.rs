//! Finds what is wrong with an app although its change has succeeded.

use std::collections::BTreeMap;

use super::{Case, Facts};
use crate::base::ids::TaskId;
use crate::ledger::index::Slots;
use crate::model::closed_ports;
use crate::steward::slot::serves;

/// The maximum length of a description of closed ports, in characters.
const DESCRIPTION_CHARS_MAX: usize = 300;

/// The app's missing dependencies, and the closed ports of the services that the change concerns.
pub(super) fn of_success(case: &Case<'_>, facts: &dyn Facts) -> Vec<String> {
    let document = case.document;
    let mut warnings = document.spec.dependency_warnings(&document.app.name);
    for name in case.request.targets.keys() {
        warnings.extend(port_warnings(facts.claims(name), document.revisions.get(name).copied()));
    }
    warnings
}

/// Describes the closed ports of a service's ready tasks at a revision. Tasks with the same ones share a warning. A
/// task's report of its readiness includes them, so a caller need not wait any longer.
pub(crate) fn port_warnings(claims: &Slots, revision: Option<u64>) -> Vec<String> {
    let mut first_tasks: BTreeMap<&str, &TaskId> = BTreeMap::new();
    for entry in claims.values().flatten().filter(|entry| serves(entry) && Some(entry.claim.revision) == revision) {
        if let Some(reason) = entry.claim.reason.as_deref().filter(|reason| closed_ports::is_description(reason)) {
            first_tasks.entry(reason).or_insert(&entry.claim.task);
        }
    }

    let mut warnings = Vec::new();
    for (reason, task) in first_tasks {
        let reason: String = super::wording::line(reason).chars().take(DESCRIPTION_CHARS_MAX).collect();
        warnings.push(format!("{task} is {reason}"));
    }
    warnings
}

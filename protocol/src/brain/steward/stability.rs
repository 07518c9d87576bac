//! Measures how long tasks have been ready, while a rollout, a drain or scaling down depends on that.
//!
//! The steward uses its own clock, because a machine's may be wrong. A new steward starts the measurement again.

use std::collections::BTreeMap;

use super::Steward;
use crate::base::ids::{AppId, ClaimId};
use crate::base::injected_bug::OutageBug;
use crate::brain::env::Env;
use crate::brain::rules::revision_of;
use crate::ledger::index::ClaimEntry;
use crate::model::rollout::Progress;
use crate::model::{AppSpec, Health, Mode, ServiceSpec};
use crate::steward::array;
use crate::steward::slot::serves;

/// Since when each serving task has been ready, in monotonic ms.
pub(super) type ReadySince = BTreeMap<ClaimId, u64>;

impl Steward {
    /// Brings the measurement of a service up to date. It runs before each plan.
    pub(super) fn review_stability(&mut self, env: &Env, app: &AppId, spec: &AppSpec, name: &str) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let before = stewarded.ready_since.remove(name).unwrap_or_default();
        let Some(service) = spec.services.get(name) else { return };
        if service.is_batch() || env.cx.outage_bug == Some(OutageBug::SkipMonitoring) {
            return;
        }

        let Some(claims) = env.state.index().slots(app, name) else { return };
        let Some(document) = env.state.documents().get(app) else { return };
        let revision = revision_of(document, name, service);
        let is_outgoing = |entry: &ClaimEntry| {
            let is_surplus =
                service.mode == Mode::Replicated && !array::is_own(&entry.claim.task.slot, service.replicas);
            serves(entry) && (is_surplus || entry.claim.revision != revision || env.state.is_draining(&entry.owner))
        };
        let progress = stewarded.service_states.get(name).and_then(|state| state.progress.as_ref());
        if !progress.is_some_and(Progress::is_on) && !claims.values().flatten().any(is_outgoing) {
            return;
        }

        let now_ms = env.cx.now().ms;
        let monitored = claims.values().flatten().filter(|entry| serves(entry) && needs_monitoring(service, entry));
        let since = monitored.map(|entry| (entry.claim.id, before.get(&entry.claim.id).copied().unwrap_or(now_ms)));
        stewarded.ready_since.insert(name.to_string(), since.collect());
    }
}

/// Without update settings, a passing health check stands in for the monitoring period. It may be the image's check.
fn needs_monitoring(service: &ServiceSpec, entry: &ClaimEntry) -> bool {
    service.rollout.update.is_some() || service.rollout.rollback.is_some() || entry.claim.health != Health::Healthy
}

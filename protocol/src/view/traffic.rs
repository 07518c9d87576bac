//! Queries about sleeping services and canaries, and about the traffic that stewards need.

use crate::base::ids::AppId;
use crate::model::RolloutCommand;
use crate::view::View;

impl View<'_> {
    /// Whether a service sleeps: it has replicas, but runs no task until a request wakes it. A sidecar sleeps with its
    /// owner. A stopped service has no replicas and never sleeps.
    pub fn sleeps(&self, app: &AppId, service: &str) -> bool {
        self.brain.state().sleeps(app, service)
    }

    /// The revision of a service's canaries, and the percentage of its requests that their tasks get together. It
    /// applies while both that revision and another one have ready tasks. `None` if all tasks get equal shares.
    pub fn canary_share(&self, app: &AppId, service: &str) -> Option<(u64, u8)> {
        let document = self.brain.documents().get(app)?;
        let (spec, revision) = (document.spec.services.get(service)?, *document.revisions.get(service)?);
        let share = spec.options().canary_share.filter(|_| spec.rollout.canary > 0)?;
        // A canary can be ready before its steward's first report on the rollout arrives.
        let order = document.orders.get(service).filter(|order| order.revision == revision);
        let progress = self.brain.state().progress_of(app, service).filter(|held| held.to == revision);
        let is_trusted = order.is_some_and(|order| order.word != RolloutCommand::Pause)
            || progress.is_some_and(|held| held.word.is_some() || held.back || held.from == revision || !held.is_on());
        (!is_trusted).then_some((revision, share))
    }
}

//! Places tasks without delay when their block volume has a new primary.

use super::Steward;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::brain::rules::revision_of;
use crate::brain::volumes;
use crate::ledger::index::ClaimEntry;
use crate::model::namespace::unqualify;
use crate::model::{Mode, ServiceSpec};

impl Steward {
    /// Ends the back-off of the services that may wait for the volume with this stored name.
    pub(super) fn retry_with_volume(&mut self, env: &Env, volume: &str) {
        let ((namespace, name), now) = (unqualify(volume), env.cx.now().ms);
        for (app, stewarded) in self.stewarded.iter_mut().filter(|(app, _)| app.namespace == namespace) {
            let is_meant = name.split_once('/').is_none_or(|(owner, _)| owner == app.name || app.is_drawn());
            let has_volumes = |service: &ServiceSpec| service.container.mounts.has_named();
            if is_meant && env.state.documents().get(app).is_some_and(|one| one.spec.services.values().any(has_volumes))
            {
                stewarded.waiting.values_mut().for_each(|waiting| waiting.again_ms = waiting.again_ms.min(now));
                self.timers.schedule(app, now);
            }
        }
    }

    /// Places the tasks that have failed over, while a new steward still waits for the claims of the previous one. Only
    /// the primary can accept such a task, and it refuses a second writer.
    pub(super) fn follow_failovers(&mut self, env: &mut Env, app: &AppId) {
        let document = env.state.documents().get(app).filter(|_| !env.state.index().volumes.copies.is_empty());
        let Some(document) = document.filter(|document| !document.deleted).cloned() else { return };
        self.drop_settled_awards(env, app);
        for (name, service) in &document.spec.services {
            let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name));
            let is_plain = service.mode == Mode::Replicated && !service.is_batch() && !service.gang;
            if !is_plain || waiting.is_some_and(|waiting| env.cx.now().ms < waiting.again_ms) {
                continue;
            }
            let revision = revision_of(&document, name, service);
            let is_fenced = |entry: &ClaimEntry| {
                let claim = &entry.claim;
                !claim.state.has_ended() && claim.revision == revision && volumes::is_fenced(env, &entry.owner, claim)
            };
            let slots = env.state.index().slots(app, name).into_iter().flatten();
            let fenced: Vec<&String> =
                slots.filter(|(_, all)| all.iter().any(is_fenced)).map(|(slot, _)| slot).collect();
            if fenced.is_empty() {
                continue;
            }
            let mut missing = self.plan(env, app, &document.spec, name).missing;
            missing.retain(|slot| fenced.contains(&&slot.slot));
            if !missing.is_empty() {
                self.call_for_bids(env, (app, name, service), missing, false, false);
            }
        }
    }
}

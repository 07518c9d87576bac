//! Places tasks without delay when their block volume has a new primary, or their machine is unreachable.

use super::Steward;
use super::auctions::AuctionOptions;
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
                for waiting in stewarded.waiting.values_mut() {
                    waiting.wake();
                    waiting.again_ms = waiting.again_ms.min(now);
                }
                self.timers.schedule(app, now);
            }
        }
    }

    /// Places the tasks that have failed over, while a new steward still waits for the claims of the previous one. Only
    /// the primary can accept such a task, and it refuses a second writer. The tasks of an unreachable machine are
    /// placed too: they were running until it died, so the previous steward had no reason to award their slots.
    pub(super) fn follow_failovers(&mut self, env: &mut Env, app: &AppId) {
        let is_possible = !env.state.index().volumes.copies.is_empty() || env.peers.members().has_unreachable();
        let document = env.state.documents().get(app).filter(|_| is_possible);
        let Some(document) = document.filter(|document| !document.deleted).cloned() else { return };
        self.drop_settled_awards(env, app);
        for (name, service) in &document.spec.services {
            let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name));
            let is_plain = service.mode == Mode::Replicated && !service.is_batch() && !service.gang;
            if !is_plain || waiting.is_some_and(|waiting| env.cx.now().ms < waiting.again_ms) {
                continue;
            }
            let revision = revision_of(&document, name, service);
            let can_move = service.skips_lost_after() && !service.container.mounts.has_named();
            let has_failed = |entry: &ClaimEntry| {
                let (claim, owner) = (&entry.claim, &entry.owner);
                let is_unreachable = || can_move && env.peers.members().is_unreachable(owner);
                !claim.state.has_ended()
                    && claim.revision == revision
                    && (volumes::is_fenced(env, owner, claim) || is_unreachable())
            };
            let slots = env.state.index().slots(app, name).into_iter().flatten();
            let failed: Vec<&String> =
                slots.filter(|(_, all)| all.iter().any(has_failed)).map(|(slot, _)| slot).collect();
            if failed.is_empty() {
                continue;
            }
            let mut missing = self.plan(env, app, &document.spec, name).missing;
            missing.retain(|slot| failed.contains(&&slot.slot));
            if !missing.is_empty() {
                self.call_for_bids(env, (app, name, service), missing, AuctionOptions::default());
            }
        }
    }
}

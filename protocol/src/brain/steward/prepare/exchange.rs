//! Resolves preparations that wait for each other, such as those of two services that swap host ports.
//!
//! After an unsuccessful round, a preparation may count on the resources of the tasks that the app's other rollouts are
//! about to replace. Its own task then keeps running until those tasks stop. If they wait in turn, all stop together
//! once every replacement is ready.

use std::collections::{BTreeMap, BTreeSet};

use super::Preparation;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::steward::Steward;
use crate::model::ClaimState;
use crate::model::rollout::Phase;

impl Preparation {
    /// The tasks of other services that must end before the replacement fits.
    fn awaited(&self) -> impl Iterator<Item = (PeerId, ClaimId)> {
        self.target.into_iter().flat_map(move |target| self.after.iter().map(move |id| (target.machine, *id)))
    }
}

impl Steward {
    /// The preparations of an app's active rollouts, each with the name of its service.
    fn active_preparations(&self, app: &AppId) -> Vec<(&str, &Preparation)> {
        let Some(stewarded) = self.stewarded.get(app) else { return Vec::new() };
        let mut active = Vec::new();
        for (name, all) in &stewarded.preparations {
            let progress = stewarded.service_states.get(name).and_then(|state| state.progress.as_ref());
            if progress.is_some_and(|progress| progress.phase == Phase::Going) {
                active.extend(all.slots.values().map(|one| (name.as_str(), one)));
            }
        }
        active
    }

    /// By machine, the tasks of other services whose resources a preparation may count on. Those that are most likely
    /// to stop come first.
    pub(super) fn outgoing_tasks(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        one: &Preparation,
    ) -> BTreeMap<PeerId, Vec<ClaimId>> {
        let mut outgoing: BTreeMap<PeerId, Vec<ClaimId>> = BTreeMap::new();
        if one.rounds == 0 {
            return outgoing;
        }
        if is_claim_ending(env, &one.owner, &one.replaces) {
            // The exchange has begun, and the other preparations may already be complete.
            one.awaited().for_each(|(machine, id)| outgoing.entry(machine).or_default().push(id));
        }
        let mut others = self.active_preparations(app);
        others.retain(|(service, other)| *service != name && other.obstacle.as_ref().is_none_or(|why| !why.is_failure));
        others.order_by_key(|(_, other)| other.target.is_none());
        for (_, other) in others {
            let ids = outgoing.entry(other.owner).or_default();
            if !ids.contains(&other.replaces) {
                ids.push(other.replaces);
            }
        }
        outgoing
    }

    /// Whether a replacement needs the resources of another service's task that cannot be stopped yet.
    pub(super) fn awaits_other_service(&self, env: &Env, app: &AppId, one: &Preparation) -> bool {
        let mut queue: Vec<(PeerId, ClaimId)> = one.awaited().collect();
        if queue.is_empty() || is_claim_ending(env, &one.owner, &one.replaces) {
            return false;
        }
        // A task that waits for no other is stopped by its own rollout first.
        let active = self.active_preparations(app).into_iter().map(|(_, other)| other);
        let waiting = active.filter(|other| other.ready_on().is_some() && !other.after.is_empty());
        let waiting: BTreeMap<ClaimId, &Preparation> = waiting.map(|other| (other.replaces, other)).collect();
        let mut seen = BTreeSet::from([one.replaces]);
        while let Some((machine, id)) = queue.pop() {
            if seen.insert(id) && !is_claim_ending(env, &machine, &id) {
                let Some(other) = waiting.get(&id) else { return true };
                queue.extend(other.awaited());
            }
        }
        false
    }
}

/// Whether a claim is stopping or has ended.
fn is_claim_ending(env: &Env, owner: &PeerId, id: &ClaimId) -> bool {
    env.state.index().find(owner, id).is_none_or(|entry| entry.claim.state >= ClaimState::Stopping)
}

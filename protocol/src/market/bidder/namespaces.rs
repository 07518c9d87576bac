//! Finds this machine's live claims by app and by priority, and totals them by namespace, so that an auction need not
//! read the other claims.

use std::collections::{BTreeMap, BTreeSet};

use super::{Bidder, LocalClaim};
use crate::base::ids::{AppId, ClaimId};
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, Resources};
use crate::placement::preemption::is_preemptible;

/// The live claims of each namespace that has any.
#[derive(Debug, Default)]
pub(super) struct Namespaces(BTreeMap<String, Namespace>);

#[derive(Debug, Default)]
struct Namespace {
    /// By the name of their app, each with the app's generation.
    by_name: BTreeMap<String, BTreeSet<(u32, ClaimId)>>,
    by_priority: BTreeSet<(i32, ClaimId)>,
    /// The sum of their needs, in the dimensions of quotas.
    total: Resources,
}

impl Namespaces {
    pub fn insert(&mut self, claim: &Claim) {
        let app = &claim.task.app;
        let namespace = self.0.entry(app.namespace.clone()).or_default();
        if namespace.by_name.entry(app.name.clone()).or_default().insert((app.generation, claim.id)) {
            namespace.total.add(&quota_amounts(&claim.need));
        }
        namespace.by_priority.insert((claim.priority, claim.id));
    }

    pub fn remove(&mut self, claim: &Claim) {
        let app = &claim.task.app;
        let Some(namespace) = self.0.get_mut(&app.namespace) else { return };
        namespace.by_priority.remove(&(claim.priority, claim.id));

        let Some(claims) = namespace.by_name.get_mut(&app.name) else { return };
        if claims.remove(&(app.generation, claim.id)) {
            namespace.total.sub(&quota_amounts(&claim.need));
        }
        if claims.is_empty() {
            namespace.by_name.remove(&app.name);
        }
        if namespace.by_name.is_empty() {
            self.0.remove(&app.namespace);
        }
    }

    fn named(&self, namespace: &str, name: &str) -> Option<&BTreeSet<(u32, ClaimId)>> {
        self.0.get(namespace)?.by_name.get(name)
    }
}

impl Bidder {
    /// The live claims of all generations of an app.
    pub(crate) fn live_named(&self, namespace: &str, name: &str) -> impl Iterator<Item = &LocalClaim> {
        let claims = self.namespaces.named(namespace, name).into_iter().flatten();
        claims.filter_map(|(_, id)| self.live_claim(id))
    }

    /// The live claims of one generation of an app.
    pub(crate) fn live_of(&self, app: &AppId) -> impl Iterator<Item = &LocalClaim> {
        let first = (app.generation, ClaimId([0; 16]));
        let last = (app.generation, ClaimId([u8::MAX; 16]));
        let claims = self.namespaces.named(&app.namespace, &app.name).map(|claims| claims.range(first..=last));
        claims.into_iter().flatten().filter_map(|(_, id)| self.live_claim(id))
    }

    /// The live claims that work of this namespace and priority outranks, lowest priority first.
    pub(super) fn outranked(&self, namespace: &str, priority: i32) -> impl Iterator<Item = &LocalClaim> {
        let claims = self.namespaces.0.get(namespace).into_iter().flat_map(|namespace| &namespace.by_priority);
        let claims = claims.filter_map(|(indexed, id)| {
            let local = self.live_claim(id)?;
            debug_assert_eq!(local.claim.priority, *indexed, "a priority changes only through `set_priority`");
            Some(local)
        });
        claims.take_while(move |local| is_preemptible(&local.claim, priority))
    }

    /// The sum of a namespace's live claims, in the dimensions of quotas. A victim and its successor both count.
    pub(crate) fn total_of(&self, namespace: &str) -> Resources {
        self.namespaces.0.get(namespace).map(|namespace| namespace.total.clone()).unwrap_or_default()
    }

    /// Changes the priority of a claim that has not ended.
    pub(crate) fn set_priority(&mut self, id: &ClaimId, priority: i32) {
        let Some(local) = self.claims.get_mut(id).filter(|local| !local.claim.state.has_ended()) else { return };
        self.namespaces.remove(&local.claim);
        local.claim.priority = priority;
        self.namespaces.insert(&local.claim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::TaskId;
    use crate::model::ClaimState;
    use crate::model::resources::CPU_MILLIS;

    fn numbers<'a>(claims: impl Iterator<Item = &'a LocalClaim>) -> Vec<u8> {
        claims.map(|local| local.claim.id.0[0]).collect()
    }

    #[test]
    fn the_total_of_a_namespace_follows_starts_resizes_and_ends() {
        let mut bidder = Bidder::default();
        for (n, namespace) in [(1, "a"), (2, "a"), (3, "b")] {
            let app = AppId { namespace: namespace.into(), name: "shop".into(), generation: 1 };
            let task = TaskId { app, ..TaskId::default() };
            bidder
                .restore(Claim { id: ClaimId([n; 16]), task, need: Resources::of(100, 10), ..Claim::default() }, None);
        }
        assert_eq!(bidder.total_of("a"), Resources::of(200, 20));

        let id = ClaimId([1; 16]);
        bidder.resize(&id, CPU_MILLIS, 300);
        bidder.set_priority(&id, 50);
        assert_eq!(bidder.total_of("a"), Resources::of(400, 20));

        bidder.claims.get_mut(&id).unwrap().claim.state = ClaimState::Stopped;
        bidder.ended(&id);
        assert_eq!(bidder.total_of("a"), Resources::of(100, 10));
        assert_eq!(bidder.total_of("b"), Resources::of(100, 10));
    }

    #[test]
    fn claims_are_found_by_app_and_priority_until_they_end() {
        let mut bidder = Bidder::default();
        let claims =
            [(1, "a", "shop", 1, 50), (2, "a", "shop", 2, 0), (3, "a", "blog", 1, 100), (4, "b", "shop", 1, 0)];
        for (n, namespace, name, generation, priority) in claims {
            let app = AppId { namespace: namespace.into(), name: name.into(), generation };
            let task = TaskId { app, ..TaskId::default() };
            bidder.restore(Claim { id: ClaimId([n; 16]), task, priority, ..Claim::default() }, None);
        }
        assert_eq!(numbers(bidder.live_named("a", "shop")), [1, 2]);
        assert_eq!(numbers(bidder.outranked("a", 100)), [2, 1]);

        bidder.set_priority(&ClaimId([2; 16]), 100);
        bidder.set_priority(&ClaimId([3; 16]), 0);
        assert_eq!(numbers(bidder.outranked("a", 100)), [3, 1]);

        for id in [1, 2, 3, 4].map(|n| ClaimId([n; 16])) {
            bidder.claims.get_mut(&id).unwrap().claim.state = ClaimState::Stopped;
            bidder.ended(&id);
        }
        assert!(bidder.namespaces.0.is_empty(), "{:?}", bidder.namespaces);
    }
}

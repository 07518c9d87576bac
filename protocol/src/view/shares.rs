//! Queries about each namespace's allocation, quota and share of the cluster.

use super::View;
use crate::model::Resources;
use crate::model::namespace::{Namespace, Quota, quota_amounts};
use crate::placement::shares::{Shares, WHOLE, times};

/// A namespace's part of the cluster. Amounts are in the dimensions of [`quota_amounts`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct NamespaceShare {
    pub namespace: String,
    pub quota: Quota,
    /// The reservations of its tasks, including those that are stopping. Machines that are down do not count. Disk
    /// space includes the sizes of its volumes and, under a disk limit, its images.
    pub allocated: Resources,
    /// The part of `allocated` that spare tasks reserve.
    pub spare: Resources,
    /// The resource of which its tasks hold the largest part.
    pub dominant_resource: Option<String>,
    /// That part of [`View::shared_capacity`], from 0 to 1. It is not divided by the weight.
    pub dominant_share: f64,
    /// The number of tasks that its stewards could not place.
    pub pending_tasks: u64,
    /// The reservations of those tasks.
    pub pending: Resources,
}

impl View<'_> {
    /// The total capacity of the machines that are up and accept tasks, in the dimensions of [`quota_amounts`].
    pub fn shared_capacity(&self) -> Resources {
        self.brain.env.current_shares().capacity.clone()
    }

    /// The share of every namespace, in the order of [`View::namespaces`].
    pub fn shares(&self) -> Vec<NamespaceShare> {
        let shares = self.brain.env.current_shares();
        self.namespaces().map(|namespace| self.share_in(&shares, namespace)).collect()
    }

    /// The share of a namespace that exists.
    pub fn share_of(&self, namespace: &str) -> Option<NamespaceShare> {
        Some(self.share_in(&self.brain.env.current_shares(), self.namespace(namespace)?))
    }

    fn share_in(&self, shares: &Shares, namespace: &Namespace) -> NamespaceShare {
        let account = shares.account(&namespace.name);
        let (allocated, mut of_claims) = (&account.held, account.held_by_claims());
        of_claims.sub(&shares.spare().account(&namespace.name).held);
        let dominant = shares.dominant(&of_claims, 1);
        let mut share = NamespaceShare {
            namespace: namespace.name.clone(),
            quota: namespace.quota.clone(),
            allocated: allocated.clone(),
            spare: shares.spare().account(&namespace.name).held.clone(),
            dominant_resource: dominant.map(|(name, _)| name.into()),
            dominant_share: dominant.map_or(0.0, |(_, level)| level as f64 / WHOLE as f64),
            pending_tasks: 0,
            pending: Resources::default(),
        };
        for (_, pending) in self.brain.env.pending_by_rank(&namespace.name, usize::MAX) {
            share.pending_tasks += u64::from(pending.count);
            share.pending.add(&times(&quota_amounts(&pending.need), pending.count));
        }
        share
    }
}

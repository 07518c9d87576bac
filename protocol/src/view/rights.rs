//! The requests that put a hard limit into force in the lock group.

use std::collections::BTreeMap;

use super::View;
use crate::base::ids::PeerId;
use crate::model::Resources;
use crate::model::namespace::quota_amounts;
use crate::rights::{ACCOUNTS_MAX, Operation, RightsRequest, limited};

impl View<'_> {
    /// The requests that must succeed, in order, before a namespace gets this hard limit in the ledger.
    ///
    /// For dimensions that have no hard limit yet, they first record what each machine's tasks use. A machine that
    /// cannot be reached therefore counts too.
    pub fn hard_limit_requests(&self, namespace: &str, limit: &Resources) -> Vec<RightsRequest> {
        let index = self.brain.index();
        let mut added = limit.clone();
        if let Some(current) = self.namespace(namespace).filter(|current| current.quota.hard) {
            added.0.retain(|name, _| !current.quota.limit.0.contains_key(name));
        }
        let apps = index.claims.iter().filter(|(app, _)| app.namespace == namespace);
        let entries = apps.flat_map(|(_, services)| services.values()).flat_map(|slots| slots.values()).flatten();
        let mut uses: BTreeMap<PeerId, Resources> = BTreeMap::new();
        for entry in entries.filter(|entry| !entry.claim.state.has_ended() && !self.has_departed(&entry.owner)) {
            uses.entry(entry.owner).or_default().add(&limited(&quota_amounts(&entry.claim.need), &added));
        }
        let uses: Vec<_> = uses.into_iter().filter(|(_, used)| !used.0.is_empty()).collect();
        let counts = uses.chunks(ACCOUNTS_MAX).map(|batch| Operation::Count(batch.to_vec()));
        let operations = counts.chain([Operation::Limit(limit.clone())]);
        operations.map(|operation| RightsRequest::new(namespace, operation)).collect()
    }
}

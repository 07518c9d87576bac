//! Queries about hard limits: the requests that put one into force, and the rights that machines hold.

use std::collections::BTreeMap;

use super::View;
use crate::api::{MachineRights, NamespaceRights};
use crate::base::ids::PeerId;
use crate::model::Resources;
use crate::model::namespace::quota_amounts;
use crate::rights::{ACCOUNTS_MAX, Operation, RightsRequest, RightsResponse, in_force, limited};

impl View<'_> {
    /// The requests that must succeed, in order, before a namespace gets this hard limit in the ledger.
    ///
    /// For dimensions that have no hard limit yet, they first record what each machine's tasks use. A machine that
    /// cannot be reached therefore counts too.
    pub fn hard_limit_requests(&self, namespace: &str, limit: &Resources) -> Vec<RightsRequest> {
        let mut added = limit.clone();
        if let Some(current) = self.namespace(namespace).filter(|current| current.quota.hard) {
            added.0.retain(|name, _| !current.quota.limit.0.contains_key(name));
        }
        self.requests_counting(namespace, limit, &added)
    }

    /// The requests that put a namespace's current hard limit into an empty lock group, for a simulation.
    pub fn hard_limit_replay(&self, namespace: &str) -> Vec<RightsRequest> {
        let limit = self.namespace(namespace).filter(|one| one.quota.hard).map(|one| &one.quota.limit);
        limit.map(|limit| self.requests_counting(namespace, limit, limit)).unwrap_or_default()
    }

    fn requests_counting(&self, namespace: &str, limit: &Resources, added: &Resources) -> Vec<RightsRequest> {
        let uses: Vec<_> = self.use_by_machine(namespace, added).into_iter().collect();
        let counts = uses.chunks(ACCOUNTS_MAX).map(|batch| Operation::Count(batch.to_vec()));
        let operations = counts.chain([Operation::Limit(limit.clone())]);
        operations.map(|operation| RightsRequest::new(namespace, operation)).collect()
    }

    /// The use of each member that has any in the dimensions of `limit`.
    fn use_by_machine(&self, namespace: &str, limit: &Resources) -> BTreeMap<PeerId, Resources> {
        let apps = self.brain.index().claims.iter().filter(|(app, _)| app.namespace == namespace);
        let entries = apps.flat_map(|(_, services)| services.values()).flat_map(|slots| slots.values()).flatten();
        let mut uses: BTreeMap<PeerId, Resources> = BTreeMap::new();
        for entry in entries.filter(|entry| !entry.claim.state.has_ended() && !self.has_departed(&entry.owner)) {
            uses.entry(entry.owner).or_default().add(&limited(&quota_amounts(&entry.claim.need), limit));
        }
        uses.retain(|_, used| !used.0.is_empty());
        uses
    }

    /// Describes the response to [`Operation::List`]. `limit` is the namespace's limit in the ledger.
    pub fn describe_rights(&self, namespace: &str, limit: &Resources, listed: RightsResponse) -> NamespaceRights {
        let mut uses = self.use_by_machine(namespace, limit);
        let mut states: BTreeMap<String, String> = self.machines().into_iter().map(|row| (row.id, row.state)).collect();
        let describe = |(peer, held): (PeerId, Resources)| {
            build!(MachineRights {
                machine: self.name_of(&peer),
                id: peer.hex(),
                state: states.remove(&peer.hex()).unwrap_or_else(|| "unknown".into()),
                held: limited(&held, limit),
                used: uses.remove(&peer).unwrap_or_default(),
            })
        };
        build!(NamespaceRights {
            limit: in_force(limit, &listed.limit),
            held: limited(&listed.held, limit),
            machines: listed.accounts.into_iter().map(describe).collect(),
            unlisted: listed.unlisted,
        })
    }

    /// Whether this machine is about to draw or return rights, and expects to reach the lock group.
    pub fn is_settling_rights(&self) -> bool {
        self.brain.agent.is_settling_rights(self.now.ms)
    }
}

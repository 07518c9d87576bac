//! Applies the records of machine pools, and finds the machines that they have created.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::index::set_by_owner;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::ServiceSpec;
use crate::model::machine_pool::{Pool, PoolReport};

impl State {
    /// The pool that has created a machine.
    pub(crate) fn pool_of(&self, peer: &PeerId) -> Option<&Pool> {
        let mut pools = self.index.pools.iter().peekable();
        pools.peek()?;
        let invitation = self.index.admissions.get(peer)?.1.invitation?;
        pools.find(|pool| pool.spec.machine_of()(&invitation).is_some())
    }

    /// Whether a pool has created a machine, and may delete it at any time.
    pub(crate) fn is_pooled(&self, peer: &PeerId) -> bool {
        self.pool_of(peer).is_some()
    }

    /// Whether the drain of a machine lets a service's tasks run to their end. A pool drains only to save money, which
    /// is no reason to run a job twice.
    pub(crate) fn lets_finish(&self, peer: &PeerId, service: &ServiceSpec) -> bool {
        service.is_batch() && !service.is_spare() && self.pool_of(peer).is_some_and(|pool| !pool.is_being_removed())
    }

    pub(super) fn read_pool(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let (all, name) = (Arc::make_mut(&mut self.index.pools), &*key.id);
        if key.kind == Kind::POOL {
            let is_valid = |pool: &Pool| pool.spec.name == name && pool.spec.fault().is_none();
            set_by_owner(&mut all.definitions, name.into(), owner, checked(cx, owner, value, is_valid)?);
        } else {
            set_by_owner(&mut all.reports, name.into(), owner, checked(cx, owner, value, PoolReport::is_valid)?);
        }
        Some(Applied::Pool)
    }
}

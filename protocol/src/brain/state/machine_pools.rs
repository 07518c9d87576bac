//! Applies the records of machine pools.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::index::set_by_owner;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::machine_pool::{Pool, PoolReport};

impl State {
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

//! Applies the records of machine pools.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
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
            put(&mut all.definitions, name, owner, checked(cx, owner, value, is_valid)?);
        } else {
            put(&mut all.reports, name, owner, checked(cx, owner, value, PoolReport::is_valid)?);
        }
        Some(Applied::Pool)
    }
}

fn put<T>(all: &mut BTreeMap<String, BTreeMap<PeerId, T>>, name: &str, owner: PeerId, value: Option<T>) {
    let owners = all.entry(name.into()).or_default();
    match value {
        Some(value) => owners.insert(owner, value),
        None => owners.remove(&owner),
    };
    if owners.is_empty() {
        all.remove(name);
    }
}

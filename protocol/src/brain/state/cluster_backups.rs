//! Applies the records of the cluster's scheduled backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::cluster_backup::{Recovery, Runs, Setting};

impl State {
    pub(super) fn read_cluster_backup(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let all = Arc::make_mut(&mut self.index.cluster_backups);
        match (key.kind, &*key.id) {
            (Kind::BACKUP_SETTING, id) => {
                let is_valid = |one: &Setting| id.is_empty() && one.fault().is_none();
                put(&mut all.settings, owner, checked(cx, owner, value, is_valid)?);
            }
            (_, "") => put(&mut all.runs, owner, checked(cx, owner, value, |_: &Runs| true)?),
            (_, volume) => {
                put(&mut all.recoveries, (volume.into(), owner), checked(cx, owner, value, |_: &Recovery| true)?)
            }
        }
        Some(Applied::ClusterBackup)
    }
}

pub(super) fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

//! Backups of the store, and the revisions that keep fencing tokens growing across a restore.
//!
//! A restored store knows neither the tokens that were issued after its backup nor those of another restore of the same
//! backup. Only the clock is ahead of all of them, so its revision starts at the wall-clock time in µs. No group makes
//! a million writes per second, so its revision stays behind the clock from then on. These revisions are below 2^53
//! until the year 2255, so clients that parse numbers as doubles read them exactly.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{EPOCH_STRIDE, Store, cost};
use crate::KeySpace;
use crate::kv::{Bytes, KeyValue};

/// Revisions from this value on descend from a restore. It is a time in 2005.
const RESTORED_MIN: i64 = 1024 * EPOCH_STRIDE;
/// The step of a restored store's revision if the clock is behind it.
const SLOW_CLOCK_STRIDE: i64 = 1 << 32;

/// The contents of a store without its leases, their keys and the history. Its serialized form is part of the backup
/// file format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreBackup {
    revision: i64,
    keys: Vec<Arc<KeyValue>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    spaces: BTreeMap<KeySpace, StoreBackup>,
}

impl StoreBackup {
    /// The revision at which the backup was taken.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The keys of the default key space, in order.
    pub fn keys(&self) -> &[Arc<KeyValue>] {
        &self.keys
    }

    /// The number of keys in all key spaces.
    pub fn key_count(&self) -> usize {
        self.keys.len() + self.spaces.values().map(StoreBackup::key_count).sum::<usize>()
    }

    fn to_store(&self) -> Store {
        Store {
            revision: self.revision,
            keys: self.keys.iter().map(|key| (Bytes(key.key.clone()), key.clone())).collect(),
            live_bytes: self.keys.iter().map(|key| cost(key)).sum(),
            spaces: self.spaces.iter().map(|(space, backup)| (space.clone(), backup.to_store())).collect(),
            ..Store::default()
        }
    }
}

impl Store {
    /// Copies the keys that have no lease, in all key spaces.
    pub fn backup(&self) -> StoreBackup {
        let keys = self.keys.values().filter(|key| key.lease == 0).cloned().collect();
        let spaces = self.spaces().map(|(space, store)| (space.clone(), store.backup())).collect();
        StoreBackup { revision: self.revision, keys, spaces }
    }

    /// Creates a store from a backup. `wall_ms` is the current time, in ms since the Unix epoch.
    pub fn from_backup(backup: &StoreBackup, wall_ms: u64) -> Self {
        backup.to_store().advance_to_clock(wall_ms)
    }

    /// Like [`Store::reborn`], but keeps the revision of a restored store from overtaking the clock. A later restore
    /// would otherwise issue lower tokens.
    pub(crate) fn reborn_at(self, wall_ms: u64) -> Self {
        if self.revision < RESTORED_MIN { self.reborn() } else { self.advance_to_clock(wall_ms) }
    }

    fn advance_to_clock(mut self, wall_ms: u64) -> Self {
        let clock = i64::try_from(wall_ms.saturating_mul(1000)).unwrap_or(0).max(RESTORED_MIN);
        let highest = self.highest_revision();
        self.jump_to(if clock > highest { clock } else { highest.saturating_add(SLOW_CLOCK_STRIDE) });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Op, Put, RequestError};

    const NOW_MS: u64 = 1_780_000_000_000;

    /// Writes a key and returns its revision.
    fn put(store: &mut Store, key: &str, lease: i64) -> i64 {
        let put = Put { key: key.into(), value: b"value".to_vec(), lease, ..Put::default() };
        store.apply(&Op::Put(put)).unwrap().revision
    }

    #[test]
    fn a_restored_store_has_the_keys_without_leases() {
        let mut store = Store::default();
        store.apply(&Op::Grant { id: 7, ttl_seconds: 60 }).unwrap();
        put(&mut store, "kept", 0);
        let size = store.size();
        put(&mut store, "held", 7);
        let restored = Store::from_backup(&store.backup(), NOW_MS);
        assert_eq!(restored.backup().keys(), store.backup().keys());
        assert_eq!((restored.size(), restored.leases().count()), (size, 0));
        assert_eq!(restored.changes(store.revision(), 10), Err(RequestError::Compacted), "watchers must list again");
    }

    #[test]
    fn tokens_grow_across_restores_and_forced_groups() {
        let mut store = Store::default();
        put(&mut store, "a", 0);
        let backup = store.backup();
        let mut tokens = vec![put(&mut store.reborn_at(NOW_MS), "after the backup", 0)];
        let mut first = Store::from_backup(&backup, NOW_MS + 1_000);
        let lagging_voter = first.clone();
        tokens.extend((0..1_000).map(|_| put(&mut first, "b", 0)));
        tokens.push(put(&mut lagging_voter.reborn_at(NOW_MS + 2_000), "c", 0));
        let mut second = Store::from_backup(&backup, NOW_MS + 3_000);
        tokens.push(put(&mut second, "d", 0));
        // A slow clock still gives tokens above those of the backup's own cluster.
        let later_backup = second.backup();
        tokens.push(put(&mut second, "e", 0));
        tokens.push(put(&mut Store::from_backup(&later_backup, NOW_MS), "f", 0));
        assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
        assert!(tokens.iter().all(|token| *token < 1 << 53));
    }
}

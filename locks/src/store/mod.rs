//! The replicated state machine: keys with revisions, and leases. Replicas that have applied the same entries hold
//! identical bytes.
//!
//! - `check`: validates an operation before it is applied.
//! - `read`: range reads.
//! - `history`: past changes.
//! - `spaces`: the stores of the other key spaces.
//! - `limits`: the capacity of each key space.
//! - `backup`: backups, and the revision after a restore.

mod backup;
mod check;
mod history;
mod limits;
mod read;
mod spaces;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::KeySpace;
use crate::cbor::{self, Unreadable};
use crate::kv::{Applied, Bytes, Delete, KeyValue, Op, OpResult, Put, RequestError, TTL_SECONDS_MAX, Txn};
pub use backup::StoreBackup;
use history::History;
pub use history::{CHANGES_MAX, Change, HISTORY_BYTES_MAX};
use limits::Limits;

/// The fixed size that each key adds to the quota, in addition to its name and value.
pub const KEY_OVERHEAD_BYTES: usize = 64;
/// A forced new group starts its revisions at the next multiple of this value. Fencing tokens therefore keep growing,
/// even if the old group's last writes are lost.
pub const EPOCH_STRIDE: i64 = 1 << 40;

/// The replicated part of a lease. Only the leader tracks its deadline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub ttl_seconds: i64,
    keys: BTreeSet<Bytes>,
}

impl Lease {
    /// The keys that are deleted with the lease.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|key| key.0.as_slice())
    }

    /// Whether a key with this prefix is attached to the lease.
    pub fn has_key_under(&self, prefix: &[u8]) -> bool {
        self.keys.range(Bytes(prefix.to_vec())..).next().is_some_and(|key| key.0.starts_with(prefix))
    }
}

/// The keys, the leases and the change history of one key space. The default store also holds all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    /// The revision of the last change. As in etcd, an empty store has revision 1.
    revision: i64,
    keys: BTreeMap<Bytes, Arc<KeyValue>>,
    leases: BTreeMap<i64, Lease>,
    history: History,
    live_bytes: usize,
    /// Not encoded while it is empty, so that the store has the bytes and the hash that release 0a461c7 gives it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    spaces: BTreeMap<KeySpace, Store>,
}

impl Default for Store {
    fn default() -> Self {
        let (keys, leases) = (BTreeMap::new(), BTreeMap::new());
        Self { revision: 1, keys, leases, history: History::default(), live_bytes: 0, spaces: BTreeMap::new() }
    }
}

impl Store {
    /// The revision of the last change.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The compaction revision. Changes before it have been discarded.
    pub fn compacted(&self) -> i64 {
        self.history.compacted()
    }

    /// The number of keys and their total size in bytes.
    pub fn size(&self) -> (usize, usize) {
        (self.keys.len(), self.live_bytes)
    }

    /// The size of the history, in bytes.
    pub fn history_bytes(&self) -> usize {
        self.history.bytes()
    }

    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub fn leases(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Encodes the whole store as a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        cbor::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        cbor::decode(bytes)
    }

    /// Hashes the whole store. Replicas compare these hashes, so every version must compute the same one.
    pub(crate) fn hash(&self) -> [u8; 32] {
        cbor::hash(self)
    }

    /// Flips the lowest bit of a key's value without recording a change.
    pub(crate) fn corrupt(&mut self, key: &[u8]) {
        if let Some(byte) = self.keys.get_mut(key).and_then(|key| Arc::make_mut(key).value.last_mut()) {
            *byte ^= 1;
        }
    }

    /// Prepares the store for a forced new group. Discards the history and raises the revision far above any that the
    /// old group can have issued.
    pub fn reborn(mut self) -> Self {
        self.jump_to((self.highest_revision() / EPOCH_STRIDE + 1) * EPOCH_STRIDE);
        self
    }

    /// Applies one operation atomically.
    pub fn apply(&mut self, op: &Op) -> Result<Applied, RequestError> {
        match op {
            Op::In { space, op } => self.apply_in(space, op),
            Op::RemoveSpace(space) => {
                self.spaces.remove(space);
                Ok(Applied { revision: self.revision, answer: OpResult::Revoked })
            }
            op => self.apply_within(op, Limits::DEFAULT),
        }
    }

    /// Applies an operation to this store's own keys and leases.
    fn apply_within(&mut self, op: &Op, limits: Limits) -> Result<Applied, RequestError> {
        let answer = match op {
            Op::Reserved(op) => return self.apply_within(op, limits.with_reserve()),
            Op::In { .. } | Op::RemoveSpace(_) => return Err(RequestError::TooManyOps),
            Op::Grant { id, ttl_seconds } => self.grant(*id, *ttl_seconds, limits.leases)?,
            Op::Revoke { id, .. } => self.revoke(*id)?,
            Op::Compact { revision } => self.compact(*revision)?,
            Op::Range(_) | Op::Put(_) | Op::Delete(_) | Op::Txn(_) | Op::LargeTxn(_) => {
                let branches = self.check(op, limits)?;
                let revision = self.revision + 1;
                let answer = self.perform(op, &mut branches.into_iter(), revision);
                if self.history.last_revision() == Some(revision) {
                    self.revision = revision;
                }
                answer
            }
        };
        self.history.trim(limits.history_bytes);
        Ok(Applied { revision: self.revision, answer })
    }

    /// Performs a validated operation. `branches` holds the branch of each transaction, in traversal order.
    fn perform(&mut self, op: &Op, branches: &mut std::vec::IntoIter<bool>, revision: i64) -> OpResult {
        match op {
            Op::Range(range) => OpResult::Range(self.find(range, revision)),
            Op::Put(put) => self.put(put, revision),
            Op::Delete(delete) => self.delete(delete, revision),
            Op::Txn(Txn { success, failure, .. }) | Op::LargeTxn(Txn { success, failure, .. }) => {
                let succeeded = branches.next().unwrap_or(false);
                let ops = if succeeded { success } else { failure };
                let answers = ops.iter().map(|op| self.perform(op, branches, revision)).collect();
                OpResult::Txn { succeeded, answers }
            }
            // Unreachable: `check` rejects all other operations.
            _ => OpResult::Compacted,
        }
    }

    fn put(&mut self, put: &Put, revision: i64) -> OpResult {
        let previous = self.keys.get(put.key.as_slice()).cloned();
        let kept = previous.as_deref();
        let value = if put.keep_value { kept.map(|kept| kept.value.clone()) } else { Some(put.value.clone()) };
        let lease = if put.keep_lease { kept.map_or(0, |kept| kept.lease) } else { put.lease };
        let key = KeyValue {
            key: put.key.clone(),
            value: value.unwrap_or_default(),
            create_revision: kept.map_or(revision, |kept| kept.create_revision),
            mod_revision: revision,
            version: kept.map_or(1, |kept| kept.version + 1),
            lease,
        };
        if let Some(old) = kept {
            self.detach(old);
        }
        if let Some(lease) = self.leases.get_mut(&lease) {
            lease.keys.insert(Bytes(put.key.clone()));
        }
        let key = Arc::new(key);
        self.live_bytes += cost(&key);
        self.live_bytes -= previous.as_deref().map_or(0, cost);
        self.keys.insert(Bytes(put.key.clone()), key.clone());
        self.history.push(Change { revision, key: Some(key), previous: previous.clone() });
        OpResult::Put { previous: previous.filter(|_| put.want_previous) }
    }

    fn delete(&mut self, delete: &Delete, revision: i64) -> OpResult {
        let found: Vec<Arc<KeyValue>> = self.within(&delete.span).cloned().collect();
        for key in &found {
            self.remove(key, revision);
        }
        let deleted = found.len() as i64;
        OpResult::Delete { deleted, previous: if delete.want_previous { found } else { Vec::new() } }
    }

    fn remove(&mut self, key: &Arc<KeyValue>, revision: i64) {
        self.keys.remove(key.key.as_slice());
        self.live_bytes -= cost(key);
        self.detach(key);
        self.history.push(Change { revision, key: None, previous: Some(key.clone()) });
    }

    /// Detaches a key from its lease.
    fn detach(&mut self, key: &KeyValue) {
        if let Some(lease) = self.leases.get_mut(&key.lease) {
            lease.keys.remove(key.key.as_slice());
        }
    }

    fn grant(&mut self, id: i64, ttl_seconds: i64, leases_max: usize) -> Result<OpResult, RequestError> {
        if ttl_seconds > TTL_SECONDS_MAX {
            return Err(RequestError::TtlTooLarge);
        }
        if id == 0 || self.leases.contains_key(&id) {
            return Err(RequestError::LeaseExists);
        }
        if self.leases.len() >= leases_max {
            return Err(RequestError::NoSpace);
        }
        let ttl_seconds = ttl_seconds.max(1);
        self.leases.insert(id, Lease { ttl_seconds, keys: BTreeSet::new() });
        Ok(OpResult::Granted { id, ttl_seconds })
    }

    fn revoke(&mut self, id: i64) -> Result<OpResult, RequestError> {
        let lease = self.leases.remove(&id).ok_or(RequestError::LeaseNotFound)?;
        let revision = self.revision + 1;
        for key in &lease.keys {
            if let Some(key) = self.keys.get(key.0.as_slice()).cloned() {
                self.remove(&key, revision);
                self.revision = revision;
            }
        }
        Ok(OpResult::Revoked)
    }

    fn compact(&mut self, revision: i64) -> Result<OpResult, RequestError> {
        if revision > self.revision {
            return Err(RequestError::FutureRevision);
        }
        if revision <= self.history.compacted() {
            return Err(RequestError::Compacted);
        }
        self.history.discard_before(revision);
        Ok(OpResult::Compacted)
    }

    /// Returns the changes from revision `from` on, in order. Stops after `at_most` changes, but never splits a
    /// revision.
    ///
    /// # Errors
    ///
    /// [`RequestError::Compacted`] if some of the changes have been discarded.
    pub fn changes(&self, from: i64, at_most: usize) -> Result<Vec<Change>, RequestError> {
        self.history.since(from, at_most)
    }
}

fn cost(key: &KeyValue) -> usize {
    key.key.len() + key.value.len() + KEY_OVERHEAD_BYTES
}

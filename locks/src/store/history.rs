//! The bounded change history, for watchers and for reads at past revisions. The oldest changes are discarded first.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::cost;
use crate::kv::{KeyValue, RequestError};

/// The maximum number of changes in the history.
pub const CHANGES_MAX: usize = 10_000;
/// The maximum size of the default key space's history, in bytes.
pub const HISTORY_BYTES_MAX: usize = 16 << 20;

/// A write or deletion of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub revision: i64,
    /// The new version, or `None` for a deletion.
    pub key: Option<Arc<KeyValue>>,
    /// The previous version, or `None` if the key did not exist.
    pub previous: Option<Arc<KeyValue>>,
}

impl Change {
    /// The key's name.
    pub fn name(&self) -> &[u8] {
        self.key.as_ref().or(self.previous.as_ref()).map_or(&[], |key| key.key.as_slice())
    }

    pub(super) fn cost(&self) -> usize {
        [&self.key, &self.previous].into_iter().flatten().map(|key| cost(key)).sum()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    changes: VecDeque<Change>,
    bytes: usize,
    /// Changes before this revision have been discarded.
    compacted: i64,
}

impl History {
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    pub fn last_revision(&self) -> Option<i64> {
        self.changes.back().map(|change| change.revision)
    }

    pub fn push(&mut self, change: Change) {
        self.bytes += change.cost();
        self.changes.push_back(change);
    }

    /// Discards the changes before this revision.
    pub fn discard_before(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
        while let Some(oldest) = self.changes.front().filter(|oldest| oldest.revision < revision) {
            self.bytes -= oldest.cost();
            self.changes.pop_front();
        }
    }

    /// Enforces the size limits by discarding whole revisions. The newest revision is kept whatever its size, so that a
    /// watcher that is up to date never misses it.
    pub fn trim(&mut self, bytes_max: usize) {
        while self.changes.len() > CHANGES_MAX || self.bytes > bytes_max {
            let Some(oldest) = self.changes.front().map(|oldest| oldest.revision) else { return };
            let Some(next) = self.changes.iter().map(|change| change.revision).find(|one| *one > oldest) else {
                return;
            };
            self.discard_before(next);
        }
    }

    pub fn since(&self, from: i64, at_most: usize) -> Result<Vec<Change>, RequestError> {
        if from < self.compacted {
            return Err(RequestError::Compacted);
        }
        let first = self.changes.partition_point(|change| change.revision < from);
        let mut found: Vec<Change> = Vec::new();
        for change in self.changes.range(first..) {
            let is_next = found.last().is_some_and(|last| last.revision < change.revision);
            if is_next && found.len() >= at_most {
                break;
            }
            found.push(change.clone());
        }
        Ok(found)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Iterates over the changes after this revision, newest first.
    pub fn back_to(&self, revision: i64) -> impl Iterator<Item = &Change> {
        self.changes.iter().rev().take_while(move |change| change.revision > revision)
    }
}

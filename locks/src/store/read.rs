//! Range reads, at the latest or a past revision.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::Store;
use crate::kv::{Applied, By, Found, KeyValue, OpResult, Order, Range, RequestError, Span};

impl Store {
    /// Reads a range of keys.
    pub fn range(&self, range: &Range) -> Result<Applied, RequestError> {
        self.check_range(range)?;
        Ok(Applied { revision: self.revision, answer: OpResult::Range(self.find(range, self.revision)) })
    }

    /// Reads one key at the latest revision.
    #[doc(hidden)]
    pub fn latest(&self, key: &str) -> Option<Arc<KeyValue>> {
        self.keys.get(key.as_bytes()).cloned()
    }

    /// Iterates over the keys of a span, in order.
    pub(super) fn within<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = &'a Arc<KeyValue>> {
        let key = span.key.as_slice();
        let end = match span.end.as_slice() {
            [] => Bound::Included(key),
            [0] => Bound::Unbounded,
            // A span that ends before its start is empty.
            end => Bound::Excluded(end.max(key)),
        };
        self.keys.range::<[u8], _>((Bound::Included(key), end)).map(|(_, key)| key)
    }

    /// Evaluates a validated range. Inside a transaction, `now` is the new revision, whose changes are visible.
    pub(super) fn find(&self, range: &Range, now: i64) -> Found {
        let all: Vec<Arc<KeyValue>> = if range.revision > 0 && range.revision < now {
            self.within_at(&range.span, range.revision)
        } else {
            self.within(&range.span).cloned().collect()
        };
        let bounds = |of: i64, min: i64, max: i64| (min == 0 || of >= min) && (max == 0 || of <= max);
        let count = all.len() as i64;
        if range.count_only {
            return Found { keys: Vec::new(), count, more: false };
        }
        let mut keys: Vec<Arc<KeyValue>> = all;
        keys.retain(|key| {
            bounds(key.mod_revision, range.modified_min, range.modified_max)
                && bounds(key.create_revision, range.created_min, range.created_max)
        });
        sort(&mut keys, range.by, range.order);
        let more = range.limit > 0 && keys.len() as i64 > range.limit;
        if more {
            keys.truncate(range.limit as usize);
        }
        if range.keys_only {
            let bare = |key: &Arc<KeyValue>| Arc::new(KeyValue { value: Vec::new(), ..key.as_ref().clone() });
            keys = keys.iter().map(bare).collect();
        }
        Found { keys, count, more }
    }

    /// Returns the keys of a span at a past revision, by undoing later changes, newest first.
    fn within_at(&self, span: &Span, revision: i64) -> Vec<Arc<KeyValue>> {
        let mut keys: BTreeMap<Cow<'_, [u8]>, Arc<KeyValue>> =
            self.within(span).map(|key| (Cow::Borrowed(key.key.as_slice()), key.clone())).collect();
        for change in self.history.back_to(revision).filter(|change| span.contains(change.name())) {
            match &change.previous {
                Some(previous) => drop(keys.insert(Cow::Borrowed(change.name()), previous.clone())),
                None => drop(keys.remove(change.name())),
            }
        }
        keys.into_values().collect()
    }
}

/// Sorts keys that are in key order. As in etcd, ties stay in ascending key order in both directions.
fn sort(keys: &mut [Arc<KeyValue>], by: By, order: Order) {
    if order != Order::Descending && by == By::Key {
        return;
    }
    keys.sort_by(|one, two| {
        let ascending = match by {
            By::Key => one.key.cmp(&two.key),
            By::Version => one.version.cmp(&two.version),
            By::Created => one.create_revision.cmp(&two.create_revision),
            By::Modified => one.mod_revision.cmp(&two.mod_revision),
            By::Value => one.value.cmp(&two.value),
        };
        if order == Order::Descending { ascending.reverse() } else { ascending }
    });
}

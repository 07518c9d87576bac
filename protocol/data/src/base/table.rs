//! An ordered copy-on-write map. Clones share their key set as a whole, and their values in small chunks.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::{Arc, OnceLock, Weak};

use crate::base::chunks::{Alike, Chunks};

#[derive(Clone, Debug)]
pub struct Table<K, V> {
    /// Maps each key to its row. A key's row may be empty (see [`Table::like`]).
    index: Arc<Index<K>>,
    rows: Chunks<Option<V>>,
    /// Rows that are assigned to no key.
    free: Vec<u32>,
    /// The number of non-empty rows.
    len: usize,
}

/// Maps keys to rows. Clones that insert the same new key go on sharing one index, through `next`.
#[derive(Debug)]
struct Index<K> {
    rows: BTreeMap<K, u32>,
    pack: Option<Pack<K>>,
    /// The rows of the keys that `pack` accepts, once more.
    packed: BTreeMap<PackedKey, u32>,
    next: OnceLock<(K, u32, Weak<Self>)>,
}

/// A short key in a form that is compared without following pointers.
pub(crate) type PackedKey = [u64; 5];
/// Packs a key unless it is too long. Different keys must have different results.
type Pack<K> = fn(&K) -> Option<PackedKey>;

impl<K: Ord> Index<K> {
    fn packed(&self, key: &K) -> Option<PackedKey> {
        self.pack?(key)
    }

    fn row(&self, key: &K) -> Option<usize> {
        let at = self.packed(key).map_or_else(|| self.rows.get(key), |packed| self.packed.get(&packed));
        at.map(|at| *at as usize)
    }
}

impl<K: Ord + Clone> Index<K> {
    fn insert(&mut self, key: &K, at: u32) {
        self.next.take();
        self.rows.insert(key.clone(), at);
        self.packed.extend(self.packed(key).map(|packed| (packed, at)));
    }

    fn remove(&mut self, key: &K) {
        self.next.take();
        self.rows.remove(key);
        self.packed(key).map(|packed| self.packed.remove(&packed));
    }

    /// Assigns row `at` to `key`.
    fn add(this: &mut Arc<Self>, key: &K, at: u32) {
        if let Some(alone) = Arc::get_mut(this) {
            return alone.insert(key, at);
        }
        let known = this.next.get().filter(|(next, row, _)| next == key && *row == at);
        if let Some(next) = known.and_then(|(.., next)| next.upgrade()) {
            *this = next;
            return;
        }
        let mut next = Self::clone(this);
        next.insert(key, at);
        let next = Arc::new(next);
        // Only the first insertion is cached. A clone that inserts a different key gets its own index.
        this.next.get_or_init(|| (key.clone(), at, Arc::downgrade(&next)));
        *this = next;
    }
}

impl<K: Clone> Clone for Index<K> {
    fn clone(&self) -> Self {
        Self { rows: self.rows.clone(), pack: self.pack, packed: self.packed.clone(), next: OnceLock::new() }
    }
}

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), pack: None, packed: BTreeMap::new(), next: OnceLock::new() }
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { index: Arc::default(), rows: Chunks::default(), free: Vec::new(), len: 0 }
    }
}

impl<K: Ord, V> Table<K, V> {
    /// Creates a table that looks up short keys in their packed form, which avoids most cache misses.
    #[doc(hidden)]
    pub fn with_packed_keys(pack: Pack<K>) -> Self {
        Self { index: Arc::new(Index { pack: Some(pack), ..Index::default() }), ..Self::default() }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows[self.index.row(key)?].as_ref()
    }

    pub fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        let (key, at) = self.index.rows.get_key_value(key)?;
        Some((key, self.rows[*at as usize].as_ref()?))
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Iterates in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.range(..)
    }

    pub fn range(&self, keys: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.index.rows.range(keys).filter_map(|(key, at)| Some((key, self.rows[*at as usize].as_ref()?)))
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// Creates an empty table that shares the key index of `other`, for a table that will get the same keys.
    pub fn like<W>(other: &Table<K, W>) -> Self {
        let rows = (0..other.rows.len()).map(|_| None).collect();
        Self { index: other.index.clone(), rows, free: other.free.clone(), len: 0 }
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let at = self.index.row(key)?;
        // Check first, so that a miss does not copy the chunk.
        self.rows[at].as_ref()?;
        self.rows[at].as_mut()
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let at = self.row(&key);
        let before = self.rows[at].replace(value);
        self.len += usize::from(before.is_none());
        before
    }

    /// Returns the value for `key`, inserting `new()` if there is none.
    pub fn entry(&mut self, key: &K, new: impl FnOnce() -> V) -> &mut V {
        let at = self.row(key);
        let row = &mut self.rows[at];
        self.len += usize::from(row.is_none());
        row.get_or_insert_with(new)
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.index.row(key)?;
        Arc::make_mut(&mut self.index).remove(key);
        self.free.push(at as u32);
        let removed = self.rows[at].take();
        self.len -= usize::from(removed.is_some());
        removed
    }

    /// Returns the row for `key`, assigning one if necessary.
    fn row(&mut self, key: &K) -> usize {
        if let Some(at) = self.index.row(key) {
            return at;
        }
        let at = self.free.pop().unwrap_or_else(|| {
            self.rows.push(None);
            self.rows.len() as u32 - 1
        });
        Index::add(&mut self.index, key, at);
        at as usize
    }
}

impl<K: Ord + Clone, V: Alike> Table<K, V> {
    /// Shares memory with `other`: the key index if the key sets are equal, and in that case also the equal values.
    pub fn share(&mut self, other: &Self) {
        if !Arc::ptr_eq(&self.index, &other.index) {
            if !self.index.rows.keys().eq(other.index.rows.keys()) {
                return;
            }
            let mut rows: Vec<Option<V>> = vec![None; other.rows.len()];
            for (key, at) in other.index.rows.iter() {
                rows[*at as usize] = self.get(key).cloned();
            }
            self.rows = rows.into_iter().collect();
            (self.index, self.free) = (other.index.clone(), other.free.clone());
        }
        self.rows.share(&other.rows);
    }
}

impl<K: Ord, V> std::ops::Index<&K> for Table<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is in the table")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// A table behaves like a `BTreeMap` under any sequence of operations, and sharing does not change its
        /// contents.
        #[test]
        fn a_table_behaves_like_a_map(steps in prop::collection::vec((0u8..4, 0u8..40, any::<u16>().prop_map(Arc::new)), 0..200)) {
            let pack = |key: &u8| (*key < 25).then(|| [u64::from(!key); 5]);
            let mut tables = [Table::default(), Table::with_packed_keys(pack)];
            let mut maps = [BTreeMap::new(), BTreeMap::new()];
            for (what, key, value) in steps {
                let at = usize::from(*value % 2);
                let (table, map) = (&mut tables[at], &mut maps[at]);
                match what {
                    0 => prop_assert_eq!(table.insert(key, value.clone()), map.insert(key, value)),
                    1 => prop_assert_eq!(table.remove(&key), map.remove(&key)),
                    2 => prop_assert_eq!(table.entry(&key, || value.clone()), map.entry(key).or_insert(value)),
                    _ => {
                        let (one, two) = tables.split_at_mut(1);
                        one[0].share(&two[0]);
                    }
                }
                for (table, map) in tables.iter().zip(&maps) {
                    prop_assert!(table.iter().eq(map.iter()) && table.len() == map.len());
                    prop_assert_eq!(table.get(&key), map.get(&key));
                    prop_assert!(table.range(10..20).rev().eq(map.range(10..20).rev()));
                }
            }
        }
    }

    #[test]
    fn a_table_like_another_is_empty_and_shares_its_keys() {
        let mut one = Table::default();
        one.insert("a", 1);
        one.insert("b", 2);
        let mut other: Table<&str, i32> = Table::like(&one);
        assert_eq!((other.len(), other.get(&"a"), other.keys().count()), (0, None, 0));
        other.insert("a", 1);
        assert!(Arc::ptr_eq(&one.index, &other.index) && other.iter().eq([(&"a", &1)]));
    }
}

//! The stores of the other key spaces, which the default store holds.
//!
//! A key space is created by its first successful operation. Until then it reads as an empty store.

use std::borrow::Cow;

use super::{EPOCH_STRIDE, Store};
use crate::KeySpace;
use crate::kv::{Applied, Op, RequestError};

impl Store {
    /// The store of a key space.
    pub fn space(&self, space: &KeySpace) -> Cow<'_, Store> {
        let found = if space.is_default() { Some(self) } else { self.spaces.get(space) };
        found.map_or_else(|| Cow::Owned(self.blank_space()), Cow::Borrowed)
    }

    /// Whether a key space other than the default one has been created, and not removed since.
    pub fn has_space(&self, space: &KeySpace) -> bool {
        self.spaces.contains_key(space)
    }

    /// Iterates over the key spaces other than the default one.
    pub fn spaces(&self) -> impl Iterator<Item = (&KeySpace, &Store)> {
        self.spaces.iter()
    }

    /// Sums a measure over all key spaces.
    pub(crate) fn total(&self, measure: impl Fn(&Store) -> usize) -> usize {
        measure(self) + self.spaces.values().map(&measure).sum::<usize>()
    }

    pub(super) fn apply_in(&mut self, space: &KeySpace, op: &Op) -> Result<Applied, RequestError> {
        let limits = self.limits(space);
        if space.is_default() {
            return self.apply_within(op, limits);
        }
        if let Some(store) = self.spaces.get_mut(space) {
            return store.apply_within(op, limits);
        }
        let mut store = self.blank_space();
        let applied = store.apply_within(op, limits)?;
        self.spaces.insert(space.clone(), store);
        Ok(applied)
    }

    /// A restore or a forced new group can lose a whole key space. Its fencing tokens must still grow, so it then starts
    /// at the revision of the default store, which is above all lost ones.
    fn blank_space(&self) -> Store {
        let mut store = Store::default();
        if self.revision >= EPOCH_STRIDE {
            store.revision = self.revision;
            store.history.discard_before(self.revision / EPOCH_STRIDE * EPOCH_STRIDE);
        }
        store
    }

    /// The highest revision of any key space.
    pub(super) fn highest_revision(&self) -> i64 {
        self.spaces.values().map(Store::revision).fold(self.revision, i64::max)
    }

    /// Moves every key space to a higher revision, and discards its history.
    pub(super) fn jump_to(&mut self, revision: i64) {
        self.revision = revision;
        self.history.discard_before(revision);
        self.spaces.values_mut().for_each(|store| store.jump_to(revision));
    }
}

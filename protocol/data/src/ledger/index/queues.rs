//! The queue of pending services, divided by namespace.

use std::collections::{BTreeMap, BTreeSet};

use super::Queued;

/// The entries of [`super::LedgerIndex::queue`] by namespace. A namespace without entries is absent.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct NamespaceQueues(BTreeMap<String, BTreeSet<Queued>>);

impl NamespaceQueues {
    pub fn insert(&mut self, entry: &Queued) {
        self.0.entry(entry.1.namespace.clone()).or_default().insert(entry.clone());
    }

    pub fn remove(&mut self, entry: &Queued) {
        let namespace = &entry.1.namespace;
        if self.0.get_mut(namespace).is_some_and(|queue| queue.remove(entry) && queue.is_empty()) {
            self.0.remove(namespace);
        }
    }

    #[cfg(debug_assertions)]
    pub(super) fn contains(&self, entry: &Queued) -> bool {
        self.0.get(&entry.1.namespace).is_some_and(|queue| queue.contains(entry))
    }

    /// The namespaces that have pending services.
    pub fn namespaces(&self) -> impl ExactSizeIterator<Item = &String> {
        self.0.keys()
    }

    /// The last pending service of a namespace.
    pub fn last_of(&self, namespace: &str) -> Option<&Queued> {
        self.0.get(namespace)?.last()
    }

    /// The pending services of a namespace, in queue order.
    pub fn of(&self, namespace: &str) -> impl Iterator<Item = &Queued> + use<'_> {
        self.0.get(namespace).into_iter().flatten()
    }
}

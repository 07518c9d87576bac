//! The index of namespaces.
//!
//! Each peer that changes a namespace writes a record with all its settings. The record with the highest incarnation
//! wins, then the highest version, then the highest owner. A removal raises the incarnation, so it wins over
//! concurrent changes.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use crate::base::ids::PeerId;
use crate::model::app::NAMESPACE;
use crate::model::namespace::Namespace;

static DEFAULT: LazyLock<Namespace> = LazyLock::new(|| Namespace::new(NAMESPACE));

/// The value of a `namespace` record. Its key is the namespace's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRecord {
    pub namespace: Namespace,
    /// One more than the highest version that the owner had seen.
    pub version: u64,
    #[serde(default)]
    pub removed: bool,
}

/// All namespaces in the ledger. The default namespace exists without a record.
#[derive(Clone, Debug, Default)]
pub struct Namespaces {
    records: BTreeMap<String, BTreeMap<PeerId, Arc<NamespaceRecord>>>,
    /// The winning record of each name.
    current: BTreeMap<String, Arc<NamespaceRecord>>,
}

impl Namespaces {
    /// Indexes a record, or removes it if `record` is `None`.
    pub fn apply(&mut self, owner: PeerId, name: &str, record: Option<NamespaceRecord>) {
        let all = self.records.entry(name.into()).or_default();
        match record {
            Some(record) => all.insert(owner, Arc::new(record)),
            None => all.remove(&owner),
        };
        match all.iter().max_by_key(|(owner, record)| (record.namespace.incarnation, record.version, **owner)) {
            Some((_, winner)) => drop(self.current.insert(name.into(), winner.clone())),
            None => drop((self.current.remove(name), self.records.remove(name))),
        }
    }

    /// The winning record of a name, which may be a removal.
    pub fn record(&self, name: &str) -> Option<&NamespaceRecord> {
        self.current.get(name).map(Arc::as_ref)
    }

    /// The winning records of all names, including removals.
    pub fn records(&self) -> impl Iterator<Item = &NamespaceRecord> {
        self.current.values().map(Arc::as_ref)
    }

    /// A namespace that exists.
    pub fn get(&self, name: &str) -> Option<&Namespace> {
        let recorded = self.record(name).filter(|record| !record.removed).map(|record| &record.namespace);
        recorded.or_else(|| (name == NAMESPACE).then(|| &*DEFAULT))
    }

    /// The namespaces that exist: the default one, then the others by name.
    pub fn iter(&self) -> impl Iterator<Item = &Namespace> {
        let others = self.records().filter(|record| !record.removed && record.namespace.name != NAMESPACE);
        self.get(NAMESPACE).into_iter().chain(others.map(|record| &record.namespace))
    }

    /// Whether no namespace has ever been created or changed.
    pub fn is_single(&self) -> bool {
        self.current.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_wins_over_concurrent_changes_in_any_order() {
        let record = |incarnation, version, removed| {
            Some(NamespaceRecord { namespace: Namespace { incarnation, ..Namespace::new("team") }, version, removed })
        };
        let mut writes = [(1, record(0, 7, false)), (2, record(1, 2, true))];
        for _ in 0..2 {
            let mut namespaces = Namespaces::default();
            writes.iter().for_each(|(owner, record)| namespaces.apply(PeerId([*owner; 32]), "team", record.clone()));
            assert_eq!(namespaces.iter().map(|namespace| &namespace.name).collect::<Vec<_>>(), ["default"]);
            namespaces.apply(PeerId([0; 32]), "team", record(1, 3, false));
            assert_eq!(namespaces.get("team").map(|namespace| namespace.incarnation), Some(1));
            writes.reverse();
        }
    }
}

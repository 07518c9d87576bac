//! The change records of each app.
//!
//! A set takes 650 bytes for one entry. Most single runs have one change, so a separate table holds those.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::LedgerIndex;
use crate::base::ids::{AppId, PeerId};
use crate::ledger::record::{Kind, RecordKey};

impl LedgerIndex {
    /// Adds a change record. Returns `false` if it was there already.
    #[doc(hidden)]
    pub fn add_change(&mut self, app: &AppId, owner: PeerId, key: RecordKey) -> bool {
        let change = (owner, key);
        match self.only_changes.get(app) {
            Some(only) if **only == change => false,
            None if app.is_drawn() && !self.changes.contains_key(app) => {
                self.only_changes.entry(app, || Arc::new(change));
                true
            }
            _ => {
                let changes = Arc::make_mut(self.changes.entry(app, Arc::default));
                changes.extend(self.only_changes.remove(app).map(Arc::unwrap_or_clone));
                changes.insert(change)
            }
        }
    }

    /// Removes a change record.
    pub fn no_change(&mut self, app: &AppId, owner: PeerId, key: &RecordKey) {
        let change = (owner, key.clone());
        if self.only_changes.get(app).is_some_and(|only| **only == change) {
            self.only_changes.remove(app);
        }
        let Some(changes) = self.changes.get_mut(app).map(Arc::make_mut) else { return };
        changes.remove(&change);
        if changes.is_empty() {
            self.changes.remove(app);
        }
    }

    /// The change records of an app.
    pub fn changes_of(&self, app: &AppId) -> impl Iterator<Item = &(PeerId, RecordKey)> + use<'_> {
        let several = self.changes.get(app).into_iter().flat_map(|changes| changes.iter());
        self.only_changes.get(app).map(Arc::as_ref).into_iter().chain(several)
    }

    /// The change records of all apps in a namespace.
    #[doc(hidden)]
    pub fn changes_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a (PeerId, RecordKey)> {
        let only = self.only_changes.iter().filter(move |(app, _)| app.namespace == namespace);
        let several = self.changes.iter().filter(move |(app, _)| app.namespace == namespace);
        only.map(|(_, only)| only.as_ref()).chain(several.flat_map(|(_, changes)| changes.iter()))
    }

    /// Whether any peer has a change record with this key for the app.
    #[doc(hidden)]
    pub fn has_change(&self, app: &AppId, key: &RecordKey) -> bool {
        self.only_changes.get(app).is_some_and(|only| only.1 == *key)
            || self.changes.get(app).is_some_and(|changes| has_key(changes, key))
    }
}

/// The changes are sorted by owner, so there is one lookup for each.
fn has_key(changes: &BTreeSet<(PeerId, RecordKey)>, key: &RecordKey) -> bool {
    let after = RecordKey { kind: Kind(u8::MAX), id: "".into() };
    let next_owner = |owner: &PeerId| changes.range((*owner, after.clone())..).next().map(|(owner, _)| *owner);
    let mut owners = std::iter::successors(changes.first().map(|(owner, _)| *owner), next_owner);
    owners.any(|owner| changes.contains(&(owner, key.clone())))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::ids::ChangeId;

    proptest! {
        #[test]
        fn the_changes_of_a_run_behave_like_a_set(steps in prop::collection::vec((any::<bool>(), 0..2u8, 0..2u8), 0..20)) {
            let generation = AppId::draw_generation(&ChangeId([1; 16]));
            let app = AppId { namespace: "team".into(), name: "run".into(), generation };
            let (mut index, mut expected) = (LedgerIndex::new(), BTreeSet::new());
            for (adds, owner, id) in steps {
                let (owner, key) = (PeerId([owner; 32]), RecordKey { kind: Kind::CHANGE, id: id.to_string().into() });
                if adds {
                    prop_assert_eq!(index.add_change(&app, owner, key.clone()), expected.insert((owner, key.clone())));
                } else {
                    index.no_change(&app, owner, &key);
                    expected.remove(&(owner, key.clone()));
                }
                prop_assert!(index.changes_of(&app).eq(&expected) && index.changes_in("team").eq(&expected));
                prop_assert_eq!(index.changes_in("other").count(), 0);
                prop_assert_eq!(index.has_change(&app, &key), expected.iter().any(|(_, held)| *held == key));
            }
        }
    }
}

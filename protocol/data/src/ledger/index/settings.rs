//! The index of settings and reports.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::{LedgerIndex, set_by_owner};
use crate::base::ids::PeerId;
use crate::model::setting::{CLUSTER, Entry, scope_and_name};

/// The records with one key.
pub type Owners = BTreeMap<PeerId, Arc<Entry>>;

/// The records of one kind, by key.
#[derive(Clone, Debug, Default)]
pub struct Entries(BTreeMap<String, Owners>);

impl Entries {
    /// Indexes a record, or removes it if `entry` is `None`.
    pub fn apply(&mut self, owner: PeerId, key: &str, entry: Option<Entry>) {
        set_by_owner(&mut self.0, key.into(), owner, entry.map(Arc::new));
    }

    pub fn get(&self, key: &str) -> Option<&Owners> {
        self.0.get(key)
    }

    /// The keys that start with `prefix`.
    pub fn below<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a str, &'a Owners)> + use<'a> {
        let (from, prefix) = (self.0.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)), prefix.to_owned());
        from.take_while(move |(key, _)| key.starts_with(&prefix)).map(|(key, owners)| (key.as_str(), owners))
    }
}

/// The record of a setting that wins, which may be a removal.
pub fn winner(owners: &Owners) -> Option<(PeerId, &Entry)> {
    let all = owners.iter().map(|(owner, entry)| (*owner, &**entry));
    all.max_by_key(|(owner, entry)| (entry.incarnation, entry.version, entry.at, *owner))
}

impl LedgerIndex {
    /// The incarnation of a scope that exists.
    #[doc(hidden)]
    pub fn incarnation_of(&self, scope: &str) -> Option<u32> {
        if scope == CLUSTER { Some(0) } else { self.namespaces.get(scope).map(|namespace| namespace.incarnation) }
    }

    /// Whether an entry has a value, and its namespace still exists.
    #[doc(hidden)]
    pub fn is_in_effect(&self, key: &str, entry: &Entry) -> bool {
        let incarnation = scope_and_name(key).and_then(|(scope, _)| self.incarnation_of(scope));
        entry.value.is_some() && incarnation == Some(entry.incarnation)
    }

    /// The setting with this key, if it is in effect.
    #[doc(hidden)]
    pub fn setting(&self, key: &str) -> Option<&Entry> {
        Some(winner(self.settings.get(key)?)?.1).filter(|entry| self.is_in_effect(key, entry))
    }

    /// The settings in effect whose keys start with `prefix`.
    #[doc(hidden)]
    pub fn settings_below<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a str, &'a Entry)> + use<'a> {
        let winners = self.settings.below(prefix).filter_map(|(key, owners)| Some((key, winner(owners)?.1)));
        winners.filter(|(key, entry)| self.is_in_effect(key, entry))
    }
}

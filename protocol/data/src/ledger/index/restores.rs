//! The index of the restores of whole apps. They are settings whose records are merged instead of replaced.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::LedgerIndex;
use super::settings::winner;
use crate::base::codec::decode;
use crate::model::namespace::unqualify;
use crate::model::restore::Restore;
use crate::model::setting::{Topic, key, scope_and_name};

/// The present restore of each app, by the key of its setting.
#[derive(Clone, Debug, Default)]
pub struct Restores {
    all: BTreeMap<String, Arc<Restore>>,
    /// Those without an end. Only they cost anything when tasks are placed.
    unfinished: BTreeMap<String, Arc<Restore>>,
}

impl Restores {
    /// The number of the last restore with this key. Some of its records may remain after it was forgotten.
    pub fn last_number(&self, key: &str) -> Option<u64> {
        self.all.get(key).map(|restore| restore.number)
    }
}

/// A restore, with the namespace and the name of its app.
pub type NamedRestore<'a> = (&'a str, &'a str, &'a Arc<Restore>);

#[doc(hidden)]
impl LedgerIndex {
    /// Merges the records of a setting again, if it is a restore.
    pub fn merge_restore(&mut self, key: &str) {
        if key.split_once('/').is_none_or(|(topic, _)| topic != Restore::NAME) {
            return;
        }

        let merged = self.settings.get(key).and_then(|owners| {
            let incarnation = winner(owners)?.1.incarnation;
            let current = owners.values().filter(|entry| entry.incarnation == incarnation);
            Restore::merged(current.filter_map(|entry| decode(entry.value.as_deref()?).ok()))
        });

        let restores = Arc::make_mut(&mut self.restores);
        restores.all.remove(key);
        restores.unfinished.remove(key);
        let Some(merged) = merged.map(Arc::new) else { return };
        if merged.end.is_none() {
            restores.unfinished.insert(key.into(), merged.clone());
        }
        restores.all.insert(key.into(), merged);
    }

    /// The last restore of an app, which may have ended.
    pub fn restore_of(&self, namespace: &str, app: &str) -> Option<&Arc<Restore>> {
        if self.restores.all.is_empty() {
            return None;
        }
        let key = key(Restore::NAME, namespace, app);
        self.restores.all.get(&key).filter(|_| self.setting(&key).is_some())
    }

    /// The last restore of each app in all namespaces.
    pub fn last_restores(&self) -> impl Iterator<Item = NamedRestore<'_>> {
        self.restores.all.iter().filter_map(|(key, restore)| self.named_restore(key, restore))
    }

    /// The restores without an end in all namespaces.
    pub fn unfinished_restores(&self) -> impl Iterator<Item = NamedRestore<'_>> {
        self.restores.unfinished.iter().filter_map(|(key, restore)| self.named_restore(key, restore))
    }

    /// The restore that has the volume with this stored name, until it has let go of its app. While it
    /// [holds its volumes](Restore::holds_volumes), no task may use the volume.
    pub fn restore_with_volume(&self, stored: &str) -> Option<NamedRestore<'_>> {
        self.unfinished_restores().find(|(namespace, _, restore)| {
            let (scope, name) = unqualify(stored);
            scope == *namespace && restore.holds_app() && restore.volume(name).is_some()
        })
    }

    fn named_restore<'a>(&'a self, key: &'a str, restore: &'a Arc<Restore>) -> Option<NamedRestore<'a>> {
        let (namespace, app) = scope_and_name(key)?;
        self.setting(key).map(|_| (namespace, app, restore))
    }
}

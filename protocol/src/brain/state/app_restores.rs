//! Tells what the restores of whole apps hold. Without an unfinished restore, each query reads only an empty map.

use std::collections::BTreeSet;

use super::State;
use super::applied::Applied;
use crate::base::ids::AppId;
use crate::model::namespace::qualify;
use crate::model::restore::Restore;
use crate::model::setting::{Topic, scope_and_name};

impl State {
    /// The restore that holds an app.
    pub(crate) fn restore_holding(&self, namespace: &str, app: &str) -> Option<&Restore> {
        let found = self.index.unfinished_restores().find(|(scope, name, _)| *scope == namespace && *name == app);
        found.map(|(.., restore)| &**restore).filter(|restore| restore.holds_app())
    }

    /// Whether an app's own restore keeps all its tasks from starting, including those without a volume.
    pub(crate) fn awaits_restore(&self, app: &AppId) -> bool {
        self.restore_holding(&app.namespace, &app.name).is_some_and(Restore::holds_volumes)
    }

    /// The app whose restore keeps tasks from starting on the volume with this stored name.
    pub(crate) fn app_holding_volume(&self, stored: &str) -> Option<&str> {
        let (_, app, restore) = self.index.restore_with_volume(stored)?;
        restore.holds_volumes().then_some(app)
    }

    /// Merges the records of the setting with this key, if it is a restore. Returns the change of what it holds.
    pub(super) fn read_restore(&mut self, key: &str) -> Option<Applied> {
        key.split_once('/').filter(|(topic, _)| *topic == Restore::NAME)?;

        let before = self.hold_of(key);
        self.index.merge_restore(key);
        let after = self.hold_of(key);
        if before == after {
            return None;
        }

        let (namespace, name) = scope_and_name(key)?;
        let volumes = before.into_iter().chain(after).flat_map(|(_, volumes)| volumes).collect();
        Some(Applied::Restore { app: self.app_named(namespace, name).cloned(), volumes })
    }

    /// Whether the restore with this key holds its volumes, and their stored names. `None` unless it holds its app.
    fn hold_of(&self, key: &str) -> Option<(bool, BTreeSet<String>)> {
        let (namespace, app) = scope_and_name(key)?;
        let restore = self.restore_holding(namespace, app)?;
        let volumes = restore.volumes.iter().map(|volume| qualify(namespace, &volume.name));
        Some((restore.holds_volumes(), volumes.collect()))
    }
}

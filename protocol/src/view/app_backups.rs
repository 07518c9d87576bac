//! Queries for the backup of a whole app: its volumes, and the place of its own repository.

use std::collections::BTreeSet;

use super::View;
use crate::base::ids::PeerId;
use crate::model::backup_target::Target;
use crate::model::namespace::qualify;

impl View<'_> {
    /// The names of the volumes that an app of this namespace mounts, also while it is stopped. Some may not exist.
    pub fn volumes_of_app(&self, name: &str) -> Vec<String> {
        let state = self.brain.state();
        let Some(app) = state.app_named(self.namespace, name) else { return Vec::new() };
        let Some(document) = self.brain.documents().get(app) else { return Vec::new() };
        let services = &document.spec.services;
        let mut names: BTreeSet<String> = BTreeSet::new();
        for service in services.values() {
            let shared = service.container.mounts.names(app);
            names.extend(shared.filter_map(|(stored, _)| self.local_name(&stored).map(String::from)));
        }

        // The findings ask about every app, so only an app that needs the search may pay for it.
        if !services.values().any(|service| service.container.mounts.has_per_replica()) {
            return names.into_iter().collect();
        }

        let index = &self.brain.index().volumes;
        let current = index.iter().map(|(_, volume)| volume).filter(|volume| index.counts(volume));
        for stored in current.map(|volume| &volume.name).chain(index.awaited.iter().map(|volume| &volume.name)) {
            let Some(local) = self.local_name(stored) else { continue };
            let mut per_replica = services.iter().filter(|(_, spec)| spec.container.mounts.has_per_replica());
            if per_replica.any(|(service, spec)| state.mounts_volume((app, service, spec), u32::MAX, stored)) {
                names.insert(local.into());
            }
        }
        names.into_iter().collect()
    }

    /// Whether a volume of this namespace gets backups.
    pub fn gets_backups(&self, volume: &str) -> bool {
        self.backup_destination(&qualify(self.namespace, volume)).is_some()
    }

    /// Whether some volume of an app gets backups, and each such volume has one with its present target and secret.
    pub(super) fn has_backups_of(&self, app: &str) -> bool {
        let mut volumes = self.volumes_of_app(app);
        volumes.retain(|volume| self.gets_backups(volume));
        let has_one = |volume: &String| {
            let stored = qualify(self.namespace, volume);
            self.last_backup(&stored).is_some() && !self.is_backup_outdated(&stored)
        };
        !volumes.is_empty() && volumes.iter().all(has_one)
    }

    /// The target of an app's own repository, and the name of its secret. That is the target of its first volume with
    /// backups, or of the last backup of such a volume if the app is gone, or else the default of the namespace.
    pub fn app_backup_place(&self, app: &str) -> Option<(Target, String)> {
        let volumes = self.volumes_of_app(app);
        let configured = volumes.iter().find_map(|volume| self.backup_destination(&qualify(self.namespace, volume)));
        let recorded = || {
            let prefix = format!("{app}/");
            let records = self.brain.index().volumes.backups.iter();
            let own =
                records.filter_map(|record| self.local_name(&record.name)).filter(|name| name.starts_with(&prefix));
            let source = BTreeSet::from_iter(own).into_iter().find_map(|name| self.backup_source(name))?;
            Some((source.target, source.secret))
        };
        let default = || {
            let policy = self.namespace(self.namespace)?.backup.as_ref()?;
            Some((Target::parse(&policy.to).ok()?, policy.secret.as_ref()?.of(app)))
        };
        configured.or_else(recorded).or_else(default)
    }

    /// The free bytes of the disk with a machine's volumes, as it has last reported them.
    pub fn free_disk_of(&self, machine: &PeerId) -> Option<u64> {
        self.brain.index().vitals.get(machine)?.signed.vitals.volume_disk_free()
    }
}

//! Combines what the deployed apps say about a named volume.
//!
//! A deploy that contradicts another app is refused. A rollback, a partial deploy or a partition can still produce a
//! contradiction, and then the safer value or the first app wins.

use super::State;
use crate::base::ids::{AppId, TaskId};
use crate::model::options::DeclaredVolume;
use crate::model::protection::{BackupPolicy, SnapshotPolicy};
use crate::model::volume::Named;
use crate::model::{AppSpec, ServiceSpec, VolumeOptions};

impl State {
    /// The services of the deployed apps that may mount the volume with this stored name. Single runs and frameworks
    /// set no options of volumes.
    fn deployed_services(&self, stored: &str) -> impl Iterator<Item = (&AppId, &str, &ServiceSpec)> + use<'_> {
        let documents = self.apps_naming_volume(stored).into_iter();
        let documents =
            documents.filter(|(app, document)| !document.deleted && !document.spec.single_run && !app.is_framework());
        documents.flat_map(|(app, document)| {
            document.spec.services.iter().map(move |(name, service)| (app, name.as_str(), service))
        })
    }

    /// The options of the volume with this stored name. `None` if no deployed app mounts it, or only as an external
    /// volume without options.
    pub(crate) fn declared_volume(&self, stored: &str) -> Option<DeclaredVolume> {
        let mut found: Option<DeclaredVolume> = None;
        for (app, name, service) in self.deployed_services(stored) {
            let mounts = &service.container.mounts;
            for mount in &mounts.volumes {
                let is_it = |named: &&Named| self.is_named((app, name, service), named, stored);
                let Some(named) = mount.name.as_ref().filter(is_it) else { continue };
                let size = mounts.sizes.get(&mount.path);
                let mut stated = service.options().volume(&mount.path);
                // To accept a finding says nothing about the volume's storage.
                stated.accept.clear();
                if named.is_external() && stated == VolumeOptions::default() && size.is_none() {
                    continue;
                }
                let DeclaredVolume { options, size: largest, backup_by, .. } = found.get_or_insert_default();
                *largest = size.copied().unwrap_or(0).max(*largest);
                options.copies = options.copies.max(stated.copies);
                options.min_copies = options.min_copies.max(stated.min_copies.min(stated.copies));
                options.sync_always |= stated.sync_always && stated.copies > 0;
                if options.snapshots.is_none() {
                    options.snapshots = stated.snapshots.map(SnapshotPolicy::with_defaults);
                }
                if options.backup.is_none() && stated.backup.is_some() {
                    (options.backup, *backup_by) = (stated.backup, Some((app.clone(), name.into())));
                }
            }
        }
        found
    }

    /// Whether a name in a service stands for the volume with this stored name, for any number of replicas.
    pub(crate) fn is_named(
        &self,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        named: &Named,
        stored: &str,
    ) -> bool {
        if !named.is_template() {
            return named.stored(app) == stored;
        }
        let holder = self.index.volumes.holder(stored, |peer| self.index.departed.contains_key(peer));
        let machine = holder.map(|(peer, _)| self.machine_name(&peer)).unwrap_or_default();
        self.slots_mounting((app, name, service), u32::MAX, stored).into_iter().any(|slot| {
            let task = TaskId { app: app.clone(), service: name.into(), slot };
            named.filled(&task, &machine).stored(app) == stored
        })
    }

    /// Returns an error message if a spec and another app give a shared volume different options.
    pub(crate) fn volume_options_clash(&self, app: &AppId, spec: &AppSpec) -> Option<String> {
        let own = spec.services.values().flat_map(ServiceSpec::volumes_with_options);
        own.filter(|(named, _)| matches!(named, Named::Shared { .. })).find_map(|(named, options)| {
            let mut others = self.deployed_services(&named.stored(app)).filter(|(other, ..)| other.name != app.name);
            others.find_map(|(other, _, service)| {
                let mut same = service.volumes_with_options().filter(|(its, _)| its.stored(other) == named.stored(app));
                let keys = same.find_map(|(_, theirs)| contradiction((app, options), (other, theirs)))?;
                Some(format!(
                    "volume {} is shared with app {}, which sets other values for {keys}; set them in only one app",
                    named.name(),
                    other.name
                ))
            })
        })
    }
}

/// The keys to which two apps give different values. An app that does not set them accepts those of the other.
fn contradiction(one: (&AppId, &VolumeOptions), other: (&AppId, &VolumeOptions)) -> Option<&'static str> {
    fn differ<T: PartialEq>([one, other]: [Option<T>; 2]) -> bool {
        one.is_some() && other.is_some() && one != other
    }
    let both = [one, other];
    let copies = both.map(|(_, one)| (one.copies > 0).then_some((one.copies, one.min_copies.max(1), one.sync_always)));
    let snapshots = both.map(|(_, one)| one.snapshots.clone().map(SnapshotPolicy::with_defaults));
    let backups = both.map(|(app, one)| {
        let policy = one.backup.as_ref()?;
        Some((
            build!(BackupPolicy { secret: None, ..policy.clone() }),
            policy.secret.as_ref().map(|name| name.stored(app)),
        ))
    });
    [(differ(copies), "copies, min_copies or sync"), (differ(snapshots), "snapshots"), (differ(backups), "backup")]
        .into_iter()
        .find_map(|(differs, keys)| differs.then_some(keys))
}

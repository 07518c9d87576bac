//! Queries about the secrets of backups: which repositories each one opens, and which version of it a result proves.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::is_lasting;
use super::{BackupSource, Reach, View};
use crate::model::backup_record::{AppRepository, BackupAccess, Success};
use crate::model::backup_target::Target;
use crate::model::namespace::qualify;
use crate::model::protection::BackupPolicy;
use crate::model::secret::SETTING_PREFIX;
use crate::model::volume::Named;
use crate::model::{AppSpec, ServiceSpec};

/// How long a rotation delays the backups that try its new value. One that has left a repository out never ends.
const ROTATION_MS: u64 = 10 * 60_000;

/// A restic repository that a secret opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repository {
    pub target: Target,
    pub location: Target,
    /// The machine that last wrote to it.
    pub machine: Option<String>,
    /// Whether the ledger knows of a backup in it. Otherwise it need not exist.
    pub has_backups: bool,
    /// Whether the settings name another secret by now, with which no backup has succeeded yet.
    pub has_other_secret: bool,
}

/// A target and a secret that some volumes would get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupUse {
    pub target: Target,
    /// The name of the secret in the namespace.
    pub secret: String,
    /// Their repositories with backups that another secret has opened so far.
    pub taken_over: Vec<Repository>,
}

impl Repository {
    fn new(target: Target, stored: &str, machine: Option<String>, has_backups: bool) -> Self {
        Self { location: target.of_volume(stored), target, machine, has_backups, has_other_secret: false }
    }
}

impl View<'_> {
    /// The repositories of volumes and apps that use a secret of this namespace. Those with backups come first.
    pub fn repositories_of_secret(&self, secret: &str) -> Vec<Repository> {
        let mut found = self.volume_repositories(secret);
        // Most secrets have nothing to do with backups, and must not pay for a search of all apps.
        let is_used = !found.is_empty() || self.default_target_of_secret(secret).is_some();
        found.extend(self.recorded_app_repositories(secret));
        if is_used {
            found.extend(self.possible_app_repositories(secret));
        }

        let mut by_location: BTreeMap<String, Repository> = BTreeMap::new();
        for repository in found {
            // The entry with backups precedes any other of the same repository.
            by_location.entry(repository.location.to_string()).or_insert(repository);
        }
        let (mut all, possible): (Vec<_>, Vec<_>) = by_location.into_values().partition(|entry| entry.has_backups);
        all.extend(possible);
        all
    }

    fn volume_repositories(&self, secret: &str) -> Vec<Repository> {
        let index = &self.brain.index().volumes;
        let recorded = index.backups.iter().map(|record| &record.name);
        let existing = index.iter().map(|(_, volume)| &volume.name);
        let awaited = index.awaited.iter().map(|volume| &volume.name);
        let names: BTreeSet<&String> = recorded.chain(existing).chain(awaited).collect();

        let mut all = Vec::new();
        for stored in names {
            let Some(name) = self.local_name(stored) else { continue };
            if let Some(success) = self.last_backup(stored)
                && let Some(source) = self.backup_source(name)
                && (source.secret == secret || success.stored.secret == secret)
            {
                let has_other_secret = source.secret != secret;
                all.push(Repository {
                    has_other_secret,
                    ..Repository::new(source.target, stored, source.machine, true)
                });
            }
            // A first backup that is running or has failed may have created its repository.
            if let Some((target, configured)) = self.backup_destination(stored)
                && configured == secret
            {
                all.push(Repository::new(target, stored, self.last_backup_attempt_by(stored), false));
            }
        }
        all
    }

    fn app_repository(&self, app: &str, target: Target, machine: Option<String>, has_backups: bool) -> Repository {
        let stored = qualify(self.namespace, &format!("{app}/{}", AppRepository::NAME_IN_APP));
        Repository::new(target, &stored, machine, has_backups)
    }

    fn recorded_app_repositories(&self, secret: &str) -> Vec<Repository> {
        let mut all = Vec::new();
        for setting in self.settings_in::<AppRepository>(self.namespace) {
            let Ok(target) = Target::parse(&setting.value.to) else { continue };
            let current = match self.app_backup_place(&setting.name) {
                // The secret may have a new name.
                Some((configured, name)) if configured == target => name,
                _ => setting.value.secret,
            };
            if current == secret {
                all.push(self.app_repository(&setting.name, target, Some(setting.value.machine), true));
            }
        }
        all
    }

    /// Older peers record no backup of an app, so any app may have one, even after its removal.
    fn possible_app_repositories(&self, secret: &str) -> Vec<Repository> {
        let deployed = self.apps_within(Reach::Namespace).filter(|(_, document)| is_lasting(document));
        let mut apps: BTreeMap<&str, Option<String>> = deployed.map(|(app, _)| (app.name.as_str(), None)).collect();
        for record in self.brain.index().volumes.backups.iter() {
            if let Some((app, _)) = self.local_name(&record.name).and_then(|name| name.split_once('/'))
                && let Some(success) = self.last_backup(&record.name)
            {
                apps.entry(app).or_default().get_or_insert_with(|| success.machine.clone());
            }
        }

        let mut all = Vec::new();
        for (app, machine) in apps {
            if let Some((target, name)) = self.app_backup_place(app)
                && name == secret
            {
                all.push(self.app_repository(app, target, machine, false));
            }
        }
        all
    }

    /// The target of this namespace's default backup, if that uses the secret.
    pub fn default_target_of_secret(&self, secret: &str) -> Option<Target> {
        let policy = self.namespace(self.namespace)?.backup.as_ref()?;
        if policy.secret.as_ref()?.name() != secret {
            return None;
        }
        Target::parse(&policy.to).ok()
    }

    /// The backups that the volumes of an app would get if it had this spec.
    pub fn backup_uses(&self, app: &str, spec: &AppSpec) -> Vec<BackupUse> {
        let default = self.namespace(self.namespace).and_then(|namespace| namespace.backup.as_ref());
        let mut all = Vec::new();
        for (service_name, service) in &spec.services {
            for mount in &service.container.mounts.volumes {
                let Some(named) = &mount.name else { continue };
                let options = service.options().volume(&mount.path);
                let Some(policy) = BackupPolicy::effective(options.backup.as_ref(), default) else { continue };
                let (Ok(target), Some(secret)) = (Target::parse(&policy.to), policy.secret) else { continue };
                let secret = secret.of(app);

                // Without settings of its own, a shared volume may have those of another app.
                let is_decided = options.backup.is_some() || matches!(named, Named::Own(_));
                let volumes =
                    if is_decided { self.volumes_named(app, service_name, service, named) } else { Vec::new() };
                let taken_over =
                    volumes.iter().filter_map(|volume| self.taken_over(volume, &target, &secret)).collect();
                let backup = BackupUse { target, secret, taken_over };
                if !all.contains(&backup) {
                    all.push(backup);
                }
            }
        }
        all
    }

    /// The backups that the volumes without settings of their own would get if this namespace had that default.
    pub fn default_backup_use(&self, policy: &BackupPolicy) -> Option<BackupUse> {
        let target = Target::parse(&policy.to).ok()?;
        let secret = policy.secret.as_ref()?.name().to_string();

        let mut taken_over = Vec::new();
        for record in self.brain.index().volumes.backups.iter() {
            let Some(volume) = self.local_name(&record.name) else { continue };
            let declared = self.brain.state().declared_volume(&record.name).unwrap_or_default();
            let effective = BackupPolicy::effective(declared.options.backup.as_ref(), Some(policy));
            if effective.is_some_and(|effective| effective.to == policy.to && effective.secret == policy.secret) {
                taken_over.extend(self.taken_over(volume, &target, &secret));
            }
        }
        Some(BackupUse { target, secret, taken_over })
    }

    /// The volumes for which a name in a service stands.
    fn volumes_named(&self, app: &str, service_name: &str, service: &ServiceSpec, named: &Named) -> Vec<String> {
        if !named.is_template() {
            return vec![named.of(app)];
        }

        let state = self.brain.state();
        let Some(id) = state.app_named(self.namespace, app) else { return Vec::new() };
        let mut volumes = self.volumes_of_app(app);
        volumes.retain(|volume| state.is_named((id, service_name, service), named, &qualify(self.namespace, volume)));
        volumes
    }

    /// A volume's repository at a target, if it has backups that another secret has opened so far.
    fn taken_over(&self, volume: &str, target: &Target, secret: &str) -> Option<Repository> {
        let source = self.backup_source(volume)?;
        if source.last.is_none() || source.target != *target || source.secret == secret {
            return None;
        }
        Some(Repository::new(source.target, &qualify(self.namespace, volume), source.machine, true))
    }

    /// The stored name of the secret that holds the passwords of a rotation, until that has ended.
    pub fn rotation_secret(&self, secret: &str) -> String {
        let incarnation = self.incarnation_of(self.namespace);
        format!("{SETTING_PREFIX}rotation-{incarnation}/{}/{secret}", self.namespace)
    }

    pub(super) fn is_rotating(&self, secret: &str) -> bool {
        let passwords = self.brain.index().secrets.get(&self.rotation_secret(secret));
        passwords.is_some_and(|passwords| self.cluster_time().abs_diff(passwords.at) < ROTATION_MS)
    }

    /// A target with the present version of a secret of this namespace.
    pub(super) fn backup_access(&self, target: &Target, secret: &str) -> BackupAccess {
        let set = self.brain.index().secrets.get(&qualify(self.namespace, secret));
        BackupAccess {
            to: target.to_string(),
            secret: secret.into(),
            version: set.map_or(0, |set| set.at),
            is_local: false,
        }
    }

    /// Whether the last backup of a volume has shown that `access` works.
    pub(super) fn proves(&self, success: &Success, access: &BackupAccess) -> bool {
        let stored = &success.stored;
        let has_same_value = match stored.secret_version {
            Some(version) => version == access.version,
            None => !self.was_set_since(access, success.started_at),
        };
        stored.to == access.to && stored.secret == access.secret && has_same_value
    }

    /// Judges the result of an older peer, which has no version. A time in the future would outdate every new result.
    pub(super) fn was_set_since(&self, access: &BackupAccess, began: u64) -> bool {
        began < access.version && access.version <= self.cluster_time()
    }

    /// The targets and secrets from which a drill of an app of this namespace would read.
    pub fn drill_sources(&self, app: &str) -> BTreeSet<BackupAccess> {
        let sources = self.volumes_of_app(app).into_iter().filter_map(|volume| self.backup_source(&volume));
        let access = |source: BackupSource| BackupAccess {
            is_local: source.target.directory().is_some() && self.drill_reader(&source) == Ok(None),
            ..self.backup_access(&source.target, &source.secret)
        };
        sources.map(access).collect()
    }

    /// The targets and secrets of the next backups of an app's volumes.
    pub(super) fn backup_destinations(&self, app: &str) -> BTreeSet<BackupAccess> {
        let volumes = self.volumes_of_app(app).into_iter();
        let destinations = volumes.filter_map(|volume| self.backup_destination(&qualify(self.namespace, &volume)));
        destinations.map(|(target, secret)| self.backup_access(&target, &secret)).collect()
    }
}

//! Finds the users of an object, so that its removal can name them.

use std::collections::BTreeSet;

use crate::api::{Dependent, Dependents, listed};
use crate::base::ids::{AppId, PeerId, VolumeId};
use crate::brain::rules::{self, NamedImage};
use crate::brain::volumes;
use crate::effect::RequestError;
use crate::ledger::Document;
use crate::ledger::index::images::ImageCopy;
use crate::membership::State;
use crate::model::app::registry_of;
use crate::model::images::tag_of;
use crate::model::namespace::{qualify, unqualify};
use crate::model::secret::canonical_registry;
use crate::model::shipped::is_shipped;
use crate::model::volume::Content;
use crate::model::{ServiceSpec, Volume};
use crate::view::{Reach, View};

/// A service that runs tasks or will run some.
struct Active<'a> {
    app: &'a AppId,
    name: &'a str,
    spec: &'a ServiceSpec,
}

impl Active<'_> {
    fn dependent(&self, through: Option<String>) -> Dependent {
        build!(Dependent { name: format!("{}.{}", self.app.name, self.name), through })
    }

    fn volumes(&self) -> impl Iterator<Item = String> {
        self.spec.container.mounts.names(self.app).map(|(stored, _)| unqualify(&stored).1.to_string())
    }

    /// The networks and volumes that the service can share with other apps.
    fn shared(&self) -> impl Iterator<Item = String> {
        let networks = self.spec.networks.iter().map(|name| format!("network {name}"));
        networks.chain(self.volumes().map(|name| format!("volume {name}")))
    }
}

/// The names of the secrets that a service of `app` needs.
fn secrets_of<'a>(app: &'a str, spec: &'a ServiceSpec) -> impl Iterator<Item = String> {
    let mounted = spec.container.mounts.files.iter().filter_map(|file| match &file.content {
        Content::Sealed(named) => Some(named),
        _ => None,
    });
    mounted.chain(spec.unmounted_secrets()).map(move |named| named.of(app))
}

fn sorted(dependents: impl Iterator<Item = Dependent>) -> Dependents {
    let dependents = dependents.collect::<BTreeSet<_>>().into_iter().collect();
    build!(Dependents { dependents, ..Dependents::default() })
}

/// An image name without the default tag.
fn untagged(image: &str) -> &str {
    image.strip_suffix(":latest").unwrap_or(image)
}

impl View<'_> {
    /// A deployed service counts while it has replicas, a single run until it has ended, and a template always.
    pub(super) fn is_active(&self, document: &Document, name: &str) -> bool {
        let claims = self.brain.index().slots(&document.app, name).into_iter().flat_map(|slots| slots.values());
        match document.spec.single_run {
            true => {
                claims.flatten().any(|entry| !entry.claim.state.has_ended())
                    || self.waiting(document, name).next().is_some()
            }
            false => document.spec.services[name].replicas > 0 || document.app.is_framework(),
        }
    }

    fn active(&self, reach: Reach) -> impl Iterator<Item = Active<'_>> {
        let active = self.services_within(reach).filter(|(document, name)| self.is_active(document, name));
        active.map(|(document, name)| Active { app: &document.app, name, spec: &document.spec.services[name] })
    }

    /// Each image that a service needs. A stopped service needs only those that cannot be pulled again.
    fn image_needs(&self, reach: Reach) -> Vec<(Active<'_>, NamedImage)> {
        let (env, mut needs) = (&self.brain.env, Vec::new());
        for (document, name) in self.services_within(reach) {
            let (app, spec, is_active) = (&document.app, &document.spec.services[name], self.is_active(document, name));
            if !is_active && document.spec.single_run {
                continue;
            }
            for image in rules::images_to_start(env, app, name, spec) {
                if is_active || image.copies(env, &app.namespace).iter().any(ImageCopy::is_imported) {
                    needs.push((Active { app, name, spec }, image));
                }
            }
        }
        needs
    }

    /// The active and the stopped services that use something.
    fn services_that(&self, uses: impl Fn(&Active<'_>) -> bool) -> Vec<Dependent> {
        let found = self.services_within(Reach::Namespace).filter_map(|(document, name)| {
            let service = Active { app: &document.app, name, spec: &document.spec.services[name] };
            let is_active = self.is_active(document, name);
            let counts = (is_active || !document.spec.single_run) && uses(&service);
            counts.then(|| service.dependent((!is_active).then(|| "stopped".into())))
        });
        found.collect()
    }

    /// The pools whose provider runs in this namespace and uses something.
    fn pools_that(&self, uses: impl Fn(&ServiceSpec) -> bool) -> impl Iterator<Item = Dependent> {
        let pools = self.brain.index().pools.iter().map(|pool| &pool.spec);
        let found = pools.filter(move |pool| pool.provider.namespace == self.namespace && uses(&pool.provider.service));
        found.map(|pool| Dependent::named(format!("pool {}", pool.name)))
    }

    /// The services, backups and pools that need a secret, or a config that is stored as one.
    pub fn secret_dependents(&self, name: &str) -> Dependents {
        let needs = |app: &str, spec: &ServiceSpec| secrets_of(app, spec).any(|secret| secret == name);
        let mut found = self.services_that(|service| needs(&service.app.name, service.spec));
        found.extend(self.pools_that(|provider| needs("", provider)));
        let default = self.brain.index().namespaces.get(self.namespace).and_then(|own| own.backup.as_ref());
        if default.and_then(|policy| policy.secret.as_ref()).is_some_and(|secret| secret.name() == name) {
            found.push(Dependent::named(format!("the default backup of namespace {}", self.namespace)));
        }
        // Backups outlive their volume and its settings, and only their secret opens them.
        let volumes = self.brain.index().volumes.backups.iter().filter_map(|record| self.local_name(&record.name));
        for volume in volumes {
            if self.backup_source(volume).is_some_and(|source| source.last.is_some() && source.secret == name) {
                found.push(Dependent::named(format!("the backups of volume {volume}")));
            }
        }
        sorted(found.into_iter())
    }

    /// The services and pools that need an image, or one of the builds that go with it.
    pub fn image_dependents(&self, image: &str) -> Dependents {
        let removed = self.removed_copies(image);
        let is_needed = |named: &NamedImage| {
            let is_removed = |copy: &ImageCopy<'_>| named.digest.as_ref() == Some(&copy.image.digest);
            untagged(&named.name) == untagged(image)
                || (tag_of(&named.name) == tag_of(image) && removed.iter().any(is_removed))
        };
        let needs = self.image_needs(Reach::Namespace).into_iter();
        let services = needs.filter(|(_, named)| is_needed(named)).map(|(service, _)| service.dependent(None));
        sorted(services.chain(self.pools_that(|provider| untagged(&provider.image) == untagged(image))))
    }

    /// The services and pools whose image comes from a registry that has stored credentials.
    pub fn login_dependents(&self, registry: &str) -> Dependents {
        let registry = canonical_registry(registry);
        if self.logins().iter().all(|login| login.registry != registry) {
            return Dependents::default();
        }
        let pulls = |spec: &ServiceSpec| registry_of(&spec.image).map(canonical_registry) == Some(registry);
        sorted(self.services_that(|service| pulls(service.spec)).into_iter().chain(self.pools_that(pulls)))
    }

    /// The services that mount a volume, and a warning about those that would with more replicas. A released volume
    /// has neither. Another warning is about the volume's snapshots.
    pub fn volume_dependents(&self, id: &VolumeId) -> Dependents {
        let mut volumes = self.brain.index().volumes.iter();
        let found =
            volumes.find(|(owner, volume)| volume.id == *id && volumes::volume_counts(&self.brain.env, owner, volume));
        let Some((stored, name)) = found.and_then(|(_, volume)| Some((&volume.name, self.local_name(&volume.name)?)))
        else {
            return build!(Dependents {
                warnings: self.snapshot_loss(id).into_iter().collect(),
                ..Dependents::default()
            });
        };
        let mounts = |one: &Active<'_>, replicas: u32| {
            self.brain.state().mounts_volume((one.app, one.name, one.spec), replicas, stored)
        };
        let most_replicas = |one: &Active<'_>| if one.spec.replicas == 0 { u32::MAX } else { one.spec.replicas };
        let users = sorted(self.services_that(|one| mounts(one, most_replicas(one))).into_iter());
        let deployed = self.services_within(Reach::Namespace).filter(|(document, _)| !document.spec.single_run);
        let stopped: Vec<String> = deployed
            .map(|(document, name)| Active { app: &document.app, name, spec: &document.spec.services[name] })
            .filter(|one| mounts(one, u32::MAX))
            .map(|one| one.dependent(None).name)
            .filter(|name| users.dependents.iter().all(|user| user.name != *name))
            .collect();
        let warning = (!stopped.is_empty()).then(|| {
            format!(
                "volume {name} belongs to a stopped replica of {}, which would start without its data",
                listed(stopped)
            )
        });
        build!(Dependents { warnings: warning.into_iter().chain(self.snapshot_loss(id)).collect(), ..users })
    }

    /// The stopped services that mount the volume with this name.
    #[doc(hidden)]
    pub fn stopped_volume_users(&self, name: &str) -> Vec<String> {
        self.brain.state().stopped_services_with(&qualify(self.namespace, name))
    }

    /// The services of other apps that share a network or a volume with an app.
    pub fn app_dependents(&self, app: &str) -> Dependents {
        let own = self.living_of(Some(app)).flat_map(|(app, document)| {
            document.spec.services.iter().map(move |(name, spec)| Active { app, name, spec })
        });
        let shared: BTreeSet<String> = own.flat_map(|service| service.shared().collect::<Vec<_>>()).collect();
        sorted(self.active(Reach::Namespace).filter(|service| service.app.name != app).filter_map(|service| {
            let common: BTreeSet<String> = service.shared().filter(|name| shared.contains(name)).collect();
            (!common.is_empty()).then(|| service.dependent(Some(Vec::from_iter(common).join(", "))))
        }))
    }

    /// A machine's tasks and volumes, and the services that need those volumes or an image that only it has. The
    /// warnings are about those volumes, and the invitations that survive its removal. The result covers all namespaces.
    pub fn machine_dependents(&self, peer: &PeerId) -> Dependents {
        let (index, is_up) = (self.brain.index(), self.brain.members().state(peer) <= State::Suspect);
        // The claims of a machine that is down never end, although their tasks are replaced.
        let claims = index.claims_of(peer).filter(|claim| is_up && !claim.state.has_ended());
        let titled = |namespace: &str, user: Dependent| {
            build!(Dependent { name: self.titled(namespace, user.name.clone()), ..user })
        };
        let unrelated = |namespace: &str, name: String| titled(namespace, build!(Dependent { name, through: None }));
        let mut found: Vec<Dependent> =
            claims.map(|claim| unrelated(&claim.task.app.namespace, claim.task.to_string())).collect();
        let (mut emptied, mut blocked) = (Vec::new(), Vec::new());
        // Another copy takes over a block volume.
        let is_lost = |volume: &&Volume| {
            volumes::volume_counts(&self.brain.env, peer, volume)
                && volumes::survivor_of(&self.brain.env, &volume.id).is_none()
        };
        for volume in index.volumes.of(peer).filter(is_lost) {
            let (namespace, name) = unqualify(&volume.name);
            let through = format!("volume {name}");
            let users = self.in_namespace(namespace).volume_dependents(&volume.id).dependents;
            let fate = if self.has_other_copy(&volume.id, peer) { &mut blocked } else { &mut emptied };
            fate.push(self.titled(namespace, name.into()));
            if users.is_empty() {
                found.push(unrelated(namespace, through.clone()));
            }
            found.extend(
                users
                    .into_iter()
                    .map(|user| titled(namespace, build!(Dependent { through: Some(through.clone()), ..user }))),
            );
        }
        for (service, image) in self.image_needs(Reach::Cluster) {
            let copies = image.copies(&self.brain.env, &service.app.namespace);
            let is_own = registry_of(&image.name).is_none() || copies.iter().any(ImageCopy::is_imported);
            if is_own && !copies.is_empty() && copies.iter().all(|copy| copy.peer == *peer) {
                let what = if is_shipped(&image.name) { "its files".into() } else { format!("image {}", image.name) };
                found.push(titled(&service.app.namespace, service.dependent(Some(format!("the only copy of {what}")))));
            }
        }
        let mut warnings = self.removal_warnings(peer);
        warnings.extend(self.unfetched_outputs_warning(peer));
        if !emptied.is_empty() {
            let remedy = if is_up { "`rialto volume move`" } else { "`rialto volume restore` from a backup" };
            warnings.push(format!(
                "the removal releases {}, so tasks start with empty volumes; to keep the data, first use {remedy}",
                listed(emptied)
            ));
        }
        if !blocked.is_empty() {
            warnings.push(format!(
                "no other machine that is up has a copy in sync of {}, so tasks wait after the removal; \
                 `rialto volume inspect` then says how to continue",
                listed(blocked)
            ));
        }
        let keepable_tokens = self.keepable_tokens(peer).ok().filter(|count| *count > 0);
        build!(Dependents { warnings, keepable_tokens, ..sorted(found.into_iter()) })
    }

    /// Like [`View::machine_dependents`], for a removal that keeps the machine's tokens.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot keep them.
    pub fn machine_dependents_keeping_tokens(&self, peer: &PeerId) -> Result<Dependents, RequestError> {
        self.keepable_tokens(peer)?;

        let about_tokens = self.token_warning(peer);
        let mut found = self.machine_dependents(peer);
        found.warnings.retain(|warning| Some(warning) != about_tokens.as_ref());
        found.keepable_tokens = None;
        Ok(found)
    }

    /// Whether a member other than `peer` has a copy of a block volume. Any copy keeps the volume from being released.
    fn has_other_copy(&self, id: &VolumeId, peer: &PeerId) -> bool {
        let Some(block) = self.brain.index().volumes.copies.get(id) else { return false };
        block.copies().any(|(machine, _)| machine != *peer && !self.has_departed(&machine))
    }
}

//! One-off tasks that run with the settings of a deployed service, the *base service*.
//!
//! Such a task is a single run, so it changes nothing in the service's app. It refers to that app's volumes, secrets,
//! shipped content and networks by their namespace-wide names. The removal of the run therefore deletes none of them.
//!
//! # Invariants
//!
//! - A run with a service's settings is an app of its own. It refers to that service's data by namespace-wide names,
//!   and asks DNS as that service.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::attachment::Membership;
use super::names::{is_app_name, is_host_name_template, is_service_name};
use super::options::Tier;
use super::shipped::WritableCopy;
use super::template::{self, MACHINE, Placeholder};
use super::volume::{Content, Mounts, Named};
use super::{AppSpec, Container, Mode, Restart, ServiceSpec};
use crate::base::ids::{AppId, TaskId};

/// The deployed service on which a one-off task is based. It is in the task's namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BaseService {
    pub app: String,
    pub service: String,
}

impl AppSpec {
    /// Builds a one-off task from the service `name` of this app, with the volumes of the replica in `slot`. It gets no
    /// port, name or label that would bring it traffic, and nothing that waits for other tasks or restarts it.
    ///
    /// If the service uses the network namespace of another and `may_join` is false, the task gets its own.
    pub fn one_off(&self, app: &str, name: &str, slot: &str, may_join: bool) -> Option<ServiceSpec> {
        let service = self.services.get(name).filter(|service| !service.container.options().build)?;
        let mut membership = Membership { private: Some(Vec::new()), ..Membership::default() };
        membership.links.clone_from(&service.membership.links);
        let mut task = ServiceSpec {
            image: service.image.clone(),
            image_digest: service.image_digest.clone(),
            pull: service.pull,
            command: service.command.clone(),
            environment: service.environment.clone(),
            replicas: 1,
            restart: Restart::No,
            reservations: service.reservations.clone(),
            limits: service.limits.clone(),
            constraints: service.constraints.clone(),
            priority: service.priority,
            container: Container { health: None, pre_start: Vec::new(), pre_stop: None, ..service.container.clone() },
            stop_grace_ms: service.stop_grace_ms,
            network_mode: service.network_mode,
            networks: self.networks_of(app, service),
            membership,
            api: service.api,
            ..ServiceSpec::default()
        };
        let network = &mut task.container.network;
        (network.sidecar, network.stable_address) = (false, false);
        if !may_join && network.shared_with.take().is_some() {
            let owner = self.network_owner(service);
            (network.disabled, network.internal) = (owner.container.network.disabled, owner.container.network.internal);
            network.dns.clone_from(&owner.container.network.dns);
            task.network_mode = owner.network_mode;
        }
        // The slot of a global task is the name of its machine.
        let slot = if service.mode == Mode::Global { MACHINE } else { slot };
        let app_id = AppId { name: app.into(), ..AppId::default() };
        task.fill_for(&TaskId { app: app_id, service: name.into(), slot: slot.into() });
        task.container.refer_to(BaseService { app: app.into(), service: name.into() });
        Some(task)
    }
}

impl ServiceSpec {
    /// Whether the tasks see other data on each machine, and no volume decides where they run.
    pub fn has_data_on_machine(&self) -> bool {
        let mounts = &self.container.mounts;
        let names = || mounts.volumes.iter().filter_map(|volume| volume.name.as_ref());
        let is_per_machine = |name: &Named| template::has(name.name(), Placeholder::Machine);
        let has_data = names().any(is_per_machine)
            || mounts.binds.iter().any(|bind| !mounts.has_fallback(bind))
            || mounts.shipped.iter().any(|shipped| shipped.copy == Some(WritableCopy::Machine));
        has_data && names().all(is_per_machine)
    }

    /// Fills in the placeholders as for a replica, except that for the machine.
    fn fill_for(&mut self, replica: &TaskId) {
        let container = &mut self.container;
        container.mounts.fill_volumes(replica, MACHINE);
        let hostname = container.network.hostname.take().map(|name| template::fill(&name, replica, MACHINE));
        container.network.hostname = hostname.filter(|name| is_host_name_template(name));
        if container.templates {
            for text in self.environment.values_mut().chain(container.mounts.sources_mut()) {
                *text = template::fill(text, replica, MACHINE);
            }
        }
    }
}

impl Container {
    /// The service on which a one-off task is based.
    pub fn base_service(&self) -> Option<&BaseService> {
        self.options().base_service.as_ref()
    }

    /// Adds the mounts of another container. Each replaces the one at its path.
    pub fn mount_over(&mut self, other: Container) {
        let is_kept = |path: &String| !other.mounts_at(path);
        let Mounts { volumes, binds, docker_api, filesystems, subpaths, tmpfs_options, sizes, files, shipped } =
            &mut self.mounts;
        volumes.retain(|one| is_kept(&one.path));
        binds.retain(|one| is_kept(&one.path));
        docker_api.retain(is_kept);
        filesystems.retain(|one| is_kept(&one.path));
        subpaths.retain(|path, _| is_kept(path));
        tmpfs_options.retain(|path, _| is_kept(path));
        sizes.retain(|path, _| is_kept(path));
        files.retain(|one| is_kept(&one.path));
        shipped.retain(|one| is_kept(&one.path));
        self.tmpfs.retain(|one| is_kept(&one.path));
        // The short syntax of a mount gives only these.
        volumes.extend(other.mounts.volumes);
        binds.extend(other.mounts.binds);
        docker_api.extend(other.mounts.docker_api);
        self.templates |= other.templates;
    }

    /// Makes the references to an app's own objects valid in another app.
    fn refer_to(&mut self, base: BaseService) {
        for name in self.mounts.names_mut().filter(|name| matches!(name, Named::Own(_))) {
            *name = Named::Shared { name: name.of(&base.app), external: false };
        }
        self.mounts.shipped.iter_mut().for_each(|shipped| shipped.app = Some(base.app.clone()));
        let mut options = self.options().clone();
        options.base_service = Some(base);
        // An eviction would run the command twice, so the user must ask for spare capacity.
        options.tier = Tier::Ordinary;
        options.restart_together = false;
        options.ends_with = super::gang::EndsWith::All;
        options.drill = None;
        self.set_options(options);
    }

    /// Validates the mounts. Only a one-off task may refer to the objects of an app, and only to those of one. The
    /// copy of a drill may use the shipped content of its original.
    pub(super) fn mounts_fault(&self) -> Option<(String, String)> {
        let (base, mut mounts) = (self.base_service(), Cow::Borrowed(&self.mounts));
        let original = base.map(|base| &base.app).or(self.options().drill.as_ref().map(|mark| &mark.app));
        if mounts.shipped.iter().any(|one| one.app.is_some() && one.app.as_ref() != original) {
            return Some(("volumes".into(), "shipped content cannot come from another app".into()));
        }
        if let Some(BaseService { app, service }) = base {
            if !is_app_name(app) || !is_service_name(service) {
                return Some(("network.task.base_service".into(), "invalid app or service name".into()));
            }
            for name in mounts.to_mut().names_mut().filter(|name| matches!(name, Named::Shared { .. })) {
                if let Some((_, own)) = name.name().split_once('/').filter(|(owner, _)| owner == app) {
                    *name = Named::Own(own.into());
                }
            }
        }
        mounts.fault()
    }
}

impl Mounts {
    /// The names of the volumes, secrets and configs.
    fn names_mut(&mut self) -> impl Iterator<Item = &mut Named> {
        let secrets = self.files.iter_mut().filter_map(|file| match &mut file.content {
            Content::Sealed(name) => Some(name),
            _ => None,
        });
        self.volumes.iter_mut().filter_map(|volume| volume.name.as_mut()).chain(secrets)
    }
}

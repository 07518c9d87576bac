//! The containers that accompany a task: its sidecars, and the steps that run before it starts.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::{AppSpec, ServiceSpec};
use super::container::{VALUE_BYTES_MAX, path_fault};
use super::limits::is_image_name;

/// The maximum number of `pre_start` steps of a service.
#[doc(hidden)]
pub const STEPS_MAX: usize = 16;

/// A command that must succeed before a task starts. It runs in a container of its own, with the task's mounts,
/// network and limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct PreStartStep {
    /// Default: the task's image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Overrides the image's command unless it is empty. The image's entrypoint applies, but not the service's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Default: the service's user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Default: the service's working directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// Variables in addition to those of the task.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
}

impl PreStartStep {
    /// Returns an error message if the step is invalid.
    #[doc(hidden)]
    pub fn fault(&self) -> Option<String> {
        let is_text = |text: &String| !text.contains('\0');
        let is_variable =
            |(name, value): (&String, &String)| !name.is_empty() && !name.contains(['=', '\0']) && is_text(value);
        let is_user = |user: &String| !user.is_empty() && user.len() <= VALUE_BYTES_MAX && is_text(user);
        let checks = [
            (self.image.is_some() || !self.command.is_empty(), "a step needs a command or an image"),
            (self.image.as_deref().is_none_or(is_image_name), "the step's image name is invalid"),
            (self.command.iter().all(is_text), "a command argument cannot contain a NUL byte"),
            (self.user.as_ref().is_none_or(is_user), "the step's user is invalid"),
            (self.environment.iter().all(is_variable), "a variable of the step is invalid"),
        ];
        let failed = checks.into_iter().find(|(is_valid, _)| !is_valid).map(|(_, message)| message.to_string());
        failed.or_else(|| path_fault(self.working_dir.as_deref()?))
    }
}

impl ServiceSpec {
    /// The name of the service that this one is a sidecar of.
    #[doc(hidden)]
    pub fn sidecar_of(&self) -> Option<&str> {
        let network = &self.container.network;
        network.shared_with.as_deref().filter(|_| network.sidecar)
    }
}

impl AppSpec {
    /// Returns an error message if one of the app's services cannot be the sidecar that it is declared to be.
    #[doc(hidden)]
    pub fn sidecar_fault(&self, service: &ServiceSpec) -> Option<String> {
        let name = service.sidecar_of()?;
        let Some(owner) = self.services.get(name) else { return Some("the app has no such service".into()) };
        let is_job = owner.looks_like_job() || self.is_job(name);
        let checks = [
            (owner.container.network.shared_with.is_none(), "the owner of a sidecar needs its own network"),
            (!is_job && !owner.gang, "a job or a gang cannot have a sidecar"),
            (!owner.is_spare() && !service.is_spare(), "a spare service cannot have or be a sidecar"),
            (
                !service.may_end(),
                "a sidecar needs restart: always, because one that has ended for good would not start next to its \
                 owner's next task; use pre_start for a command that ends",
            ),
            (
                !service.gang && service.autoscale.is_none() && service.guard().is_none(),
                "a sidecar follows its owner, so it cannot set gang, autoscale or singleton",
            ),
            (service.rollout.max_unavailable.is_none(), "set max_unavailable on the sidecar's owner"),
        ];
        checks.into_iter().find(|(is_valid, _)| !is_valid).map(|(_, message)| message.to_string())
    }

    /// Whether some service is a sidecar of the service `name`.
    pub(crate) fn has_sidecar(&self, name: &str) -> bool {
        self.services.values().any(|other| other.sidecar_of() == Some(name))
    }

    /// Gives each sidecar the mode and the replica count of its owner.
    #[doc(hidden)]
    pub fn size_sidecars(&mut self) {
        let size = |(name, service): (&String, &ServiceSpec)| {
            let owner = self.services.get(service.sidecar_of()?)?;
            Some((name.clone(), owner.mode, owner.replicas))
        };
        let sizes: Vec<_> = self.services.iter().filter_map(size).collect();
        for (name, mode, replicas) in sizes {
            self.services.entry(name).and_modify(|sidecar| (sidecar.mode, sidecar.replicas) = (mode, replicas));
        }
    }
}

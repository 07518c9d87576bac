//! The options of services, volumes and tasks that are newer than the closed types [`ServiceSpec`] and [`Container`].
//!
//! A new option is one field of a type in this file. It needs `skip_serializing_if` for its default value, because an
//! upgrade would otherwise change revisions and restart tasks. Only the accessors here know where options are stored.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::app::ServiceSpec;
use super::container::{Container, path_fault};
use super::one_off::BaseService;
use super::protection::{BackupPolicy, SnapshotPolicy};
use crate::base::codec::is_default;

/// The options of a service that do not affect its containers. Changing them restarts no task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// By path in the container, the options of a named volume.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "without_defaults")]
    volumes: BTreeMap<String, VolumeOptions>,
}

/// The options of a volume that a service mounts. Changing them restarts no task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct VolumeOptions {
    /// The number of machines that store the volume as a block volume, from 1 to 3. With 0 it is a plain directory.
    #[serde(skip_serializing_if = "is_default")]
    pub copies: u8,
    /// Flushes wait while fewer copies are in sync. 0 means 1.
    #[serde(skip_serializing_if = "is_default")]
    pub min_copies: u8,
    /// Makes every write to a block volume durable before it returns.
    #[serde(skip_serializing_if = "is_default")]
    pub sync_always: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<SnapshotPolicy>,
    /// Without it, the namespace's default applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPolicy>,
}

/// The options that the executor applies to a task. Changing them replaces the service's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskOptions {
    /// For a single run, the service whose names it resolves. The run may mount the volumes and secrets of that
    /// service's app as shared ones named `APP/NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base_service: Option<BaseService>,
    /// A directory that outlives the task on its machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache: Option<Cache>,
    /// Lets tests give the options another value than the default.
    #[cfg(test)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) example: bool,
}

/// The maximum length of a cache's key, in bytes.
const CACHE_KEY_BYTES_MAX: usize = 128;

/// A writable directory for data that a task can produce again. On each machine, the tasks with the same namespace,
/// image, user, API role and key share one. It does not affect placement, and the machine may delete it while no task
/// uses it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Cache {
    /// The absolute path in the container.
    pub path: String,
    /// Identifies the content.
    pub key: String,
}

impl Cache {
    /// Returns an error message if the cache of this container is invalid.
    pub(super) fn fault(&self, container: &Container) -> Option<String> {
        if !(1..=CACHE_KEY_BYTES_MAX).contains(&self.key.len()) {
            return Some(format!("the key of a cache must have 1 to {CACHE_KEY_BYTES_MAX} bytes"));
        }
        let is_taken = self.path.split('/').all(|part| matches!(part, "" | ".")) || container.mounts_at(&self.path);
        path_fault(&self.path).or_else(|| is_taken.then(|| format!("something else is mounted at {}", self.path)))
    }
}

impl ServiceOptions {
    /// The options of the volume that is mounted at `path`.
    pub fn volume(&self, path: &str) -> VolumeOptions {
        self.volumes.get(path).cloned().unwrap_or_default()
    }

    /// Replaces the options of the volume that is mounted at `path`.
    pub fn set_volume(&mut self, path: &str, options: VolumeOptions) {
        if is_default(&options) {
            self.volumes.remove(path);
        } else {
            self.volumes.insert(path.into(), options);
        }
    }
}

impl ServiceSpec {
    /// The service's options. [`ServiceSpec::revision`] ignores them.
    pub fn options(&self) -> &ServiceOptions {
        &self.metadata.options
    }

    /// Replaces the service's options.
    pub fn set_options(&mut self, options: ServiceOptions) {
        self.metadata.options = options;
    }
}

impl Container {
    /// The options of the container's tasks. They are part of the service's revision.
    pub fn options(&self) -> &TaskOptions {
        &self.network.task
    }

    /// Replaces the options of the container's tasks.
    pub fn set_options(&mut self, options: TaskOptions) {
        self.network.task = options;
    }
}

/// Drops the entries that set nothing, so that equal options have one encoding.
fn without_defaults<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, VolumeOptions>, D::Error> {
    let mut volumes = BTreeMap::<String, VolumeOptions>::deserialize(from)?;
    volumes.retain(|_, options| !is_default(options));
    Ok(volumes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::base::codec::{decode, encode};

    /// A service that uses both types in which options are stored.
    fn service() -> ServiceSpec {
        let mut service = ServiceSpec { image: "web".into(), ..ServiceSpec::default() };
        service.metadata.expose.push("80".into());
        service.container.network.hostname = Some("www".into());
        service
    }

    /// Every field of the service as protocol 3 encodes it, in order.
    const RELEASED: &str = concat!(
        r#"{"image":"web","command":[],"environment":{},"replicas":0,"restart":"always","ports":[],"reservations":{},"#,
        r#""limits":{},"on_lost":"replace","priority":0,"container":{"network":{"hostname":"www"}},"#,
        r#""metadata":{"expose":["80"]}}"#
    );

    #[test]
    fn default_options_change_neither_the_encoding_nor_the_revision() {
        let mut options = ServiceOptions::default();
        options.set_volume("/data", VolumeOptions { copies: 2, ..VolumeOptions::default() });
        options.set_volume("/data", VolumeOptions::default());
        let mut service = service();
        service.set_options(options);
        service.container.set_options(TaskOptions::default());
        assert_eq!(serde_json::to_string(&service).unwrap(), RELEASED);
        assert_eq!(service.revision(), 4_468_801_137_279_231_934, "the revision that release 5dfb702c computes");
    }

    #[test]
    fn only_task_options_change_the_revision() {
        let (mut changed, mut options) = (service(), ServiceOptions::default());
        options.set_volume("/data", VolumeOptions { copies: 2, ..VolumeOptions::default() });
        changed.set_options(options);
        assert_eq!(changed.revision(), service().revision());
        changed.container.set_options(TaskOptions { example: true, ..TaskOptions::default() });
        assert_ne!(changed.revision(), service().revision());
        let decoded: ServiceSpec = decode(&encode(&changed)).unwrap();
        assert!(decoded.options().volume("/data").copies == 2 && decoded.container.options().example);
        assert_eq!(decoded.options().volume("/other").copies, 0);
    }

    #[test]
    fn a_cache_needs_a_key_and_a_path_of_its_own() {
        let mut container = Container::default();
        container.tmpfs.push(crate::model::container::Tmpfs { path: "/tmp".into(), ..Default::default() });
        for (path, key, is_valid) in [
            ("/cache", "k", true),
            ("/cache", "", false),
            ("cache", "k", false),
            ("/.", "k", false),
            ("/tmp/", "k", false),
        ] {
            let cache = Some(Cache { path: path.into(), key: key.into() });
            container.set_options(TaskOptions { cache, ..TaskOptions::default() });
            assert_eq!(container.fault().is_none(), is_valid, "{path} {key}");
        }
    }

    #[test]
    fn a_volume_without_options_is_not_kept() {
        let options: ServiceOptions = serde_json::from_value(json!({ "volumes": { "/data": {} } })).unwrap();
        assert_eq!(options, ServiceOptions::default());
    }
}

//! The options of services, volumes and tasks that are newer than the closed types [`ServiceSpec`] and [`Container`].
//!
//! A new option is one field of a type in this file. It needs `skip_serializing_if` for its default value, because an
//! upgrade would otherwise change revisions and restart tasks. Only the accessors here know where options are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::app::ServiceSpec;
use super::auto_resources::AutoResources;
use super::backup_task::BackupTask;
use super::container::{Container, path_fault};
use super::copies::COPIES_MAX;
use super::drill::{DrillMark, DrillPolicy};
use super::gang::EndsWith;
use super::one_off::BaseService;
use super::protection::{BackupPolicy, SnapshotPolicy};
use super::provider_task::ProviderTask;
use super::route::{Histories, Route};
use super::traffic::ErrorLimit;
use super::volume::Named;
use crate::base::codec::is_default;
use crate::base::ids::AppId;

/// The sizes of a block volume, in bytes. A smaller one has no room for a journal. A copy's image is one file, and
/// ext4 limits a file to less than 16 TiB.
#[doc(hidden)]
pub const BLOCK_SIZES: RangeInclusive<u64> = 16 << 20..=15 << 40;

/// The options of a service that do not affect its containers. Changing them restarts no task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// By path in the container, the options of a named volume.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "without_defaults")]
    volumes: BTreeMap<String, VolumeOptions>,
    /// The host names and paths at which every machine's proxy serves the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(skip)]
    #[doc(hidden)]
    pub route_history: Histories,
    /// The percentage of the routes' requests that go to the canaries, from 1 to 99.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary_share: Option<u8>,
    /// The share of 5xx responses at which a rollout fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_limit: Option<ErrorLimit>,
    #[serde(skip_serializing_if = "is_default")]
    pub routing: Routing,
    /// Lets the steward set the CPU and memory that each task reserves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<AutoResources>,
    /// A change applies to the tasks that start afterwards.
    #[serde(skip_serializing_if = "is_default")]
    pub logging: Logging,
    /// The service's part in the drills of its app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<DrillPolicy>,
    /// Whether a pool must not move the service's tasks in order to shrink.
    #[serde(skip_serializing_if = "is_default")]
    pub keeps_machine: bool,
    /// The time between lookups of the image's tag, in ms. A new digest starts a rollout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follow_image_ms: Option<u64>,
    /// The kinds of findings that `rialto check` does not report for the service.
    #[serde(skip_serializing_if = "is_default")]
    pub accept: BTreeSet<String>,
    /// Marks a server with `restart: no` or `on-failure`. The CLI and the peer that admits a deploy set it.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub(crate) server: bool,
    /// Marks a job that would otherwise count as a server. The parser of app files sets it.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub(crate) job: bool,
    /// For a later step of a pipeline, the first step. The peer sets it. With it, `schedule` is a copy, which each deploy
    /// derives again. Keep it when you deploy a spec that you have read, unless the service gets a schedule of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_step: Option<String>,
    /// When that step joined its pipeline, in ms since the Unix epoch.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub(crate) joined_at: u64,
    /// The revision that a job has kept through a change of its limits. The peer that admits a deploy sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub(crate) kept_revision: Option<String>,
    /// Marks a single run that no client follows. The peer that accepts the run sets it.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    #[doc(hidden)]
    pub detached: bool,
}

/// Limits the output that a machine keeps of each task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Logging {
    /// Keeps no output.
    #[serde(skip_serializing_if = "is_default")]
    pub disabled: bool,
    /// Keeps this much output, times `max_files`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_size_bytes: Option<u64>,
    /// The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_files: Option<u32>,
}

impl Logging {
    /// The most output that is kept of one task, in bytes. With `None`, only the machine's budget limits it.
    pub fn bytes_max(&self) -> Option<u64> {
        if self.disabled {
            return Some(0);
        }
        Some(self.max_size_bytes?.saturating_mul(self.max_files.unwrap_or(1).into()))
    }
}

/// Which tasks get the traffic to a service's address, published ports and routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Routing {
    /// Those in the site of the machine at which the traffic arrives, while one of them is healthy.
    #[default]
    Near,
    /// Those in all sites.
    Any,
}

/// The options of a volume that a service mounts. Changing them restarts no task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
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
    /// The kinds of findings that `rialto check` does not report for the volume.
    #[serde(skip_serializing_if = "is_default")]
    pub accept: BTreeSet<String>,
}

/// What the deployed apps say about one named volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeclaredVolume {
    pub options: VolumeOptions,
    /// In bytes, or 0 if no app sets a size.
    pub size: u64,
    /// The app and the service that set [`VolumeOptions::backup`]. The name of its secret is relative to that app.
    pub backup_by: Option<(AppId, String)>,
}

/// The options that the executor applies to a task. Changing them replaces the service's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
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
    /// For a job, the directory whose content the machine keeps for a week after each attempt. A relative path is in the
    /// working directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_dir: Option<String>,
    /// The variables that take their values from secrets. Each names the path of a secret in `mounts.files`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_env: BTreeMap<String, String>,
    /// Marks the task in which a peer runs restic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupTask>,
    /// Marks the task in which a peer runs a pool's provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<ProviderTask>,
    /// Marks the task in which a peer builds an image.
    #[serde(skip_serializing_if = "is_default")]
    pub build: bool,
    /// Makes root in the task an unprivileged user of the machine.
    #[serde(skip_serializing_if = "is_default")]
    pub user_namespace: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tier: Tier,
    /// For a gang: when one task fails or is lost, all tasks stop and start again.
    #[serde(skip_serializing_if = "is_default")]
    pub restart_together: bool,
    /// For a gang that is a job: the tasks whose success ends it.
    #[serde(skip_serializing_if = "is_default")]
    pub ends_with: EndsWith,
    /// Makes the first health checks follow each other closely, because requests wait for the task. Its machine sets this
    /// for a service that can sleep, so it is not part of a revision.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub eager_checks: bool,
    /// The TCP ports at which others must be able to reach the task before it is ready. Its machine sets them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub required_ports: Vec<u16>,
    /// On the host network, the ports of the task's routes. Its machine sets them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub routed_host_ports: Vec<u16>,
    /// The service's [`Logging::bytes_max`]. An award sets it, so it is not part of a revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub log_bytes_max: Option<u64>,
    /// The incarnation of the namespace that owns the task's log. The task's machine sets it.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub namespace_incarnation: u32,
    /// With `output_dir`, the revision of the run that a deploy has started. The task's machine sets it.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub output_revision: u64,
    /// Marks the copy of an app that a drill runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub drill: Option<DrillMark>,
    /// Lets tests give the options another value than the default.
    #[cfg(test)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub example: bool,
}

/// The kind of capacity in which a task runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Tier {
    /// Capacity that is reserved for the task.
    #[default]
    Ordinary,
    /// CPU and memory that ordinary tasks do not use. The machine evicts the task when they need it.
    Spare,
}

impl FromStr for Tier {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "ordinary" => Ok(Self::Ordinary),
            "spare" => Ok(Self::Spare),
            _ => Err("expected ordinary or spare"),
        }
    }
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

impl VolumeOptions {
    /// Validates the options. Returns the key in an app file and an error message.
    #[doc(hidden)]
    pub fn fault(&self) -> Option<(&'static str, String)> {
        if self.copies > COPIES_MAX {
            return Some(("copies", format!("a volume can have at most {COPIES_MAX} copies")));
        }
        if self.min_copies > self.copies {
            return Some(("min_copies", "min_copies needs copies, and cannot exceed it".into()));
        }
        if self.sync_always && self.copies == 0 {
            return Some(("sync", "sync: always needs a block volume; set copies too".into()));
        }
        let of_snapshots = self.snapshots.as_ref().and_then(SnapshotPolicy::fault).map(|fault| ("snapshots", fault));
        of_snapshots.or_else(|| {
            let policy = self.backup.as_ref()?;
            let fault = policy.fault().or_else(|| policy.keep.fault().map(|message| ("keep", message)));
            fault.map(|(key, message)| ("backup", format!("{key}: {message}")))
        })
    }
}

impl ServiceOptions {
    /// The volumes that have options, by path in the container.
    pub fn volumes(&self) -> impl Iterator<Item = (&str, &VolumeOptions)> {
        self.volumes.iter().map(|(path, options)| (path.as_str(), options))
    }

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
    /// Whether `x-rialto.accept` names a kind of finding.
    #[doc(hidden)]
    pub fn accepts(&self, kind: &str) -> bool {
        self.options().accept.contains(kind)
    }

    /// The service's options. [`ServiceSpec::revision`] ignores them.
    pub fn options(&self) -> &ServiceOptions {
        &self.metadata.options
    }

    /// Replaces the service's options.
    pub fn set_options(&mut self, options: ServiceOptions) {
        self.metadata.options = options;
    }

    /// The named volumes that have options.
    pub fn volumes_with_options(&self) -> impl Iterator<Item = (&Named, &VolumeOptions)> {
        let mounts = self.container.mounts.volumes.iter();
        mounts.filter_map(|mount| Some((mount.name.as_ref()?, self.options().volumes.get(&mount.path)?)))
    }

    /// The secrets that the service's routes and the backups of its volumes need. Its tasks do not get them.
    pub fn unmounted_secrets(&self) -> impl Iterator<Item = &Named> {
        let of_routes =
            self.options().routes.iter().flat_map(|route| route.basic_auth.iter().chain(&route.certificate));
        self.volumes_with_options().filter_map(|(_, options)| options.backup.as_ref()?.secret.as_ref()).chain(of_routes)
    }

    /// Validates the options of the service's volumes. Returns the invalid field and an error message.
    pub(crate) fn volume_options_fault(&self) -> Option<(String, String)> {
        let mounts = &self.container.mounts;
        self.options().volumes().find_map(|(path, options)| {
            if !mounts.volumes.iter().any(|mount| mount.path == path && mount.name.is_some()) {
                return Some(("volumes".into(), "a volume has options, but no named volume is mounted there".into()));
            }
            let size = || block_size_fault(options, mounts.sizes.get(path).copied()).map(|fault| ("size", fault));
            let (key, message) = options.fault().or_else(size)?;
            Some((format!("volumes.{}.{key}", path.escape_default()), message))
        })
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

/// Returns an error message if a volume with these options cannot have this size.
#[doc(hidden)]
pub fn block_size_fault(options: &VolumeOptions, size: Option<u64>) -> Option<String> {
    let is_unfit = options.copies > 0 && size.is_some_and(|size| !BLOCK_SIZES.contains(&size));
    let (least, most) = (BLOCK_SIZES.start() >> 20, BLOCK_SIZES.end() >> 40);
    is_unfit.then(|| format!("the size of a volume with copies must be between {least} MiB and {most} TiB"))
}

/// Drops the entries that set nothing, so that equal options have one encoding.
fn without_defaults<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, VolumeOptions>, D::Error> {
    let mut volumes = BTreeMap::<String, VolumeOptions>::deserialize(from)?;
    volumes.retain(|_, options| !is_default(options));
    Ok(volumes)
}

impl super::AppSpec {
    /// The size in bytes of a volume that `app` declares with copies, which is 0 by default. `None` for a plain volume.
    #[doc(hidden)]
    pub fn block_size(&self, app: &str, volume: &str) -> Option<u64> {
        let mut options = self.services.values().flat_map(|service| service.volumes_with_options());
        let (named, _) = options.find(|(named, options)| options.copies > 0 && named.of(app) == volume)?;

        let sizes = self.services.values().flat_map(|service| service.container.mounts.sized());
        Some(sizes.filter(|(sized, _)| *sized == named).map(|(_, size)| size).max().unwrap_or(0))
    }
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

//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! This machine's image store: names, content-addressed blobs and unpacked layers.
//!
//! ```text
//! images/names/NAME.json      the digest, size and origin of a named image, with a checksum
//! images/blobs/sha256/HEX     manifests, configurations and compressed layers, as received
//! images/layers/ID/           a layer unpacked for overlayfs; ID comes from its diff ID or chain ID
//! images/records/HEX          what the layer blob HEX unpacks to
//! images/sums/ID              the checksum of an unpacked layer
//! images/unsettled/ID         marks a layer that is not yet synced; it is deleted at the next start
//! images/partial/HEX          partly downloaded blobs
//! images/incoming/            temporary files; emptied at each start
//! images/copies/NAME          the writable copy of a shipped file
//! images/namespaces/NAME/     the store of another namespace, with the same layout
//! ```
//!
//! An image gets its name only after all its blobs are present and verified.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `name`, `manifest`, `platform`, `blob` | References, manifests, CPU variants and digests |
//! | `go_json` | Reading JSON as the tools in Go do |
//! | `names`, `resolve`, `lookup` | Resolving names in the store and at registries |
//! | `pull`, `fetch`, `download`, `progress` | Pulling an image from peers and registries |
//! | `pull_election`, `follow` | Pulling each blob from the registry only once per cluster |
//! | `registry`, `registry_config`, `logins`, `credential_helper` | The registry client, its settings and credentials |
//! | `gate`, `throttle` | Caching, back-off and rate limits of registry requests, across the cluster |
//! | `outages` | The mirrors and registries that have just failed |
//! | `import`, `docker_archive`, `relabel` | Importing archives |
//! | `layers`, `unpack`, `tar_entries`, `implicit_dirs`, `lower_links` | Unpacking layers |
//! | `layer_names`, `layer_records`, `link_copies` | Sharing a layer only between images for which it is the same |
//! | `layout_1` | The layers that earlier releases unpacked |
//! | `streaming`, `writeback` | Unpacking a layer and writing it to the disk while it is downloading |
//! | `tar_sparse` | Sparse files in the backups of volumes |
//! | `integrity`, `layer_sums`, `repair` | Detecting and repairing damaged files |
//! | `namespaces` | A separate store for each namespace |
//! | `builds` | The earlier builds of a tag, and copies from other machines |
//! | `shipped` | Files and directories that ship with apps |
//! | `restore` | The images of a cluster backup |
//! | `gc` | Leases, garbage collection and eviction |

mod architectures;
mod blob;
mod builds;
mod credential_helper;
mod docker_archive;
mod download;
mod fetch;
mod follow;
mod fuzz_entry;
pub mod gate;
mod gc;
mod go_json;
mod implicit_dirs;
mod import;
mod integrity;
mod layer_names;
mod layer_records;
mod layer_sums;
mod layers;
mod layout_1;
mod link_copies;
mod logins;
mod lookup;
mod lower_links;
mod manifest;
mod name;
mod names;
mod namespaces;
mod outages;
pub mod platform;
mod progress;
mod pull;
mod pull_election;
mod registry;
mod registry_config;
mod relabel;
mod repair;
mod resolve;
mod restore;
mod shipped;
mod streaming;
pub mod tar_entries;
pub mod tar_sparse;
mod throttle;
mod unpack;
mod writeback;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Instant, SystemTime};

use rialto_data::api::ErrorCode;
use rialto_data::api::session::Failed;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::shipped::is_shipped;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_task::dir::{Image, Layers};
use rialto_storage::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, watch};

pub use blob::Digest;
use download::Download;
pub use fetch::{Bytes, Fetch};
#[doc(hidden)]
pub use fuzz_entry::unpack_small_layer;
use gate::Gate;
use gc::Leases;
pub use gc::{Freed, Lease};
pub use import::Naming;
use layer_names::ImageLayer;
use layer_records::RECORDS;
use logins::NoLogins;
pub use logins::{Login, Logins};
pub use lookup::LookupError;
use manifest::Manifest;
pub use manifest::{Config, Healthcheck};
pub use name::{DOCKER_HUB, Reference};
use name::{check_name, with_digest};
use names::Entry;
use outages::Outages;
pub use progress::{LayerAt, LayerState, Progress, Pulling};
use pull::Pull;
pub use pull_election::PullElection;
use registry::Connections;
pub use registry_config::{Host, Registries};
pub use shipped::blobs_in;
pub use throttle::Coordinator;

/// The default size limit of one image, compressed or unpacked.
pub const IMAGE_BYTES_MAX: u64 = 32 << 30;
/// The size limit of a manifest, an index or a configuration.
pub const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// The most files, directories and links in one unpacked image.
const ENTRIES_MAX: u64 = 2_000_000;
/// The most layers in one image, limited by overlayfs.
const LAYERS_MAX: usize = 500;
/// The most concurrent blob downloads across all images.
const BLOBS_AT_ONCE_MAX: usize = 8;

/// The words with which an error says that this machine's disk has no room for a download.
pub const NO_SPACE: &str = "not enough disk space";

/// The reason why an image is invalid or unavailable.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The archive, its content or the name is invalid. Nothing was stored.
    #[error("{0}")]
    Invalid(String),
    /// Neither this machine nor any of the sources could provide the image.
    #[error("{0}")]
    Missing(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<ImageError> for Failed {
    fn from(error: ImageError) -> Self {
        Self { code: ErrorCode::Invalid, message: error.to_string() }
    }
}

/// A named image in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    pub name: String,
    /// The manifest's digest as `sha256:HEX`. For a multi-platform image, the digest of the index.
    pub digest: String,
    /// The total size of the manifest, the configuration and the compressed layers.
    pub bytes: u64,
    /// The [`Digest::ring`] positions of the compressed layers.
    #[serde(default)]
    pub layers: Vec<u64>,
}

/// The source of an image. An image from a registry can be evicted and pulled again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    Import,
    Peer,
    Registry(String),
}

/// The settings of an image store.
#[derive(Clone, Default)]
pub struct Settings {
    pub registries: Registries,
    /// The cluster's registry logins, if any.
    pub logins: Option<Arc<dyn Logins>>,
    /// The size limit of one image, compressed or unpacked. The default is [`IMAGE_BYTES_MAX`].
    pub bytes_max: Option<u64>,
    pub entries_max: Option<u64>,
    /// The disk space to leave free. The default is a tenth of the disk, up to 10 GiB.
    pub free_bytes_min: Option<u64>,
}

/// A handle to the image store. Clones share the store.
#[derive(Clone)]
pub struct Images(Arc<Store>);

struct Store {
    dir: PathBuf,
    namespace: String,
    /// The open stores of the other namespaces. Only the store of the default namespace has any.
    others: watch::Sender<BTreeMap<String, Images>>,
    /// The directory of tasks, whose plans list the layers in use.
    tasks: PathBuf,
    free_bytes_min: Option<u64>,
    registries: Registries,
    logins: Arc<dyn Logins>,
    /// A peer's store keeps the earlier builds of a tag. If no default registry is set, it pulls a short name that no
    /// machine has from Docker Hub.
    is_of_peer: bool,
    /// When each name was last imported or pulled, if that was recently. The lock is held while a name changes.
    brought: Mutex<BTreeMap<String, Instant>>,
    /// The digests that are never evicted, because apps name them.
    spared: Mutex<BTreeSet<String>>,
    evicted_last: Mutex<gc::EvictedLast>,
    connections: Connections,
    outages: Outages,
    /// This machine's record of registry requests, and the way to the cluster's.
    gate: Gate,
    coordinator: OnceLock<Arc<dyn Coordinator>>,
    /// The most bytes and entries in one unpacked image.
    bounds: (u64, u64),
    /// One lock for each layer that is being unpacked.
    unpacking: Mutex<BTreeMap<String, Arc<Mutex<()>>>>,
    /// The start of the last successful verification of each unpacked layer.
    verified: Mutex<BTreeMap<String, Instant>>,
    /// The diff ID of each blob of layout 1 that was checked but not converted.
    confirmed_diff_ids: Mutex<BTreeMap<Digest, Digest>>,
    /// Notified when a read finds a damaged file.
    damage: Notify,
    /// The pulls in progress, by image name. A second pull of a name waits for the first.
    pulling: Mutex<BTreeMap<String, Arc<Pull>>>,
    /// The blob downloads in progress.
    downloads: Mutex<BTreeMap<Digest, Arc<Download>>>,
    at_once: Semaphore,
    leases: Mutex<Leases>,
    /// Incremented whenever a name changes.
    changes: watch::Sender<u64>,
}

impl Images {
    /// Opens the store in a data directory with default settings: only registries named in image references are used.
    pub fn open(data: &Path) -> io::Result<Self> {
        Self::with(data, Settings::default())
    }

    /// Opens the store in a data directory.
    pub fn with(data: &Path, settings: Settings) -> io::Result<Self> {
        Self::open_store(data, settings, false)
    }

    /// Opens a peer's store, in which the default registry is Docker Hub unless the settings name another.
    #[doc(hidden)]
    pub fn of_peer(data: &Path, settings: Settings) -> io::Result<Self> {
        Self::open_store(data, settings, true)
    }

    fn open_store(data: &Path, settings: Settings, is_of_peer: bool) -> io::Result<Self> {
        let dir = std::path::absolute(data)?.join("executor/images");
        Self::open_at(NAMESPACE, dir.with_file_name("tasks"), dir, settings, is_of_peer)
    }

    fn open_at(
        namespace: &str,
        tasks: PathBuf,
        dir: PathBuf,
        settings: Settings,
        is_of_peer: bool,
    ) -> io::Result<Self> {
        let _ = remove_tree(&dir.join("incoming"));
        for name in ["names", "blobs/sha256", "layers", RECORDS, "sums", "unsettled", "partial", "incoming"] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.join(name))?;
        }
        // A crash may have left these layers incomplete. They are unpacked again when needed.
        for marker in fs::read_dir(dir.join("unsettled"))?.flatten() {
            let _ = remove_tree(&dir.join("layers").join(marker.file_name()));
            let _ = fs::remove_file(dir.join("sums").join(marker.file_name()));
            fs::remove_file(marker.path())?;
        }
        let Settings { registries, logins, bytes_max, entries_max, free_bytes_min } = settings;
        let images = Self(Arc::new(Store {
            namespace: namespace.into(),
            others: watch::Sender::default(),
            tasks,
            free_bytes_min,
            dir,
            registries,
            logins: logins.unwrap_or_else(|| Arc::new(NoLogins)),
            is_of_peer,
            brought: Mutex::default(),
            spared: Mutex::default(),
            evicted_last: Mutex::default(),
            connections: Connections::default(),
            outages: Outages::default(),
            gate: Gate::default(),
            coordinator: OnceLock::new(),
            bounds: (bytes_max.unwrap_or(IMAGE_BYTES_MAX).min(u64::MAX / 2), entries_max.unwrap_or(ENTRIES_MAX)),
            unpacking: Mutex::default(),
            verified: Mutex::default(),
            confirmed_diff_ids: Mutex::default(),
            damage: Notify::new(),
            pulling: Mutex::default(),
            downloads: Mutex::default(),
            at_once: Semaphore::new(BLOBS_AT_ONCE_MAX),
            leases: Mutex::default(),
            changes: watch::Sender::default(),
        }));
        images.refresh_names();
        Ok(images)
    }

    /// Imports an OCI image layout or a `docker save` archive from a tar stream, compressed or not. Blocks.
    pub fn import(&self, name: Naming<'_>, archive: impl Read) -> Result<ImageInfo, ImageError> {
        self.import_if(name, archive, &|_, _| true)
    }

    /// Like [`Images::import`], but stores the image only if `admits` accepts its digest and its size in bytes.
    #[doc(hidden)]
    pub fn import_if(
        &self,
        name: Naming<'_>,
        archive: impl Read,
        admits: &dyn Fn(&str, u64) -> bool,
    ) -> Result<ImageInfo, ImageError> {
        name.check()?;
        import::archive(self, name, archive, admits)
    }

    /// Imports a directory that holds an OCI image layout. Blocks.
    pub fn import_folder(&self, name: Naming<'_>, dir: &Path) -> Result<ImageInfo, ImageError> {
        name.check()?;
        import::dir(self, name, dir)
    }

    /// Subscribes to a counter that increases whenever a name is added, removed or reassigned.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    fn notify_change(&self) {
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// Returns an image's configuration.
    pub fn configuration(&self, name: &str) -> Option<Config> {
        self.config_of(&self.held(name, None)?.manifest).ok()
    }

    /// Prepares a fully downloaded image for a container. The lease protects it until the task's plan is written.
    fn ready(&self, name: &str, digest: Option<&Digest>) -> Result<(Image, Lease), ImageError> {
        let missing = || ImageError::Missing("the image is not on this machine".into());
        let resolved = self.held(name, digest).ok_or_else(missing)?;
        // Protect the blobs from eviction. The image may already have lost its name.
        let _blobs = self.lease(&resolved.digests, &resolved.manifest, None);
        if !self.has_blob(resolved.digest()) {
            return Err(ImageError::Missing("the image was evicted while it was being prepared".into()));
        }
        let config = self.config_of(&resolved.manifest)?;
        let lease = self.lease(&resolved.digests, &resolved.manifest, Some(&config));
        self.verify_for_start(&stack(self.layer_names(&config.layers)))?;
        // After a crash, damage or an upgrade, a layer may have to be unpacked again.
        let layers = ImageLayer::all(name, &resolved.manifest, &config);
        let names = self.layers_for_task(&resolved.manifest, &layers)?;
        for name in [name, &with_digest(name, resolved.digest())] {
            self.date(name, SystemTime::now());
        }
        let image = Image::Layers(Box::new(Layers {
            digest: resolved.digest().to_string(),
            store: self.path("layers"),
            layers: stack(names),
            entrypoint: config.entrypoint,
            command: config.command,
            environment: config.environment,
            working_dir: config.working_dir,
            user: config.user,
            volumes: config.volumes,
            stop_signal: config.stop_signal,
            health: config.healthcheck.map(Into::into),
        }));
        Ok((image, lease))
    }

    /// Unpacks the missing layers of a fully downloaded image and gives it its name.
    ///
    /// `indexes` are the indexes that lead to the manifest, outermost first. `is_pinned` means that a task requested
    /// the image by digest.
    fn install(
        &self,
        name: &str,
        indexes: &[Vec<u8>],
        manifest_bytes: &[u8],
        origin: Origin,
        is_pinned: bool,
    ) -> Result<ImageInfo, ImageError> {
        let manifest = Manifest::read(manifest_bytes)?;
        if is_shipped(name) {
            Self::check_shipped(name, manifest_bytes, &manifest)?;
        } else {
            let layers = ImageLayer::all(name, &manifest, &self.config_of(&manifest)?);
            self.unpack_all(&layers)?;
            self.check_unpacked_size(&layers)?;
        }
        for document in indexes.iter().map(Vec::as_slice).chain([manifest_bytes]) {
            self.keep(&self.blob_file(&Digest::of(document)), document)?;
        }
        let digest = Digest::of(indexes.first().map_or(manifest_bytes, Vec::as_slice));
        // An imported image keeps its name. Store this one by digest: it may be newer and soon exist nowhere else.
        let name = match self.entry(name).filter(|held| is_pinned && held.origin == Origin::Import) {
            Some(held) if held.info.digest == digest.to_string() => return Ok(held.info),
            Some(_) => with_digest(name, &digest),
            None => name.to_owned(),
        };
        let info = ImageInfo {
            name,
            digest: digest.to_string(),
            bytes: manifest.bytes() + manifest_bytes.len() as u64,
            layers: manifest.layers.iter().map(|layer| layer.digest.ring()).collect(),
        };
        let entry = Entry { info, origin };
        // With the digest, the name may be too long for a file. Then only running tasks keep the image.
        if check_name(&entry.info.name).is_ok() {
            self.assign_name(&entry, !is_pinned)?;
        }
        if is_shipped(&entry.info.name) || entry.origin == Origin::Import {
            self.sync_entries()?;
        }
        Ok(entry.info)
    }

    /// Rejects an image whose compressed size exceeds the limit.
    fn check_size(&self, manifest: &Manifest) -> Result<(), ImageError> {
        match self.0.bounds.0 {
            limit if manifest.bytes() > limit => Err(too_large(limit)),
            _ => Ok(()),
        }
    }

    fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_file(digest).is_file()
    }

    /// Writes a file atomically and syncs its content.
    fn keep(&self, place: &Path, bytes: &[u8]) -> io::Result<()> {
        let incoming = self.incoming()?;
        atomic_file::replace(place, &incoming.path().join("file"), bytes, Durability::OldOrNew)
    }

    /// The directory of temporary files, which is on the file system of the layers and is emptied at each start.
    #[doc(hidden)]
    pub fn temporary_files(&self) -> PathBuf {
        self.path("incoming")
    }

    /// Creates a temporary directory in `incoming/`.
    fn incoming(&self) -> io::Result<Incoming> {
        let path = self.path("incoming").join(uuid::Uuid::now_v7().simple().to_string());
        fs::create_dir(&path)?;
        Ok(Incoming(path))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.dir.join(name)
    }

    fn blob_file(&self, digest: &Digest) -> PathBuf {
        self.path("blobs/sha256").join(digest.hex())
    }
}

/// A temporary directory that is deleted with its contents when dropped.
struct Incoming(PathBuf);

impl Incoming {
    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let _ = remove_tree(&self.0);
    }
}

/// Turns the layers' directory names, lowest first, into a list that is topmost first and has no duplicates.
///
/// Builders repeat the empty layer for each step that changes nothing, and overlayfs rejects a repeated directory. The
/// topmost copy hides the others anyway.
fn stack(names: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.into_iter().rev().filter(|name| seen.insert(name.clone())).collect()
}

fn too_large(limit: u64) -> ImageError {
    ImageError::Invalid(format!("the image is larger than {limit} bytes; raise the limit with --max-image-size"))
}

fn read_document(path: &Path) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    File::open(path)?.take(DOCUMENT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Nests directories deeper than recursion or one descriptor per level could handle.
    fn deepen(dir: &Path) {
        let mut at = File::open(dir).unwrap();
        for _ in 0..20_000 {
            let below = PathBuf::from(format!("/proc/self/fd/{}/d", at.as_raw_fd()));
            fs::create_dir(&below).unwrap();
            at = File::open(&below).unwrap();
        }
    }

    #[test]
    fn temporary_directories_are_deleted_at_any_depth() {
        // Use tmpfs: a disk may take a minute for this many directories.
        let data = tempfile::tempdir_in("/dev/shm").unwrap();
        let images = Images::open(data.path()).unwrap();
        let (given_up, torn) = (images.incoming().unwrap(), images.incoming().unwrap());
        let places = [given_up.path().to_owned(), torn.path().to_owned()];
        places.iter().for_each(|place| deepen(place));
        drop(given_up);
        assert!(!places[0].exists());
        // Simulate a crash at this point.
        std::mem::forget(torn);
        Images::open(data.path()).unwrap();
        assert!(!places[1].exists());
    }
}

//! Stores the content that ships with apps. Each version is an image whose tag is its own digest.
//!
//! Unlike other images, it never comes from a registry, is never evicted, and is unpacked only when a task needs it.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rialto_data::model::TaskSpec;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::shipped::{BYTES_MAX, digest_in};
use rialto_node_task::dir::{Image, Layers};

use super::blob::Digest;
use super::fetch::{Fetch, Sources};
use super::manifest::Manifest;
use super::throttle::Purpose;
use super::{ImageError, ImageInfo, Images, Lease, Origin, blocking};

/// The number of attempts to obtain a task's content. The records of its holders may arrive after the task.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The size limit of the layers, which include a header for each entry.
const PACKED_BYTES_MAX: u64 = 2 * BYTES_MAX;

impl Images {
    /// Fetches and unpacks the shipped content of a task. Call it on the default namespace's store.
    #[doc(hidden)]
    pub async fn ensure_shipped(&self, task: &TaskSpec, fetch: &dyn Fetch) -> Result<(), String> {
        for mount in &task.container.mounts.shipped {
            let failed = |error: ImageError| format!("{:?}: {error}", mount.source);
            let store = self.of_task(task).map_err(|error| failed(error.into()))?;
            let in_namespace = (store.namespace() != NAMESPACE).then(|| fetch.in_namespace(store.namespace()));
            let name = mount.image(&task.task.app.name);
            store.unpack_shipped(&name, in_namespace.as_deref().unwrap_or(fetch)).await.map_err(failed)?;
        }
        Ok(())
    }

    /// The store of a task's namespace.
    #[doc(hidden)]
    pub fn of_task(&self, task: &TaskSpec) -> io::Result<Images> {
        match task.task.app.namespace.as_str() {
            "" => Ok(self.clone()),
            namespace => self.in_namespace(namespace),
        }
    }

    async fn unpack_shipped(&self, name: &str, fetch: &dyn Fetch) -> Result<(), ImageError> {
        let mut attempts = 1;
        loop {
            let (images, own) = (self.clone(), name.to_owned());
            let fetched = match self.held(name, None) {
                Some(_) => Ok(()),
                None => self.fetch_shipped(name, fetch).await,
            };
            let unpacked = match fetched {
                Ok(()) => blocking(move || images.shipped_layers(&own).map(drop)).await,
                failed => failed,
            };
            match unpacked {
                Err(ImageError::Missing(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
                done => return done,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Fetches the blobs of shipped content from the machines that have it.
    #[doc(hidden)]
    pub async fn fetch_shipped(&self, name: &str, fetch: &dyn Fetch) -> Result<(), ImageError> {
        let digest = digest_of(name)?;
        let pull = self.pulling(name);
        let _guard = pull.mutex.lock().await;
        if self.is_complete(name) {
            return Ok(());
        }
        let holders = fetch.holders(name).await;
        if holders.is_empty() {
            let message = "no other reachable machine has this content; deploy the app again to upload it";
            return Err(ImageError::Missing(message.into()));
        }
        let sources = Sources::new(self, name, &holders, fetch, Purpose::Task).await?;
        self.pull_from_any(Some(&digest), &sources, &pull.progress).await.map(drop)
    }

    /// Returns the unpacked layers of shipped content that this machine has. Blocks.
    #[doc(hidden)]
    pub fn shipped_layers(&self, name: &str) -> Result<(Box<Layers>, Lease), ImageError> {
        match self.ready(name, None)? {
            (Image::Layers(layers), lease) => Ok((layers, lease)),
            _ => Err(ImageError::Invalid(format!("{name} has no layers"))),
        }
    }

    /// The path of this machine's writable copy of a shipped file. The copy is deleted with the name.
    #[doc(hidden)]
    pub fn writable_copy(&self, name: &str) -> PathBuf {
        self.path("copies").join(name.replace('/', "+"))
    }

    /// Stores shipped content from a backup. `blob` returns a blob by its digest. Blocks.
    #[doc(hidden)]
    pub fn restore_shipped<'a>(
        &self,
        name: &str,
        blob: impl Fn(&str) -> Option<&'a [u8]>,
    ) -> Result<ImageInfo, ImageError> {
        let verified = |digest: &Digest| {
            let found = blob(&digest.to_string()).filter(|bytes| Digest::of(bytes) == *digest);
            found.ok_or_else(|| ImageError::Invalid(format!("the backup lacks the blob {digest} of {name}")))
        };
        let manifest = verified(&digest_of(name)?)?;
        for part in Manifest::read(manifest)?.blobs().filter(|part| !self.has_blob(&part.digest)) {
            self.keep(&self.blob_file(&part.digest), verified(&part.digest)?)?;
        }
        self.install(name, &[], manifest, Origin::Import, false)
    }

    /// Checks a manifest that is about to get the name of shipped content.
    pub(super) fn check_shipped(name: &str, bytes: &[u8], manifest: &Manifest) -> Result<(), ImageError> {
        if digest_of(name)? != Digest::of(bytes) {
            return Err(reserved(name));
        }
        match manifest.bytes() > PACKED_BYTES_MAX {
            true => Err(ImageError::Invalid(format!("a shipped path cannot exceed {} MiB", BYTES_MAX >> 20))),
            false => Ok(()),
        }
    }

    /// Makes the entries of new blobs and names durable.
    pub(super) fn sync_entries(&self) -> io::Result<()> {
        ["blobs/sha256", "names"].into_iter().try_for_each(|dir| File::open(self.path(dir))?.sync_all())
    }
}

/// The digests and sizes of the blobs that a manifest lists.
pub fn blobs_in(manifest: &[u8]) -> Result<Vec<(String, u64)>, ImageError> {
    Ok(Manifest::read(manifest)?.blobs().map(|blob| (blob.digest.to_string(), blob.bytes)).collect())
}

fn digest_of(name: &str) -> Result<Digest, ImageError> {
    digest_in(name).and_then(Digest::from_hex).ok_or_else(|| reserved(name))
}

fn reserved(name: &str) -> ImageError {
    ImageError::Invalid(format!("the image name {name:?} is reserved for files that ship with apps; choose another"))
}

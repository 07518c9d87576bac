//! Pulls an image: fetches its manifest and blobs, and unpacks the layers while they are downloading.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Instant;

use futures::FutureExt;
use futures::stream::{self, StreamExt};
use rialto_data::base::ids::PeerId;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::shipped::is_shipped;
use rialto_data::model::{PullPolicy, TaskSpec};
use rialto_node_base::background;
use rialto_node_base::instruments::PULLS;
use rialto_node_task::dir::Image;

use super::blob::Digest;
use super::fetch::{Bytes, Fetch, Source, Sources};
use super::layer_names::ImageLayer;
use super::logins::Login;
use super::manifest::{BlobRef, Config, Manifest, choices, is_index};
use super::name::Reference;
use super::progress::{LayerState, Progress, Pulling};
use super::registry::Registry;
use super::registry_config::Endpoint;
use super::resolve::DEPTH_MAX;
use super::throttle::Purpose;
use super::unpack::Budget;
use super::{ImageError, ImageInfo, Images, Lease, Origin, blocking};

/// The most layers of one image to process concurrently.
pub(super) const LAYERS_AT_ONCE_MAX: usize = 4;
/// The most attempts to prepare an image. An attempt fails if it finds a damaged file or the image was just evicted.
const ATTEMPTS_MAX: usize = 4;

/// The shared state of one image pull.
#[derive(Default)]
pub(super) struct Pull {
    /// Held while pulling. Other callers wait for it and then find the image in the store.
    pub mutex: tokio::sync::Mutex<()>,
    pub progress: Progress,
}

impl Images {
    /// Prepares a task's image. A missing image is pulled from the first peer that has it, or else from its registry.
    ///
    /// If the task has an image digest, that exact image is used. Otherwise any local image with the name will do.
    #[doc(hidden)]
    pub async fn ensure(&self, task: &TaskSpec, fetch: &dyn Fetch) -> Result<(Image, Lease), ImageError> {
        match task.task.app.namespace.as_str() {
            "" | NAMESPACE => self.ensure_here(task, fetch).await,
            other => self.in_namespace(other)?.ensure_here(task, &*fetch.in_namespace(other)).await,
        }
    }

    async fn ensure_here(&self, task: &TaskSpec, fetch: &dyn Fetch) -> Result<(Image, Lease), ImageError> {
        let name = task.image.as_str();
        super::check_name(name)?;
        let wrong = |digest| ImageError::Invalid(format!("{digest:?} is not a SHA-256 digest"));
        let digest = task.image_digest.as_deref();
        let digest = digest.map(|digest| Digest::parse(digest).ok_or_else(|| wrong(digest))).transpose()?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            if self.held(name, digest.as_ref()).is_none() {
                let pull = self.pulling(name);
                let _guard = pull.mutex.lock().await;
                if self.held(name, digest.as_ref()).is_none() {
                    let mut sources = Sources::new(self, name, &task.image_at, fetch, Purpose::Task).await?;
                    if task.pull == PullPolicy::Never {
                        sources.registries.clear();
                    }
                    self.pull_from_any(digest.as_ref(), &sources, &pull.progress)
                        .await
                        .map_err(|error| match error {
                            ImageError::Missing(reason) if task.pull == PullPolicy::Never => ImageError::Missing(
                                format!("registries are not used because pull_policy is never: {reason}"),
                            ),
                            error => error,
                        })
                        .map_err(|error| self.with_damage(name, error))?;
                }
            }
            let (images, own, digest) = (self.clone(), name.to_owned(), digest.clone());
            match blocking(move || images.ready(&own, digest.as_ref())).await {
                Err(ImageError::Missing(_)) if attempts < ATTEMPTS_MAX => {}
                ready => return ready,
            }
        }
    }

    /// Pulls the current image from its registry. If no registry provides it, pulls it from the peers `from`. Damaged
    /// files of the local copy are replaced.
    pub async fn pull(&self, name: &str, from: &[PeerId], fetch: &dyn Fetch) -> Result<ImageInfo, ImageError> {
        let pull = self.pulling(name);
        let _guard = pull.mutex.lock().await;
        let sources = Sources::new(self, name, from, fetch, Purpose::Pull).await?;
        let (images, own) = (self.clone(), name.to_owned());
        blocking(move || images.verify(&own)).await?;
        let registries = sources.in_turn().map(Source::Registry);
        let (begun, mut reasons) = (Instant::now(), Vec::new());
        for source in registries.chain(sources.holders.iter().map(|peer| Source::Holder(*peer))) {
            match self.pull_from(None, &source, &sources, &pull.progress).await {
                Ok(info) => return PULLS.record(begun, Ok(info)),
                Err(error) => reasons.push(format!("{}: {error}", source.name())),
            }
        }
        PULLS.record(begun, Err(nowhere(reasons)))
    }

    /// Pulls a short name from the default registry, subject to the back-off. The image keeps the short name.
    #[doc(hidden)]
    pub async fn pull_short_name(&self, name: &str, fetch: &dyn Fetch) -> Result<ImageInfo, ImageError> {
        let pull = self.pulling(name);
        let _guard = pull.mutex.lock().await;
        let sources = Sources::new(self, name, &[], fetch, Purpose::Task).await?;
        let mut reasons = Vec::new();
        for throttled in sources.in_turn() {
            match throttled.resolve().await {
                // A pull by digest never replaces an image that has been imported in the meantime.
                Ok(digest) => return self.pull_from_any(Some(&digest), &sources, &pull.progress).await,
                Err(error) => reasons.push(format!("{}: {error}", throttled.registry.host())),
            }
        }
        Err(nowhere(reasons))
    }

    /// Returns the full reference, at the default registry, of a name that has no registry.
    pub fn whole_name(&self, name: &str) -> Option<String> {
        self.0.registries.whole_name(name)
    }

    /// Checks that a registry accepts a login. `registry` is `HOST[:PORT]`.
    pub async fn enter(&self, registry: &str, login: Login) -> Result<(), ImageError> {
        let endpoint = Endpoint { credentials: Some(login.into()), helper: None, ..self.0.registries.door(registry)? };
        Ok(Registry::new(self, endpoint).enter().await?)
    }

    /// Returns the progress handle of an image, even if its pull has not started.
    pub fn progress(&self, name: &str) -> Progress {
        self.pulling(name).progress.clone()
    }

    /// Returns the active pulls and their progress.
    pub fn pulls(&self) -> Vec<(String, Pulling)> {
        let pulling = self.0.pulling.lock().unwrap_or_else(PoisonError::into_inner);
        let waited_for = pulling.iter().filter(|(_, pull)| Arc::strong_count(pull) > 1);
        waited_for.map(|(name, pull)| (name.clone(), pull.progress.watch().borrow().clone())).collect()
    }

    /// Streams a blob of an image for another peer, downloading it from the image's registry if necessary.
    pub fn blob_of(&self, name: &str, digest: &str, bytes: u64) -> Result<Bytes, ImageError> {
        let digest =
            Digest::parse(digest).ok_or_else(|| ImageError::Invalid(format!("{digest:?} is not a SHA-256 digest")))?;
        let blob = BlobRef { digest, bytes };
        if bytes > self.0.bounds.0 {
            return Err(super::too_large(self.0.bounds.0));
        }
        let is_stored = self.has_blob(&blob.digest);
        if !is_stored {
            if self.endpoints(&Reference::parse(name)?, true)?.is_empty() {
                return Err(ImageError::Missing(
                    "the blob is not on this machine, and the image has no registry".into(),
                ));
            }
            // Machines that disagree about the election could otherwise wait for each other.
            if self.download_state(&blob.digest).waits_for_peer.load(Ordering::SeqCst) {
                return Err(ImageError::Missing(
                    "this machine is itself waiting for the blob from another machine".into(),
                ));
            }
        }
        let (images, name, wanted) = (self.clone(), name.to_owned(), blob.clone());
        let fetching = background::spawn(async move {
            // The download continues if the requester disconnects, because other peers will need the blob too.
            let sources = Sources::new(&images, &name, &[], &(), Purpose::Task).await?;
            images.obtain(&wanted, &sources, &Progress::default()).await
        });
        let data = super::follow::follow(self.clone(), blob.clone(), fetching);
        // A download verifies the blob once for all the peers that follow it.
        Ok(if is_stored { self.verifying(blob.digest, data) } else { data })
    }

    pub(super) fn pulling(&self, name: &str) -> Arc<Pull> {
        let mut pulling = self.0.pulling.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the entries that are no longer in use.
        pulling.retain(|_, pull| Arc::strong_count(pull) > 1 || pull.progress.is_watched());
        pulling.entry(name.to_owned()).or_default().clone()
    }

    pub(super) async fn pull_from_any(
        &self,
        digest: Option<&Digest>,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<ImageInfo, ImageError> {
        let (begun, mut reasons) = (Instant::now(), Vec::new());
        for source in sources.of_manifest() {
            match self.pull_from(digest, &source, sources, progress).await {
                Ok(info) => return PULLS.record(begun, Ok(info)),
                Err(error) => reasons.push(format!("{}: {error}", source.name())),
            }
        }
        PULLS.record(begun, Err(nowhere(reasons)))
    }

    /// Pulls the image whose manifest `source` provides.
    async fn pull_from(
        &self,
        digest: Option<&Digest>,
        source: &Source<'_>,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<ImageInfo, ImageError> {
        let mut bytes = sources.manifest(source, digest).await?;
        let mut indexes = Vec::new();
        let mut is_architecture_listed = false;
        while is_index(&bytes) && indexes.len() < DEPTH_MAX {
            let here = choices(&bytes)?.into_iter().next();
            let here = here
                .ok_or_else(|| ImageError::Invalid("the image is not available for this machine's platform".into()))?;
            is_architecture_listed |= here.architecture.is_some();
            indexes.push(bytes);
            bytes = sources.manifest(source, Some(&here.named.digest)).await?;
        }
        let manifest = Manifest::read(&bytes)?;
        self.check_size(&manifest)?;
        let documents: Vec<Digest> = indexes.iter().chain([&bytes]).map(|document| Digest::of(document)).collect();
        let _blobs = self.lease(&documents, &manifest, None);
        let (images, wanted) = (self.clone(), manifest.clone());
        blocking(move || {
            images.verify_blob(&wanted.config.digest)?;
            images.free_space_for(&wanted)
        })
        .await?;
        self.obtain(&manifest.config, sources, progress).await?;
        if !is_architecture_listed {
            self.check_platform(&manifest)?;
        }
        let config = self.config_of(&manifest)?;
        let _layers = self.lease(&documents, &manifest, Some(&config));
        progress.begin(&manifest.layers);
        self.pull_layers(&manifest, &config, sources, progress).await?;
        let origin = match source {
            Source::Registry(throttled) => Origin::Registry(throttled.registry.host().to_owned()),
            Source::Holder(_) | Source::Fetcher(_) => Origin::Peer,
        };
        let (images, name, is_pinned) = (self.clone(), sources.image.to_owned(), digest.is_some());
        self.unpacking(move || images.install(&name, &indexes, &bytes, origin, is_pinned)).await
    }

    /// Downloads the layers and unpacks them meanwhile.
    ///
    /// After a failure, the downloads in progress finish. Otherwise each retry would request them again.
    async fn pull_layers(
        &self,
        manifest: &Manifest,
        config: &Config,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        let (budget, has_failed) = (self.budget(), &AtomicBool::new(false));
        let layers = manifest.layers.iter().zip(ImageLayer::all(sources.image, manifest, config));
        let pulls = layers.map(|(blob, layer)| {
            let budget = budget.clone();
            let pull = async move {
                match has_failed.load(Ordering::Relaxed) {
                    true => Ok(()),
                    false if is_shipped(sources.image) => self.obtain(blob, sources, progress).await,
                    false => self.pull_layer(blob, &layer, &budget, sources, progress).await,
                }
            };
            pull.boxed()
        });
        let mut pulls = stream::iter(pulls.collect::<Vec<_>>()).buffer_unordered(LAYERS_AT_ONCE_MAX);
        let mut all = Ok(());
        while let Some(pulled) = pulls.next().await {
            has_failed.fetch_or(pulled.is_err(), Ordering::Relaxed);
            all = all.and(pulled);
        }
        all
    }

    async fn pull_layer(
        &self,
        blob: &BlobRef,
        layer: &ImageLayer,
        budget: &Arc<Budget>,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        let download = async {
            self.obtain(blob, sources, progress).await?;
            progress.is(blob, LayerState::Unpacking);
            Ok(())
        };
        let unpack = || {
            let images = self.clone();
            let layer = layer.clone();
            let budget = budget.clone();
            self.unpacking(move || images.unpack(&layer, None, &budget))
        };
        if !self.unpack_during(download, blob, layer, budget).await? {
            match unpack().await {
                // The store already had the blob, but it was damaged.
                Err(ImageError::Missing(_)) => {
                    self.obtain(blob, sources, progress).await?;
                    unpack().await?;
                }
                unpacked => unpacked?,
            }
        }
        progress.is(blob, LayerState::Ready);
        Ok(())
    }
}

pub(super) fn nowhere(reasons: Vec<String>) -> ImageError {
    ImageError::Missing(match reasons.is_empty() {
        true => {
            "no machine is known to have the image, and its name includes no registry; import it with `rialto image \
             import`, or name a registry (HOST/NAME)"
                .into()
        }
        false => format!("{}: {}", rialto_data::model::images::PULL_FAILED, reasons.join("; ")),
    })
}

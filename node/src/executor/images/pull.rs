//! From a name to an image that is ready to run: its manifest, its blobs, its layers unpacked while
//! others still come.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use futures::FutureExt;
use futures::stream::{self, StreamExt, TryStreamExt};
use rialto_protocol::ids::PeerId;
use rialto_protocol::model::{PullPolicy, TaskSpec};

use super::blob::Digest;
use super::fetch::{Bytes, Fetch, Source, Sources};
use super::logins::Login;
use super::manifest::{Config, Manifest, Named, choices, is_index};
use super::name::Reference;
use super::progress::{LayerState, Progress, Pulling};
use super::registry::Registry;
use super::registry_config::Endpoint;
use super::resolve::DEPTH_MAX;
use super::{IMAGE_BYTES_MAX, ImageError, ImageInfo, Images, Lease, Origin, blocking};
use crate::executor::task::dir::Image;

/// Layers of one image on their way at once.
pub(super) const LAYERS_AT_ONCE_MAX: usize = 4;

/// An image on its way.
#[derive(Default)]
pub(super) struct Pull {
    /// Whoever holds it brings the image; the others wait, and find it here.
    turn: tokio::sync::Mutex<()>,
    progress: Progress,
}

impl Images {
    /// What a container of a task is made of, fetched if it is not here: from the first machine that has it, else from
    /// the registry that its name means. The digest says which of all that ever had the name; without one, whatever is
    /// here under it will do.
    pub(in crate::executor) async fn ensure(
        &self,
        task: &TaskSpec,
        fetch: &dyn Fetch,
    ) -> Result<(Image, Lease), ImageError> {
        let name = task.image.as_str();
        super::check_name(name)?;
        let wrong = |digest| ImageError::Invalid(format!("{digest:?} is no digest"));
        let digest = task.image_digest.as_deref();
        let digest = digest.map(|digest| Digest::parse(digest).ok_or_else(|| wrong(digest))).transpose()?;
        for last in [false, true] {
            if self.held(name, digest.as_ref()).is_none() {
                let pull = self.pulling(name);
                let _turn = pull.turn.lock().await;
                if self.held(name, digest.as_ref()).is_none() {
                    let mut sources = Sources::new(self, name, &task.image_at, fetch).await?;
                    if task.pull == PullPolicy::Never {
                        sources.registries.clear();
                    }
                    self.bring(digest.as_ref(), &sources, &pull.progress).await.map_err(|error| match error {
                        ImageError::Missing(reason) if task.pull == PullPolicy::Never => {
                            ImageError::Missing(format!("no registry may be asked (pull_policy: never): {reason}"))
                        }
                        error => error,
                    })?;
                }
            }
            let (images, own, digest) = (self.clone(), name.to_owned(), digest.clone());
            match blocking(move || images.ready(&own, digest.as_ref())).await {
                // It may have been given up in this moment.
                Err(ImageError::Missing(_)) if !last => {}
                ready => return ready,
            }
        }
        Err(ImageError::Missing("it is given up again and again".into()))
    }

    /// Brings an image here as its registry has it now; where no registry can be asked, as the peers
    /// `from` have it.
    pub async fn pull(&self, name: &str, from: &[PeerId], fetch: &dyn Fetch) -> Result<ImageInfo, ImageError> {
        let pull = self.pulling(name);
        let _turn = pull.turn.lock().await;
        let sources = Sources::new(self, name, from, fetch).await?;
        let registries = sources.registries.iter().map(Source::Registry);
        let mut reasons = Vec::new();
        for source in registries.chain(sources.holders.iter().map(|peer| Source::Holder(*peer))) {
            match self.bring_by(None, &source, &sources, &pull.progress).await {
                Ok(info) => return Ok(info),
                Err(error) => reasons.push(format!("{}: {error}", source.name())),
            }
        }
        Err(nowhere(reasons))
    }

    /// What an image that is named without a registry is called at the one that is asked for such.
    pub fn whole_name(&self, name: &str) -> Option<String> {
        self.0.registries.whole_name(name)
    }

    /// The digest of what a name means at its registry now.
    pub async fn resolve(&self, name: &str) -> Result<String, ImageError> {
        let sources = Sources::new(self, name, &[], &()).await?;
        let mut reasons = Vec::new();
        for source in sources.of_manifest() {
            match sources.manifest(&source, None).await {
                Ok(bytes) => return Ok(Digest::of(&bytes).to_string()),
                Err(error) => reasons.push(format!("{}: {error}", source.name())),
            }
        }
        Err(nowhere(reasons))
    }

    /// Whether a registry opens to somebody. `registry` is `HOST[:PORT]`.
    pub async fn enter(&self, registry: &str, login: Login) -> Result<(), ImageError> {
        let endpoint = Endpoint { credentials: Some(login.into()), ..self.0.registries.door(registry)? };
        Ok(Registry::new(&self.0.connections, endpoint)?.enter().await?)
    }

    /// How far an image is on its way; also before anybody has begun to fetch it.
    pub fn progress(&self, name: &str) -> Progress {
        self.pulling(name).progress.clone()
    }

    /// Images that somebody waits for, and how far each is.
    pub fn pulls(&self) -> Vec<(String, Pulling)> {
        let pulling = self.0.pulling.lock().unwrap_or_else(PoisonError::into_inner);
        let waited_for = pulling.iter().filter(|(_, pull)| Arc::strong_count(pull) > 1);
        waited_for.map(|(name, pull)| (name.clone(), pull.progress.watch().borrow().clone())).collect()
    }

    /// A blob that another peer needs of an image, while it comes from the image's registry.
    pub fn blob_of(&self, name: &str, digest: &str, bytes: u64) -> Result<Bytes, ImageError> {
        let digest = Digest::parse(digest).ok_or_else(|| ImageError::Invalid(format!("{digest:?} is no digest")))?;
        let blob = Named { digest, bytes };
        if bytes > IMAGE_BYTES_MAX {
            return Err(ImageError::Invalid("no blob is that large".into()));
        }
        if !self.has_blob(&blob.digest) {
            if self.0.registries.endpoints(&Reference::parse(name)?)?.is_empty() {
                return Err(ImageError::Missing("it is not here, and no registry has it".into()));
            }
            // Machines that disagree on who fetches it could else wait for each other.
            if self.on_its_way(&blob.digest).comes_by_another.load(Ordering::SeqCst) {
                return Err(ImageError::Missing("it waits for another machine to fetch it".into()));
            }
        }
        let (images, name, wanted) = (self.clone(), name.to_owned(), blob.clone());
        let fetching = tokio::spawn(async move {
            // It goes on when the one who asked is gone: others will ask, too.
            let sources = Sources::new(&images, &name, &[], &()).await?;
            images.obtain(&wanted, &sources, &Progress::default()).await
        });
        Ok(super::follow::follow(self.clone(), blob, fetching))
    }

    fn pulling(&self, name: &str) -> Arc<Pull> {
        let mut pulling = self.0.pulling.lock().unwrap_or_else(PoisonError::into_inner);
        // Those that nobody waits for any more make room.
        pulling.retain(|_, pull| Arc::strong_count(pull) > 1 || pull.progress.is_watched());
        pulling.entry(name.to_owned()).or_default().clone()
    }

    async fn bring(
        &self,
        digest: Option<&Digest>,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<ImageInfo, ImageError> {
        let mut reasons = Vec::new();
        for source in sources.of_manifest() {
            match self.bring_by(digest, &source, sources, progress).await {
                Ok(info) => return Ok(info),
                Err(error) => reasons.push(format!("{}: {error}", source.name())),
            }
        }
        Err(nowhere(reasons))
    }

    /// Brings the image whose manifest this source has.
    async fn bring_by(
        &self,
        digest: Option<&Digest>,
        source: &Source<'_>,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<ImageInfo, ImageError> {
        let mut bytes = sources.manifest(source, digest).await?;
        let mut indexes = Vec::new();
        while is_index(&bytes) && indexes.len() < DEPTH_MAX {
            let here = choices(&bytes)?.into_iter().next();
            let here = here.ok_or_else(|| ImageError::Invalid("it is not made for this kind of machine".into()))?;
            indexes.push(bytes);
            bytes = sources.manifest(source, Some(&here.named.digest)).await?;
        }
        let manifest = Manifest::read(&bytes)?;
        let documents: Vec<Digest> = indexes.iter().chain([&bytes]).map(|document| Digest::of(document)).collect();
        let _blobs = self.lease(&documents, &manifest, None);
        let (images, wanted) = (self.clone(), manifest.clone());
        blocking(move || images.make_room_for(&wanted)).await?;
        self.obtain(&manifest.config, sources, progress).await?;
        let config = self.config_of(&manifest)?;
        let _layers = self.lease(&documents, &manifest, Some(&config));
        progress.begin(&manifest.layers);
        self.bring_layers(&manifest, &config, sources, progress).await?;
        let origin = match source {
            Source::Registry(registry) => Origin::Registry(registry.host().to_owned()),
            Source::Holder(_) | Source::Fetcher(_) => Origin::Peer,
        };
        let (images, name, is_pinned) = (self.clone(), sources.image.to_owned(), digest.is_some());
        blocking(move || images.install(&name, &indexes, &bytes, origin, is_pinned)).await
    }

    /// Each layer is unpacked as soon as it is here.
    async fn bring_layers(
        &self,
        manifest: &Manifest,
        config: &Config,
        sources: &Sources<'_>,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        let budget = self.budget();
        let layers = manifest.layers.iter().zip(&config.layers);
        let bring = layers.map(|(layer, id)| {
            let budget = budget.clone();
            let bring = async move {
                self.obtain(layer, sources, progress).await?;
                progress.is(layer, LayerState::Unpacking);
                let (images, packed, id) = (self.clone(), layer.digest.clone(), id.clone());
                blocking(move || images.unpack(&packed, &id, &budget)).await?;
                progress.is(layer, LayerState::Ready);
                Ok::<(), ImageError>(())
            };
            bring.boxed()
        });
        stream::iter(bring.collect::<Vec<_>>()).buffer_unordered(LAYERS_AT_ONCE_MAX).try_collect().await
    }
}

fn nowhere(reasons: Vec<String>) -> ImageError {
    ImageError::Missing(match reasons.is_empty() {
        true => "no machine is known to have it, and its name says no registry: bring it in by \
                 `rialto image import`, or name a registry (HOST/NAME)"
            .into(),
        false => format!("it cannot be fetched: {}", reasons.join("; ")),
    })
}

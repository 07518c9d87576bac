//! The executor's images: as the API shows them, and as other peers give them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use rialto_protocol::api::{ImageSays, LayerRow, LoginBody};
use rialto_protocol::event::Request;
use rialto_protocol::ids::PeerId;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::io::{ReaderStream, StreamReader, SyncIoBridge};
use tokio_util::sync::CancellationToken;

use super::network::Opener;
use crate::api::{self, Blob, Forward, Given, ImageError, Imported, Manifest, Streamed};
use crate::api::{fetch_blob, fetch_blob_of, fetch_manifest, fetch_turn};
use crate::executor::images::{
    self as store, Bytes, Config, Digest, Fetch, Freed, ImageInfo, Images, LayerAt, Login, Naming, Pulling, Turns,
};
use crate::handle::Handle;

/// Between two looks at the disk.
const RELIEVE_EVERY: Duration = Duration::from_secs(60);
/// Machines that are asked whose turn it is, one after the other, until one answers.
const KEEPERS_MAX: usize = 2;
/// The longest time between two looks for images that are too old.
const COLLECT_EVERY: Duration = Duration::from_secs(3_600);
/// The media type of a manifest that does not name its own.
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// Why a machine without containers keeps no images.
const NO_IMAGES: &str = "this machine runs no containers and keeps no images: import it at another one";

/// The image store behind the API; without one everything is refused.
pub struct ImagesForApi {
    pub store: Option<Images>,
    pub fetch: Arc<dyn Fetch>,
}

impl ImagesForApi {
    fn store(&self) -> Result<Images, ImageError> {
        self.store.clone().ok_or_else(|| ImageError::Invalid(NO_IMAGES.into()))
    }
}

impl api::Images for ImagesForApi {
    fn import(
        &self,
        name: Option<String>,
        fallback: Option<String>,
        archive: Streamed,
    ) -> BoxFuture<'_, Result<Imported, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let archive = SyncIoBridge::new(StreamReader::new(archive));
            let import = move || {
                let naming = name.as_deref().map_or(Naming::OwnOr(fallback.as_deref()), Naming::As);
                images.import(naming, archive)
            };
            Ok(imported(blocking(import).await?))
        })
    }

    fn whole_name(&self, name: &str) -> Option<String> {
        self.store.as_ref()?.whole_name(name)
    }

    fn resolve(&self, name: String) -> BoxFuture<'_, Result<String, ImageError>> {
        Box::pin(async move { self.store()?.resolve(&name).await.map_err(refused) })
    }

    fn enter(&self, registry: String, login: LoginBody) -> BoxFuture<'_, Result<(), ImageError>> {
        Box::pin(async move {
            let login = Login { user: login.user, password: login.password };
            self.store()?.enter(&registry, login).await.map_err(refused)
        })
    }

    fn pull(
        &self,
        name: String,
        holders: Vec<PeerId>,
        told: watch::Sender<Vec<LayerRow>>,
    ) -> BoxFuture<'_, Result<Imported, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let mut progress = images.progress(&name).watch();
            let mut pulling = std::pin::pin!(images.pull(&name, &holders, &*self.fetch));
            loop {
                let done = tokio::select! {
                    done = &mut pulling => Some(done),
                    Ok(()) = progress.changed() => None,
                };
                told.send_replace(progress.borrow_and_update().layers.iter().map(row).collect());
                if let Some(done) = done {
                    return Ok(imported(done.map_err(refused)?));
                }
            }
        })
    }

    fn says(&self, name: String) -> BoxFuture<'_, Result<(ImageSays, String), ImageError>> {
        Box::pin(async move {
            let missing = ImageError::NotFound(format!("image {name}"));
            let Some(images) = self.store.clone() else { return Err(missing) };
            let found = blocking(move || Ok(images.get(&name).zip(images.configuration(&name)))).await?;
            found.map(|(info, config)| (says(config), info.digest)).ok_or(missing)
        })
    }

    fn pulls(&self) -> Vec<(String, u64, u64)> {
        let all = self.store.as_ref().map(Images::pulls).unwrap_or_default();
        let sum = |layers: &[LayerAt], of: fn(&LayerAt) -> u64| layers.iter().map(of).sum::<u64>();
        let row = |(name, pulling): (String, Pulling)| {
            let layers = &pulling.layers;
            (name, sum(layers, |layer| layer.bytes), sum(layers, |layer| layer.bytes_total))
        };
        all.into_iter().map(row).collect()
    }

    fn remove(&self, name: String) -> BoxFuture<'_, Result<Given, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let missing = ImageError::NotFound(format!("image {name}"));
            blocking(move || images.remove(&name)).await?.map(given).ok_or(missing)
        })
    }

    fn collect(&self, unused_for: Option<Duration>) -> BoxFuture<'_, Result<Given, ImageError>> {
        Box::pin(async move {
            match self.store.clone() {
                Some(images) => blocking(move || images.collect(unused_for)).await.map(given),
                None => Ok(Given::default()),
            }
        })
    }

    fn manifest(&self, name: String) -> BoxFuture<'_, Result<Manifest, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let missing = ImageError::NotFound(format!("image {name}"));
            let found = blocking(move || Ok(images.get(&name).zip(images.manifest(&name)))).await?;
            let (info, bytes) = found.ok_or(missing)?;
            Ok(Manifest { digest: info.digest, media_type: media_type(&bytes), bytes: bytes.into() })
        })
    }

    fn blob(&self, digest: String) -> BoxFuture<'_, Result<Blob, ImageError>> {
        Box::pin(async move {
            let path = self.store()?.blob(&digest).ok_or_else(|| ImageError::NotFound(format!("blob {digest}")))?;
            let file = tokio::fs::File::open(path).await?;
            let bytes = file.metadata().await?.len();
            Ok(Blob { bytes, data: ReaderStream::with_capacity(file, 64 << 10).boxed() })
        })
    }

    fn blob_of(&self, image: String, digest: String, bytes: u64) -> BoxFuture<'_, Result<Blob, ImageError>> {
        Box::pin(async move {
            let data = self.store()?.blob_of(&image, &digest, bytes).map_err(refused)?;
            Ok(Blob { bytes, data })
        })
    }
}

fn imported(image: ImageInfo) -> Imported {
    Imported { name: image.name, digest: image.digest, bytes: image.bytes, layers: image.layers }
}

fn says(config: Config) -> ImageSays {
    ImageSays {
        entrypoint: config.entrypoint,
        command: config.command,
        environment: config.environment,
        working_dir: config.working_dir,
        user: config.user,
        stop_signal: config.stop_signal,
        exposed_ports: config.exposed_ports,
        volumes: config.volumes,
        labels: config.labels,
        health: config.healthcheck.map(Into::into),
        layers: config.layers.iter().map(Digest::to_string).collect(),
    }
}

fn given(freed: Freed) -> Given {
    Given { images: freed.images.into_iter().map(|image| (image.name, image.digest)).collect(), bytes: freed.bytes }
}

fn row(layer: &LayerAt) -> LayerRow {
    let state = layer.state.word().into();
    LayerRow { digest: layer.digest.clone(), bytes: layer.bytes, bytes_total: layer.bytes_total, state }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, store::ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    let done = tokio::task::spawn_blocking(work).await.map_err(|error| ImageError::Io(io::Error::other(error)))?;
    done.map_err(refused)
}

fn refused(error: store::ImageError) -> ImageError {
    match error {
        store::ImageError::Invalid(reason) => ImageError::Invalid(reason),
        store::ImageError::Missing(what) => ImageError::Unavailable(what),
        store::ImageError::Io(error) => ImageError::Io(error),
    }
}

fn media_type(manifest: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Typed {
        #[serde(rename = "mediaType")]
        media_type: Option<String>,
    }
    let named = serde_json::from_slice::<Typed>(manifest).ok().and_then(|typed| typed.media_type);
    named.unwrap_or_else(|| MANIFEST_TYPE.into())
}

/// Asks other peers for images, by their API over the mesh, which knows their addresses.
pub struct FetchByMesh {
    me: PeerId,
    forward: Forward<Opener>,
    handle: Handle,
    turns: Arc<Turns>,
}

impl FetchByMesh {
    pub fn new(me: PeerId, opener: Opener, handle: Handle, turns: Arc<Turns>) -> Self {
        Self { me, forward: Forward::new(opener), handle, turns }
    }
}

impl Fetch for FetchByMesh {
    fn manifest<'a>(&'a self, from: PeerId, image: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move {
            let manifest = fetch_manifest(&self.forward, from, image).await.map_err(io::Error::other)?;
            Ok(futures::stream::iter([Ok(manifest.bytes)]).boxed())
        })
    }

    fn blob<'a>(&'a self, from: PeerId, digest: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move {
            let blob = fetch_blob(&self.forward, from, digest).await;
            Ok(blob.map_err(io::Error::other)?.data)
        })
    }

    fn blob_of<'a>(
        &'a self,
        from: PeerId,
        image: &'a str,
        digest: &'a str,
        bytes: u64,
    ) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move {
            let blob = fetch_blob_of(&self.forward, from, image, digest, bytes).await;
            Ok(blob.map_err(io::Error::other)?.data)
        })
    }

    fn having<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Vec<PeerId>> {
        let ring = digest.ring();
        Box::pin(async move {
            self.handle.read(move |brain, now| brain.view(now).having_layer(ring)).await.unwrap_or_default()
        })
    }

    fn turn<'a>(&'a self, digest: &'a Digest, failed: Option<PeerId>) -> BoxFuture<'a, Option<PeerId>> {
        Box::pin(async move {
            let ring = digest.ring();
            let keepers = self.handle.read(move |brain, now| brain.view(now).nearest(ring, KEEPERS_MAX)).await?;
            for keeper in keepers {
                let fetcher = if keeper == self.me {
                    self.turns.take(digest, self.me, failed)
                } else {
                    match fetch_turn(&self.forward, keeper, &digest.to_string(), failed).await {
                        Ok(fetcher) => fetcher,
                        Err(_) => continue,
                    }
                };
                return Some(fetcher).filter(|fetcher| *fetcher != self.me);
            }
            None
        })
    }
}

/// Keeps what the cluster is told of this machine's images true: some come with tasks, and some go for
/// want of room. Ends with the peer.
pub async fn announce(images: Images, machine: String, handle: Handle) {
    let mut changes = images.changes();
    loop {
        changes.borrow_and_update();
        let (store, name) = (images.clone(), machine.clone());
        let here = tokio::task::spawn_blocking(move || store.list()).await.unwrap_or_default();
        let told = handle.read(move |brain, now| {
            let rows = brain.view(now).images().into_iter().filter(|row| row.machines.contains(&name));
            rows.map(|row| (row.name, row.digest)).collect::<BTreeSet<_>>()
        });
        let Some(told) = told.await else { return };
        let mut requests = Vec::new();
        for ImageInfo { name, digest, bytes, layers } in &here {
            if !told.contains(&(name.clone(), digest.clone())) {
                let (name, digest, layers) = (name.clone(), digest.clone(), layers.clone());
                requests.push(Request::Image { name, digest, bytes: *bytes, layers, present: true, brought: false });
            }
        }
        for (name, digest) in told.into_iter().filter(|(name, _)| here.iter().all(|image| image.name != *name)) {
            let (bytes, layers) = (0, Vec::new());
            requests.push(Request::Image { name, digest, bytes, layers, present: false, brought: false });
        }
        for request in requests {
            if handle.request(request).await.is_err() {
                return;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Makes room for as long as the disk is short of it.
pub async fn relieve(images: Images, closing: CancellationToken) {
    every(RELIEVE_EVERY, closing, move || images.relieve(0)).await;
}

/// Gives up what no task has used for longer than `keep`, and what a registry has.
pub async fn collect(images: Images, keep: Duration, closing: CancellationToken) {
    every(keep.clamp(Duration::from_secs(1), COLLECT_EVERY), closing, move || {
        let freed = images.collect(Some(keep))?;
        for image in &freed.images {
            tracing::info!(image = image.name, "no task has used it for long: it is given up");
        }
        Ok(freed)
    })
    .await;
}

/// Does something with the images again and again until the peer ends.
async fn every<W>(period: Duration, closing: CancellationToken, work: W)
where
    W: Fn() -> Result<Freed, store::ImageError> + Clone + Send + 'static,
{
    // Not at once: what the last life ran may be about to start again.
    let mut ticks = tokio::time::interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while closing.run_until_cancelled(ticks.tick()).await.is_some() {
        if let Err(error) = blocking(work.clone()).await {
            tracing::warn!(%error, "what no task needs cannot be given up");
        }
    }
}

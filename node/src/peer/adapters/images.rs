//! Connects the image store to the API and to other peers, and records its images in the ledger.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use rialto_node_api as api;
use rialto_node_api::{Blob, ByteStream, Forward, ImageError, Imported, Manifest, Reclaimed};
use rialto_node_api::{InNamespace, fetch_blob, fetch_blob_of, fetch_manifest, fetch_puller, query_gate};
use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_images as store;
use rialto_node_images::gate::{Decision, Query};
use rialto_node_images::{
    Bytes, Config, Coordinator, Digest, Fetch, Freed, ImageInfo, Images, LayerAt, Login, LookupError, Naming,
    PullElection, Pulling,
};
use rialto_node_runner::{Failure, Next, Worker};
use rialto_protocol::api::{ImageConfig, LayerRow, LoginBody};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::images::{IMPORT_MARK, digest_of};
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::ImageUses;
use serde::Deserialize;
use tokio::sync::watch;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::network::Opener;
use super::patient_peers::PatientPeers;
use crate::peer::context::{self, Context};
use crate::peer::services::image_retention::ImageRetention;

/// Number of pull election coordinators that are tried, in order, until one responds.
const COORDINATORS_MAX: usize = 2;
/// The delay before a record that the brain has refused is offered again.
const REFUSED_RETRY: Duration = Duration::from_secs(30);
/// The media type assumed for a manifest that declares none.
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// The error on a machine that has no image store.
const NO_IMAGES: &str = "this machine runs no containers and stores no images; import the image on another machine";

/// The API's access to the image store. Without a store, image operations fail.
pub struct ImagesForApi {
    /// The store of the default namespace, which opens the others.
    root: Option<Images>,
    namespace: String,
    fetch: Arc<dyn Fetch>,
    retention: ImageRetention,
}

impl ImagesForApi {
    pub fn new(root: Option<Images>, fetch: Arc<dyn Fetch>, retention: ImageRetention) -> Self {
        Self { root, namespace: NAMESPACE.into(), fetch, retention }
    }

    fn store(&self) -> Result<Images, ImageError> {
        let root = self.root.as_ref().ok_or_else(|| ImageError::Invalid(NO_IMAGES.into()))?;
        Ok(root.in_namespace(&self.namespace)?)
    }
}

impl api::Images for ImagesForApi {
    fn in_namespace(&self, namespace: &str) -> Option<Arc<dyn api::Images>> {
        let fetch = self.fetch.in_namespace(namespace);
        Some(Arc::new(Self {
            root: self.root.clone(),
            namespace: namespace.into(),
            fetch,
            retention: self.retention.clone(),
        }))
    }

    fn import(
        &self,
        name: Option<String>,
        fallback: Option<String>,
        archive: ByteStream,
    ) -> BoxFuture<'_, Result<Imported, ImageError>> {
        self.import_if(name, fallback, archive, Box::new(|_, _| true))
    }

    fn import_if(
        &self,
        name: Option<String>,
        fallback: Option<String>,
        archive: ByteStream,
        admits: api::Admits,
    ) -> BoxFuture<'_, Result<Imported, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let archive = SyncIoBridge::new(StreamReader::new(archive));
            let import = move || {
                let naming = name.as_deref().map_or(Naming::OwnOr(fallback.as_deref()), Naming::As);
                images.import_if(naming, archive, &*admits)
            };
            Ok(imported(blocking(import).await?))
        })
    }

    fn whole_name(&self, name: &str) -> Option<String> {
        self.root.as_ref()?.whole_name(name)
    }

    fn resolve(&self, name: String) -> BoxFuture<'_, Result<String, ImageError>> {
        Box::pin(async move { self.store()?.resolve(&name).await.map_err(api_error) })
    }

    fn look_up(&self, name: String) -> BoxFuture<'_, Result<String, LookupError>> {
        Box::pin(async move {
            self.store().map_err(|error| LookupError::Unreachable(error.to_string()))?.look_up(&name).await
        })
    }

    fn architectures(&self, name: String, digest: Option<String>) -> BoxFuture<'_, Option<Vec<String>>> {
        Box::pin(async move {
            let found = self.store().ok()?.architectures(&name, digest.as_deref()).await?;
            Some(found.into_iter().collect())
        })
    }

    fn enter(&self, registry: String, login: LoginBody) -> BoxFuture<'_, Result<(), ImageError>> {
        Box::pin(async move {
            let login = Login { user: login.user, password: login.password };
            self.store()?.enter(&registry, login).await.map_err(api_error)
        })
    }

    fn pull(
        &self,
        name: String,
        holders: Vec<PeerId>,
        progress_tx: watch::Sender<Vec<LayerRow>>,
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
                progress_tx.send_replace(progress.borrow_and_update().layers.iter().map(row).collect());
                if let Some(done) = done {
                    return Ok(imported(done.map_err(api_error)?));
                }
            }
        })
    }

    fn says(&self, name: String) -> BoxFuture<'_, Result<(ImageConfig, String), ImageError>> {
        Box::pin(async move {
            let missing = ImageError::NotFound(format!("image {name}"));
            let Ok(images) = self.store() else { return Err(missing) };
            let found = blocking(move || read_named(&images, &name, Images::configuration)).await?;
            found.map(|(info, config)| (says(config), info.digest)).ok_or(missing)
        })
    }

    fn pulls(&self) -> Vec<(String, u64, u64)> {
        let all = self.store().map(|store| store.pulls()).unwrap_or_default();
        let sum = |layers: &[LayerAt], of: fn(&LayerAt) -> u64| layers.iter().map(of).sum::<u64>();
        let row = |(name, pulling): (String, Pulling)| {
            let layers = &pulling.layers;
            (name, sum(layers, |layer| layer.bytes), sum(layers, |layer| layer.bytes_total))
        };
        all.into_iter().map(row).collect()
    }

    fn remove(&self, name: String) -> BoxFuture<'_, Result<Reclaimed, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let missing = ImageError::NotFound(format!("image {name}"));
            blocking(move || images.remove(&name)).await?.map(reclaimed).ok_or(missing)
        })
    }

    fn collect(&self, unused_for: Option<Duration>) -> BoxFuture<'_, Result<Reclaimed, ImageError>> {
        Box::pin(async move {
            let mut all = Reclaimed::default();
            for store in self.root.iter().flat_map(Images::with_others).collect::<Vec<_>>() {
                let namespace = store.namespace().to_owned();
                let freed = self.retention.collect(&store, Duration::ZERO, unused_for).await;
                let Reclaimed { images, bytes } = reclaimed(freed.map_err(api_error)?);
                all.images.extend(images.into_iter().map(|(name, digest)| (qualify(&namespace, &name), digest)));
                all.bytes += bytes;
            }
            Ok(all)
        })
    }

    fn earlier_uses(&self) -> BoxFuture<'_, Result<ImageUses, ImageError>> {
        Box::pin(async move { Ok(self.retention.earlier(&self.namespace).await?) })
    }

    fn manifest(&self, name: String) -> BoxFuture<'_, Result<Manifest, ImageError>> {
        Box::pin(async move {
            let images = self.store()?;
            let missing = ImageError::NotFound(format!("image {name}"));
            let found = blocking(move || read_named(&images, &name, Images::manifest)).await?;
            let (info, bytes) = found.ok_or(missing)?;
            Ok(Manifest { digest: info.digest, media_type: media_type(&bytes), bytes: bytes.into() })
        })
    }

    fn blob(&self, digest: String) -> BoxFuture<'_, Result<Blob, ImageError>> {
        Box::pin(async move {
            let found = self.store()?.serve_blob(&digest).await.map_err(api_error)?;
            let (bytes, data) = found.ok_or_else(|| ImageError::NotFound(format!("blob {digest}")))?;
            Ok(Blob { bytes, data })
        })
    }

    fn blob_of(&self, image: String, digest: String, bytes: u64) -> BoxFuture<'_, Result<Blob, ImageError>> {
        Box::pin(async move {
            let data = self.store()?.blob_of(&image, &digest, bytes).map_err(api_error)?;
            Ok(Blob { bytes, data })
        })
    }
}

/// Reads a part of a named image. It fails if a damaged file is the reason why the part is missing.
fn read_named<T>(
    images: &Images,
    name: &str,
    read: fn(&Images, &str) -> Option<T>,
) -> Result<Option<(ImageInfo, T)>, store::ImageError> {
    match images.get(name).zip(read(images, name)) {
        None => images.damage(name).map_or(Ok(None), Err),
        found => Ok(found),
    }
}

fn imported(image: ImageInfo) -> Imported {
    Imported { name: image.name, digest: image.digest, bytes: image.bytes, layers: image.layers }
}

fn says(config: Config) -> ImageConfig {
    ImageConfig {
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

fn reclaimed(freed: Freed) -> Reclaimed {
    Reclaimed { images: freed.images.into_iter().map(|image| (image.name, image.digest)).collect(), bytes: freed.bytes }
}

fn row(layer: &LayerAt) -> LayerRow {
    let state = layer.state.word().into();
    LayerRow { digest: layer.digest.clone(), bytes: layer.bytes, bytes_total: layer.bytes_total, state }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, store::ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    let done = spawn_blocking(work).await.map_err(|error| ImageError::Io(io::Error::other(error)))?;
    done.map_err(api_error)
}

fn api_error(error: store::ImageError) -> ImageError {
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

/// Fetches images from other peers through their API over the mesh.
#[derive(Clone)]
pub struct FetchByMesh {
    me: PeerId,
    forward: InNamespace,
    handle: Handle,
    turns: Arc<PullElection>,
}

impl FetchByMesh {
    pub fn new(me: PeerId, opener: Opener, handle: Handle, turns: Arc<PullElection>) -> Self {
        let forward = InNamespace { peers: Arc::new(Forward::new(opener)), namespace: NAMESPACE.into() };
        Self { me, forward, handle, turns }
    }

    /// Sends the requests for content, which wait while their machine is alive.
    fn patient(&self) -> PatientPeers {
        PatientPeers { peers: Arc::new(self.forward.clone()), handle: self.handle.clone() }
    }
}

impl Fetch for FetchByMesh {
    fn manifest<'a>(&'a self, from: PeerId, image: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move {
            let manifest = fetch_manifest(&self.patient(), from, image).await.map_err(io::Error::other)?;
            Ok(futures::stream::iter([Ok(manifest.bytes)]).boxed())
        })
    }

    fn blob<'a>(&'a self, from: PeerId, digest: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move {
            let blob = fetch_blob(&self.patient(), from, digest).await;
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
            let blob = fetch_blob_of(&self.patient(), from, image, digest, bytes).await;
            Ok(blob.map_err(io::Error::other)?.data)
        })
    }

    fn in_namespace(&self, namespace: &str) -> Arc<dyn Fetch> {
        let forward = InNamespace { peers: self.forward.peers.clone(), namespace: namespace.into() };
        Arc::new(Self { forward, ..self.clone() })
    }

    fn having<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Vec<PeerId>> {
        let (ring, namespace) = (digest.ring(), self.forward.namespace.clone());
        Box::pin(async move {
            self.handle.view(move |view| view.in_namespace(&namespace).having_layer(ring)).await.unwrap_or_default()
        })
    }

    fn near_first(&self, peers: Vec<PeerId>) -> BoxFuture<'_, Vec<PeerId>> {
        Box::pin(async move { self.handle.view(move |view| view.near_first(peers)).await.unwrap_or_default() })
    }

    fn holders<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<PeerId>> {
        let (image, namespace) = (image.to_owned(), self.forward.namespace.clone());
        Box::pin(async move {
            let read = self.handle.view(move |view| {
                let view = view.in_namespace(&namespace);
                let newest = view.find_image(&image).ok().filter(|_| digest_of(&image).is_none());
                let mut holders = view.image_holders(&image);
                // The first holder decides which build the name stands for.
                holders.sort_by_key(|(_, digest)| Some(digest) != newest.as_ref());
                holders
            });
            read.await.into_iter().flatten().map(|(peer, _)| peer).filter(|peer| *peer != self.me).collect()
        })
    }

    fn turn<'a>(&'a self, digest: &'a Digest, failed: Option<PeerId>) -> BoxFuture<'a, Option<PeerId>> {
        Box::pin(async move {
            let ring = digest.ring();
            let coordinators = self.handle.view(move |view| view.nearest_in_site(ring, COORDINATORS_MAX)).await?;
            for coordinator in coordinators {
                let fetcher = if coordinator == self.me {
                    self.turns.take(digest, self.me, failed)
                } else {
                    match fetch_puller(&self.forward, coordinator, &digest.to_string(), failed).await {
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

impl Coordinator for FetchByMesh {
    fn send(&self, query: Query) -> BoxFuture<'_, Option<Decision>> {
        Box::pin(async move {
            let ring = query.ring();
            let coordinators = self.handle.view(move |view| view.nearest(ring, COORDINATORS_MAX)).await?;
            for coordinator in coordinators {
                if coordinator == self.me {
                    return Some(self.turns.gate().handle(query, std::time::Instant::now()));
                }
                if let Ok(decision) = query_gate(&self.forward, coordinator, &query).await {
                    return Some(decision);
                }
            }
            None
        })
    }
}

/// Whether a request to record an image still describes the store.
async fn is_current(images: &Images, request: &Request) -> bool {
    let Request::Image { name, digest, present, .. } = request else { return true };
    let (store, name, expected) = (images.clone(), name.clone(), present.then(|| digest.clone()));
    let stored = spawn_blocking(move || store.get(&name).map(|image| image.digest)).await;
    stored.is_ok_and(|stored| stored == expected)
}

/// Keeps the ledger's list of this machine's images current as tasks pull images and the store evicts them.
pub struct Announcer {
    pub cx: Context,
    pub images: Images,
}

impl Worker for Announcer {
    fn changes(&self) -> BoxFuture<'static, bool> {
        let mut changes = self.images.changes();
        Box::pin(async move { changes.changed().await.is_ok() })
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        let Self { cx, images } = &*self;
        let changes = images.changes();
        let scope = Scope::new(images.namespace(), &cx.machine, Role::Admin);
        let store = images.clone();
        // The ledger's record of a damaged name stays, because the name is restored from it.
        let (damaged, here) = context::blocking(move || (store.damaged_names(), store.records())).await?;
        let namespace = scope.namespace.clone();
        let announced = cx.read(move |view| view.in_namespace(&namespace).own_image_records()).await?;
        let mut requests = Vec::new();
        for ImageInfo { name, digest, bytes, layers } in &here {
            let is_marked = |layers: &Vec<u64>| layers.last() == Some(&IMPORT_MARK);
            if announced.get(&(name.clone(), digest.clone())).map(is_marked) != Some(is_marked(layers)) {
                let (name, digest, layers) = (name.clone(), digest.clone(), layers.clone());
                requests.push(Request::Image { name, digest, bytes: *bytes, layers, present: true, brought: false });
            }
        }
        let is_gone = |name: &String| here.iter().all(|image| image.name != *name) && !damaged.contains(name);
        for (name, digest) in announced.into_keys().filter(|(name, _)| is_gone(name)) {
            let (bytes, layers) = (0, Vec::new());
            requests.push(Request::Image { name, digest, bytes, layers, present: false, brought: false });
        }
        let mut next = Next::OnChange;
        for request in requests {
            // An import may have moved the name since the listing. Replacing its record would lose the import's time,
            // and an earlier build would win the tag. The next listing covers the name.
            if changes.has_changed().unwrap_or(false) && !is_current(images, &request).await {
                continue;
            }
            let request = Request::Scoped { scope: scope.clone(), request: Box::new(request) };
            if let Err(error) = cx.handle.request(request).await {
                // The namespace may have used up its share of writes.
                tracing::debug!(namespace = scope.namespace, %error, "cannot record an image; retrying");
                next = Next::Within(REFUSED_RETRY);
            }
        }
        Ok(next)
    }
}

/// The qualified names of the images in the stores of all namespaces, without shipped content.
pub fn names(images: &rialto_node_images::Images) -> Vec<String> {
    let of = |store: &rialto_node_images::Images| {
        let stored = |name: &str| rialto_protocol::model::namespace::qualify(store.namespace(), name);
        let names = store.list().into_iter().map(|image| image.name);
        names
            .filter(|name| !rialto_protocol::model::shipped::is_shipped(name))
            .map(|name| stored(&name))
            .collect::<Vec<_>>()
    };
    images.with_others().iter().flat_map(of).collect()
}

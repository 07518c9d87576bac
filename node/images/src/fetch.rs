//! Chooses the sources of an image that this machine lacks.
//!
//! The order is: peers that have the image, peers that have the layer as part of another image, and then the image's
//! registry. Near peers come before far ones. One elected machine of each site pulls a blob from the registry for the others.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use rialto_data::base::ids::PeerId;
use rialto_data::model::shipped::is_shipped;

use super::blob::Digest;
use super::logins::log_in;
use super::manifest::BlobRef;
use super::name::{DOCKER_HUB, Reference};
use super::registry::{Kind, Registry, RegistryError};
use super::registry_config::Endpoint;
use super::throttle::{InTurn, Purpose, Throttled};
use super::{DOCUMENT_BYTES_MAX, ImageError, Images};

/// The content of a blob, as a stream.
pub type Bytes = BoxStream<'static, io::Result<bytes::Bytes>>;

/// The most elected peers to try for a layer before this peer pulls it from the registry itself.
const FETCHERS_MAX: usize = 3;
/// The idle timeout for a blob from a peer. It is longer than a registry's, because the peer may itself be waiting.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Requests images from other peers. The image store verifies the responses, so implementations need not.
pub trait Fetch: Send + Sync {
    /// Returns an image's manifest unchanged: `GET /v1/images/{name}/manifest`.
    fn manifest<'a>(&'a self, from: PeerId, image: &'a str) -> BoxFuture<'a, io::Result<Bytes>>;

    /// Returns a blob that the peer has: `GET /v1/blobs/{digest}`.
    fn blob<'a>(&'a self, from: PeerId, digest: &'a str) -> BoxFuture<'a, io::Result<Bytes>>;

    /// Returns a blob of the given image and size, which the peer may first have to pull from the registry: `GET
    /// /v1/blobs/{digest}?image=&bytes=`.
    fn blob_of<'a>(&'a self, from: PeerId, _: &'a str, digest: &'a str, _: u64) -> BoxFuture<'a, io::Result<Bytes>> {
        self.blob(from, digest)
    }

    /// Returns a source for the images of a namespace. By default there is none: the methods serve the default namespace.
    fn in_namespace(&self, _: &str) -> Arc<dyn Fetch> {
        Arc::new(())
    }

    /// Returns the peers that have a blob as part of any image.
    fn having<'a>(&'a self, _: &'a Digest) -> BoxFuture<'a, Vec<PeerId>> {
        Box::pin(async { Vec::new() })
    }

    /// Orders peers by their distance from this one. By default, all are equally near.
    fn near_first(&self, peers: Vec<PeerId>) -> BoxFuture<'_, Vec<PeerId>> {
        Box::pin(async { peers })
    }

    /// Returns the other peers that have an image.
    fn holders<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Vec<PeerId>> {
        Box::pin(async { Vec::new() })
    }

    /// Returns the peer elected to pull a blob from the registry, or `None` if it is this peer.
    ///
    /// The second argument is the previously elected peer, if that one failed to deliver the blob.
    fn turn<'a>(&'a self, _: &'a Digest, _: Option<PeerId>) -> BoxFuture<'a, Option<PeerId>> {
        Box::pin(async { None })
    }
}

/// The implementation for a machine without peers.
impl Fetch for () {
    fn manifest<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }

    fn blob<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }
}

/// The peers and registries that may have an image's blobs.
pub(super) struct Sources<'a> {
    images: Images,
    pub image: &'a str,
    pub fetch: &'a dyn Fetch,
    /// Peers that have the image.
    pub holders: Vec<PeerId>,
    /// The mirrors, the registry, and the second turns of the mirrors. Use [`Sources::in_turn`] to try them.
    pub registries: Vec<Throttled>,
    /// The digest in the image reference, if any.
    named: Option<Digest>,
}

/// One source of blobs.
pub(super) enum Source<'a> {
    Holder(PeerId),
    /// The peer elected to pull from the registry.
    Fetcher(PeerId),
    Registry(&'a Throttled),
}

impl Source<'_> {
    pub fn name(&self) -> String {
        match self {
            Source::Holder(peer) | Source::Fetcher(peer) => format!("peer {peer}"),
            Source::Registry(throttled) => throttled.registry.host().to_owned(),
        }
    }

    /// Returns whether the source can resume a partial download.
    pub fn resumes(&self) -> bool {
        matches!(self, Source::Registry(_))
    }
}

impl Images {
    /// Returns the registries to try for an image. With `is_last_resort`, a short name may come from Docker Hub.
    pub(super) fn endpoints(&self, reference: &Reference, is_last_resort: bool) -> Result<Vec<Endpoint>, ImageError> {
        if reference.registry.is_none() && is_shipped(&reference.repository) {
            return Ok(Vec::new());
        }
        let registries = &self.0.registries;
        let has_none = reference.registry.is_none() && registries.default.is_none();
        match has_none && is_last_resort && self.0.is_of_peer {
            true => registries.endpoints_at(DOCKER_HUB, reference),
            false => registries.endpoints(reference),
        }
    }
}

impl<'a> Sources<'a> {
    /// Collects the sources of an image: `holders` and the image's registries, if any.
    pub async fn new(
        images: &Images,
        image: &'a str,
        holders: &[PeerId],
        fetch: &'a dyn Fetch,
        purpose: Purpose,
    ) -> Result<Self, ImageError> {
        let reference = Reference::parse(image)?;
        // A deploy leaves a name short if Docker Hub was unreachable. It must still be possible to pull it later.
        let mut endpoints = images.endpoints(&reference, purpose == Purpose::Task && holders.is_empty())?;
        log_in(&mut endpoints, &*images.0.logins, images.namespace()).await;
        let open = |endpoint| Throttled::new(images, Registry::new(images, endpoint), purpose);
        let mut registries: Vec<Throttled> = endpoints.into_iter().map(open).collect();
        let fallbacks: Vec<Throttled> = registries.iter().filter_map(Throttled::fallback).collect();
        registries.extend(fallbacks);

        let (images, holders) = (images.clone(), holders.to_vec());
        Ok(Self { images, image, fetch, holders, registries, named: reference.digest })
    }

    /// Returns the registries to try, without the mirrors that are down.
    pub fn in_turn(&self) -> InTurn<'_> {
        InTurn(self.registries.iter())
    }

    /// Returns the sources to try for the manifest.
    pub fn of_manifest(&self) -> impl Iterator<Item = Source<'_>> {
        let holders = self.holders.iter().map(|peer| Source::Holder(*peer));
        holders.chain(self.in_turn().map(Source::Registry))
    }

    /// Starts iterating over the sources of a blob.
    pub async fn search<'s>(&'s self, digest: &'s Digest) -> Search<'s> {
        let mut members = self.holders.clone();
        members.extend(self.fetch.having(digest).await.into_iter().filter(|peer| !self.holders.contains(peer)));
        Search {
            sources: self,
            digest,
            members: self.fetch.near_first(members).await.into_iter(),
            fetchers: 0,
            failed: None,
            registries: self.in_turn(),
        }
    }

    /// Fetches a manifest or an index.
    pub async fn manifest(&self, source: &Source<'_>, digest: Option<&Digest>) -> Result<Vec<u8>, ImageError> {
        let digest = digest.or(self.named.as_ref());
        if let Some(stored) = digest.and_then(|digest| self.images.document(digest)) {
            return Ok(stored);
        }
        match source {
            Source::Registry(throttled) => match digest {
                Some(digest) => Ok(throttled.manifest(digest).await?),
                None => {
                    let digest = throttled.resolve().await?;
                    match self.images.document(&digest) {
                        Some(stored) => Ok(stored),
                        None => Ok(throttled.manifest(&digest).await?),
                    }
                }
            },
            Source::Holder(peer) | Source::Fetcher(peer) => {
                let mut bytes = Vec::new();
                // A peer decides which image a name refers to, but a digest can be verified.
                let stream = match digest {
                    Some(digest) => self.fetch.blob(*peer, &digest.to_string()).await?,
                    None => self.fetch.manifest(*peer, self.image).await?,
                };
                let mut stream = with_idle_timeout(stream);
                while let Some(chunk) = stream.next().await {
                    bytes.extend_from_slice(&chunk?);
                    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
                        return Err(ImageError::Invalid("the manifest is too large".into()));
                    }
                }
                match digest.filter(|digest| **digest != Digest::of(&bytes)) {
                    Some(digest) => {
                        Err(ImageError::Invalid(format!("the manifest does not match the digest {digest:?}")))
                    }
                    None => Ok(bytes),
                }
            }
        }
    }

    /// Opens a blob at offset `from` or earlier. Returns the actual offset and the stream.
    pub async fn open(&self, source: &Source<'_>, blob: &BlobRef, from: u64) -> Result<(u64, Bytes), RegistryError> {
        let digest = blob.digest.to_string();
        let stream = match source {
            Source::Registry(throttled) => {
                return throttled.registry.blob(&blob.digest, from, throttled.limits()).await;
            }
            Source::Holder(peer) => self.fetch.blob(*peer, &digest).await,
            Source::Fetcher(peer) => self.fetch.blob_of(*peer, self.image, &digest, blob.bytes).await,
        };
        stream
            .map(|stream| (0, with_idle_timeout(stream)))
            .map_err(|error| Kind::Unreachable.because(error.to_string()))
    }
}

/// Iterates over the sources of one blob.
pub(super) struct Search<'s> {
    sources: &'s Sources<'s>,
    digest: &'s Digest,
    /// The untried peers that have the blob.
    members: std::vec::IntoIter<PeerId>,
    /// The number of elected peers tried so far. `failed` is the last of them.
    fetchers: usize,
    failed: Option<PeerId>,
    registries: InTurn<'s>,
}

impl<'s> Search<'s> {
    /// Returns the next source, after the previous one has failed.
    pub async fn next(&mut self) -> Option<Source<'s>> {
        if let Some(peer) = self.members.next() {
            return Some(Source::Holder(peer));
        }
        if self.fetchers < FETCHERS_MAX && !self.sources.registries.is_empty() {
            self.fetchers += 1;
            self.failed = self.sources.fetch.turn(self.digest, self.failed).await;
            match self.failed {
                Some(peer) => return Some(Source::Fetcher(peer)),
                None => self.fetchers = FETCHERS_MAX,
            }
        }
        self.registries.next().map(Source::Registry)
    }
}

/// Wraps a stream so that it fails when it is idle for too long.
fn with_idle_timeout(stream: Bytes) -> Bytes {
    let next = |mut stream: Bytes| async move {
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "the peer sent no data for a minute");
        let chunk = tokio::time::timeout(IDLE_TIMEOUT, stream.next()).await.unwrap_or_else(|_| Some(Err(silent())));
        chunk.map(|chunk| (chunk, stream))
    };
    futures::stream::unfold(stream, next).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: PeerId = PeerId([2; 32]);
    const FAR: PeerId = PeerId([1; 32]);

    /// A near peer has every layer as part of another image.
    struct Sites;

    impl Fetch for Sites {
        fn manifest<'a>(&'a self, from: PeerId, image: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
            ().manifest(from, image)
        }

        fn blob<'a>(&'a self, from: PeerId, digest: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
            ().blob(from, digest)
        }

        fn having<'a>(&'a self, _: &'a Digest) -> BoxFuture<'a, Vec<PeerId>> {
            Box::pin(async { vec![NEAR] })
        }

        fn near_first(&self, mut peers: Vec<PeerId>) -> BoxFuture<'_, Vec<PeerId>> {
            peers.sort_by_key(|peer| *peer != NEAR);
            Box::pin(async { peers })
        }
    }

    #[test]
    fn a_near_peer_with_the_layer_comes_before_a_far_one_with_the_image() {
        let data = tempfile::tempdir().unwrap();
        let (images, digest) = (Images::open(data.path()).unwrap(), Digest::of(b"layer"));
        let sources =
            Sources { images, image: "web", fetch: &Sites, holders: vec![FAR], registries: Vec::new(), named: None };
        let search = futures::FutureExt::now_or_never(sources.search(&digest)).unwrap();
        assert_eq!(Vec::from_iter(search.members), [NEAR, FAR]);
    }
}

//! Image endpoints: list and import for users, manifests and blobs for peers.
//!
//! - `pulls` pulls, removes and garbage-collects images, and `pull_progress` reports pulls in progress.
//! - `inspect` shows an image's configuration, and `archive` streams the whole image.
//! - `copies` waits for the copies of an imported image.
//! - `logins` stores registry credentials.
//! - `quota` keeps imports within a disk limit.
//! - `gate` coordinates the cluster's registry requests.
//! - `peer_fetch` is the client side of the manifest and blob endpoints.

pub mod archive;
mod copies;
pub mod gate;
pub mod inspect;
pub mod logins;
pub mod peer_fetch;
pub mod pull_progress;
pub mod pulls;
mod quota;

use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use rialto_node_images::{Digest, LookupError};
use rialto_protocol::api::{
    BlobDownloader, Envelope, ErrorCode, ImageConfig, ImageRow, Images as ImageRows, LayerRow, LoginBody,
};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::shipped::is_shipped;
use rialto_protocol::view::ImageUses;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;

use crate::Shared;
use crate::apps::validate::check_image_name;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment};
use crate::http::principal::Identity;

/// The maximum number of images in a namespace other than the default one.
const IMAGES_MAX: usize = 1_000;

/// The API's interface to the local image store.
pub trait Images: Send + Sync + 'static {
    /// Returns the store of a namespace other than the default one. By default there is none.
    fn in_namespace(&self, _: &str) -> Option<std::sync::Arc<dyn Images>> {
        None
    }

    /// Imports a tar of an OCI image layout or of `docker save` output. The image is durable on return. Without `name`,
    /// the image keeps the name in the archive, or else gets `fallback`.
    fn import(
        &self,
        name: Option<String>,
        fallback: Option<String>,
        archive: ByteStream,
    ) -> BoxFuture<'_, Result<Imported, ImageError>>;
    /// Like [`Images::import`], but stores the image only if `admits` accepts its digest and its size in bytes. By
    /// default it is not asked.
    #[doc(hidden)]
    fn import_if(
        &self,
        name: Option<String>,
        fallback: Option<String>,
        archive: ByteStream,
        _admits: Admits,
    ) -> BoxFuture<'_, Result<Imported, ImageError>> {
        self.import(name, fallback, archive)
    }
    /// Pulls an image from its registry, or else from `holders`. Per-layer progress is sent to `progress_tx`.
    fn pull(
        &self,
        name: String,
        holders: Vec<PeerId>,
        progress_tx: watch::Sender<Vec<LayerRow>>,
    ) -> BoxFuture<'_, Result<Imported, ImageError>>;
    /// Qualifies a name that has no registry with the default registry. Returns `None` if that does not apply.
    fn whole_name(&self, name: &str) -> Option<String>;
    /// Resolves a name to its current digest at the registry.
    fn resolve(&self, name: String) -> BoxFuture<'_, Result<String, ImageError>>;
    /// Like [`Images::resolve`], but classifies the failure. By default, it counts as an unreachable registry.
    fn look_up(&self, name: String) -> BoxFuture<'_, Result<String, LookupError>> {
        Box::pin(async move { self.resolve(name).await.map_err(|error| LookupError::Unreachable(error.to_string())) })
    }
    /// Returns the CPU architectures of a registry image, by its digest if that is known. `None` means unknown.
    fn architectures(&self, _name: String, _digest: Option<String>) -> BoxFuture<'_, Option<Vec<String>>> {
        Box::pin(async { None })
    }
    /// Lists the pulls in progress as (name, bytes received, total bytes).
    fn pulls(&self) -> Vec<(String, u64, u64)>;
    /// Checks that a registry accepts the credentials.
    fn enter(&self, registry: String, login: LoginBody) -> BoxFuture<'_, Result<(), ImageError>>;
    /// Returns the configuration and the digest of a local image.
    fn says(&self, name: String) -> BoxFuture<'_, Result<(ImageConfig, String), ImageError>>;
    /// Removes a name, and the data that only this image used.
    fn remove(&self, name: String) -> BoxFuture<'_, Result<Reclaimed, ImageError>>;
    /// Deletes unreferenced data. With `unused_for`, also evicts images that no task has used for that long.
    /// It covers all namespaces and returns stored names.
    fn collect(&self, unused_for: Option<Duration>) -> BoxFuture<'_, Result<Reclaimed, ImageError>>;
    /// Returns the images that the recent revisions of the namespace's apps name. By default there are none.
    #[doc(hidden)]
    fn earlier_uses(&self) -> BoxFuture<'_, Result<ImageUses, ImageError>> {
        Box::pin(async { Ok(ImageUses::default()) })
    }
    /// Returns the manifest of the named image.
    fn manifest(&self, name: String) -> BoxFuture<'_, Result<Manifest, ImageError>>;
    /// Returns a blob by its digest: `sha256:` and 64 hexadecimal digits.
    fn blob(&self, digest: String) -> BoxFuture<'_, Result<Blob, ImageError>>;
    /// Returns a blob of `image` with the given size, pulling it from the registry if it is not stored locally.
    fn blob_of(&self, image: String, digest: String, bytes: u64) -> BoxFuture<'_, Result<Blob, ImageError>>;
}

/// Decides from its digest and its size in bytes whether an image may be stored.
pub type Admits = Box<dyn Fn(&str, u64) -> bool + Send>;

/// A stream of byte chunks.
pub type ByteStream = BoxStream<'static, io::Result<Bytes>>;

/// An image blob: its size and its contents.
pub struct Blob {
    pub bytes: u64,
    pub data: ByteStream,
}

/// An image that was imported or pulled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    pub name: String,
    /// The manifest's digest.
    pub digest: String,
    pub bytes: u64,
    /// The leading bits of the digest of each compressed layer.
    pub layers: Vec<u64>,
}

/// The result of removing or garbage-collecting images.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reclaimed {
    /// The removed images, as (name, digest).
    pub images: Vec<(String, String)>,
    /// The disk space freed.
    pub bytes: u64,
}

/// The manifest of an image, with its original bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub digest: String,
    pub media_type: String,
    pub bytes: Bytes,
}

/// An error from the image store.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{0} is not on this machine")]
    NotFound(String),
    /// No registry or peer could provide the image.
    #[error("{0}")]
    Unavailable(String),
    /// The archive is not a valid image.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<ImageError> for Problem {
    fn from(error: ImageError) -> Self {
        let code = match &error {
            ImageError::NotFound(_) | ImageError::Unavailable(_) => ErrorCode::NotFound,
            ImageError::Invalid(_) => ErrorCode::Invalid,
            ImageError::Io(_) => ErrorCode::Internal,
        };
        Problem::new(code, error.to_string()).at("image")
    }
}

pub async fn list(api: Shared) -> Result<Json<Envelope<ImageRows>>, Problem> {
    api.answer(|view| Ok(ImageRows { images: view.images() })).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportOptions {
    /// Overrides the name in the archive.
    pub name: Option<String>,
    /// The name to use if the archive does not name its image.
    pub fallback: Option<String>,
}

pub async fn import(
    api: Shared,
    Options(ImportOptions { name, fallback }): Options<ImportOptions>,
    body: Body,
) -> Result<Json<Envelope<ImageRow>>, Problem> {
    for name in [&name, &fallback].into_iter().flatten() {
        check_new_name(name)?;
    }
    check_room(&api).await?;
    // The archive holds the permit, because its reader may outlive this request.
    let permit = api.pools.imports.take(api.namespace()).await;
    let archive = body.into_data_stream().map(move |chunk| {
        let _permit = &permit;
        chunk.map_err(std::io::Error::other)
    });
    let mut imported = quota::import(&api, name, fallback, archive.boxed()).await?;
    // The client of shipped content requests its copies separately.
    if is_shipped(&imported.name) {
        return api.answer_with(announce_image(&api, imported).await?).await;
    }
    imported.layers.push(IMPORT_MARK);
    let row = announce_image(&api, imported).await?;
    api.answer_with(copies::await_copies(&api, row).await?).await
}

/// Refuses another image in a namespace that has too many. Each name takes space in the ledger, which all share.
pub async fn check_room(api: &Shared) -> Result<(), Problem> {
    if api.namespace() == NAMESPACE || api.read(|view| view.stored_images().len()).await? < IMAGES_MAX {
        return Ok(());
    }
    let message = format!("namespace {} has reached its limit of {IMAGES_MAX} images", api.namespace());
    Err(Problem::new(ErrorCode::Denied, message).at("image").hint("remove one with `rialto image rm`"))
}

/// Validates the name of a stored image.
pub fn check_new_name(name: &str) -> Result<(), Problem> {
    check_image_name(name)?;
    match name {
        "host" => {
            Err(Problem::invalid("the image name `host` is reserved for running the machine's own programs").at("name"))
        }
        _ => Ok(()),
    }
}

/// Records in the ledger that this machine now has the image.
pub async fn announce_image(api: &Shared, image: Imported) -> Result<ImageRow, Problem> {
    let Imported { name, digest, bytes, layers } = image;
    let (present, brought) = (true, true);
    let request = Request::Image { name: name.clone(), digest: digest.clone(), bytes, layers, present, brought };
    api.request(request).await?;
    Ok(ImageRow { name, digest, bytes, machines: vec![api.machine.clone()] })
}

pub async fn manifest(api: Shared, Segment(name): Segment) -> Result<Response, Problem> {
    check_image_name(&name)?;
    let Manifest { digest, media_type, bytes } = api.images.manifest(name).await?;
    Ok(([(header::CONTENT_TYPE.as_str(), media_type), ("digest", digest)], bytes).into_response())
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BlobOptions {
    /// Fetches the blob from the registry of this image if the machine lacks it.
    image: Option<String>,
    /// The size of the blob. It is required with `image`.
    bytes: Option<u64>,
}

pub async fn blob(
    api: Shared,
    Segment(digest): Segment,
    Options(BlobOptions { image, bytes }): Options<BlobOptions>,
) -> Result<Response, Problem> {
    Digest::parse(&digest).ok_or_else(no_digest)?;
    let Blob { bytes, data } = match (image, bytes) {
        (Some(image), Some(bytes)) => {
            check_image_name(&image)?;
            api.images.blob_of(image, digest, bytes).await?
        }
        (None, None) => api.images.blob(digest).await?,
        _ => return Err(Problem::invalid("`image` and `bytes` must be given together").at("query")),
    };
    let kind = "application/octet-stream".to_string();
    let headers = [(header::CONTENT_TYPE, kind), (header::CONTENT_LENGTH, bytes.to_string())];
    Ok((headers, Body::from_stream(data)).into_response())
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TurnOptions {
    /// A previously elected peer that did not deliver the blob.
    failed: Option<String>,
}

/// `POST /v1/blobs/{digest}/turn`: elects the peer that pulls a blob from the registry.
pub async fn turn(
    api: Shared,
    identity: Identity,
    Segment(digest): Segment,
    Options(TurnOptions { failed }): Options<TurnOptions>,
) -> Result<Json<Envelope<BlobDownloader>>, Problem> {
    let digest = Digest::parse(&digest).ok_or_else(no_digest)?;
    let requester = match identity {
        Identity::Peer(peer) => peer,
        _ => api.me,
    };
    let peer = api.turns.take(&digest, requester, failed.as_deref().and_then(PeerId::from_hex));
    api.answer_with(BlobDownloader { peer: peer.hex() }).await
}

fn no_digest() -> Problem {
    Problem::invalid("a digest must be `sha256:` followed by 64 hexadecimal digits").at("digest")
}

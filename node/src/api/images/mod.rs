//! Images: imported by people, fetched by peers.

pub mod inspect;
pub mod logins;
pub mod peer_fetch;
pub mod pull_progress;
pub mod pulls;

use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use rialto_protocol::api::{
    Answer, BlobTurn, ErrorCode, ImageRow, ImageSays, Images as ImageRows, LayerRow, LoginBody,
};
use rialto_protocol::event::Request;
use rialto_protocol::ids::PeerId;
use serde::Deserialize;
use tokio::sync::watch;

use crate::api::apps::validate::check_image_name;
use crate::api::http::error::Problem;
use crate::api::http::extract::{Options, Segment};
use crate::api::http::principal::{Identity, Verb};
use crate::api::http::upload::Upload;
use crate::api::{Api, Shared};
use crate::executor::images::Digest;

/// The machine's own image store, as the API needs it.
pub trait Images: Send + Sync + 'static {
    /// Takes in a tar of an OCI image layout, or of what `docker save` writes; durable when it returns. Without a name
    /// it keeps its own, or else has the `fallback`.
    fn import(
        &self,
        name: Option<String>,
        fallback: Option<String>,
        archive: Streamed,
    ) -> BoxFuture<'_, Result<Imported, ImageError>>;
    /// Brings an image here as its registry has it, or else as `holders` have it. `told` is how far each layer is.
    fn pull(
        &self,
        name: String,
        holders: Vec<PeerId>,
        told: watch::Sender<Vec<LayerRow>>,
    ) -> BoxFuture<'_, Result<Imported, ImageError>>;
    /// What an image that is named without a registry is called at the one that is asked for such; `None`: nobody is.
    fn whole_name(&self, name: &str) -> Option<String>;
    /// The digest of what a name means at its registry now.
    fn resolve(&self, name: String) -> BoxFuture<'_, Result<String, ImageError>>;
    /// Images on their way here: of each its name, the bytes that are here, and how many it has.
    fn pulls(&self) -> Vec<(String, u64, u64)>;
    /// Whether a registry opens to a user.
    fn enter(&self, registry: String, login: LoginBody) -> BoxFuture<'_, Result<(), ImageError>>;
    /// What an image that is here says of itself, and the digest that it is known by.
    fn says(&self, name: String) -> BoxFuture<'_, Result<(ImageSays, String), ImageError>>;
    /// Takes a name away, and what only it needed.
    fn remove(&self, name: String) -> BoxFuture<'_, Result<Given, ImageError>>;
    /// Gives back what nothing needs; with a time, also images that no task has used for so long.
    fn collect(&self, unused_for: Option<Duration>) -> BoxFuture<'_, Result<Given, ImageError>>;
    /// The manifest of an image by its name.
    fn manifest(&self, name: String) -> BoxFuture<'_, Result<Manifest, ImageError>>;
    /// A blob by its digest, `sha256:` and 64 hexadecimal digits.
    fn blob(&self, digest: String) -> BoxFuture<'_, Result<Blob, ImageError>>;
    /// A blob of so many bytes of an image, fetched from the image's registry if it is not here.
    fn blob_of(&self, image: String, digest: String, bytes: u64) -> BoxFuture<'_, Result<Blob, ImageError>>;
}

/// Bytes as they come.
pub type Streamed = BoxStream<'static, io::Result<Bytes>>;

/// One blob of an image.
pub struct Blob {
    pub bytes: u64,
    pub data: Streamed,
}

/// An image that was taken in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    pub name: String,
    /// Of the manifest.
    pub digest: String,
    pub bytes: u64,
    /// What begins the digests of its packed layers.
    pub layers: Vec<u64>,
}

/// What was given back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Given {
    /// Names that mean nothing here any more, each with its digest.
    pub images: Vec<(String, String)>,
    /// On the disk.
    pub bytes: u64,
}

/// The manifest of an image, byte for byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub digest: String,
    pub media_type: String,
    pub bytes: Bytes,
}

/// What the image store refuses.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{0} is not here")]
    NotFound(String),
    /// Nobody who was asked gives it.
    #[error("{0}")]
    Unavailable(String),
    /// The archive is no sound image.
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

pub async fn list(api: Shared, identity: Identity) -> Result<Json<Answer<ImageRows>>, Problem> {
    identity.may(Verb::Look)?;
    api.answer(|view| Ok(ImageRows { images: view.images() })).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportOptions {
    name: Option<String>,
    /// For an archive that gives its image no name.
    fallback: Option<String>,
}

pub async fn import(
    api: Shared,
    identity: Identity,
    Options(ImportOptions { name, fallback }): Options<ImportOptions>,
    body: Body,
) -> Result<Json<Answer<ImageRow>>, Problem> {
    let archive = Upload::new(body);
    identity.may(Verb::ImportImage)?;
    for name in [&name, &fallback].into_iter().flatten() {
        check_new_name(name)?;
    }
    let imported = api.images.import(name, fallback, archive.boxed()).await?;
    let row = told_of(&api, imported).await?;
    api.answer_with(row).await
}

/// Whether an image here can have this name.
pub fn check_new_name(name: &str) -> Result<(), Problem> {
    check_image_name(name)?;
    match name {
        "host" => Err(Problem::invalid("`host` is the machine's own programs, and no image").at("name")),
        _ => Ok(()),
    }
}

/// Tells the cluster of an image that is here now.
pub async fn told_of(api: &Api, image: Imported) -> Result<ImageRow, Problem> {
    let Imported { name, digest, bytes, layers } = image;
    let (present, brought) = (true, true);
    let request = Request::Image { name: name.clone(), digest: digest.clone(), bytes, layers, present, brought };
    api.handle.request(request).await?;
    Ok(ImageRow { name, digest, bytes, machines: vec![api.machine.clone()] })
}

pub async fn manifest(api: Shared, identity: Identity, Segment(name): Segment) -> Result<Response, Problem> {
    identity.may(Verb::FetchImage)?;
    check_image_name(&name)?;
    let Manifest { digest, media_type, bytes } = api.images.manifest(name).await?;
    Ok(([(header::CONTENT_TYPE.as_str(), media_type), ("digest", digest)], bytes).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlobOptions {
    image: Option<String>,
    bytes: Option<u64>,
}

pub async fn blob(
    api: Shared,
    identity: Identity,
    Segment(digest): Segment,
    Options(BlobOptions { image, bytes }): Options<BlobOptions>,
) -> Result<Response, Problem> {
    identity.may(Verb::FetchImage)?;
    Digest::parse(&digest).ok_or_else(no_digest)?;
    let Blob { bytes, data } = match (image, bytes) {
        (Some(image), Some(bytes)) => {
            check_image_name(&image)?;
            api.images.blob_of(image, digest, bytes).await?
        }
        (None, None) => api.images.blob(digest).await?,
        _ => return Err(Problem::invalid("`image` and `bytes` go together").at("query")),
    };
    let kind = "application/octet-stream".to_string();
    let headers = [(header::CONTENT_TYPE, kind), (header::CONTENT_LENGTH, bytes.to_string())];
    Ok((headers, Body::from_stream(data)).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TurnOptions {
    failed: Option<String>,
}

/// `POST /v1/blobs/{digest}/turn`: who asks the registry for a blob that a peer needs.
pub async fn turn(
    api: Shared,
    identity: Identity,
    Segment(digest): Segment,
    Options(TurnOptions { failed }): Options<TurnOptions>,
) -> Result<Json<Answer<BlobTurn>>, Problem> {
    identity.may(Verb::FetchImage)?;
    let digest = Digest::parse(&digest).ok_or_else(no_digest)?;
    let asker = match identity {
        Identity::Peer(peer) => peer,
        _ => api.me,
    };
    let peer = api.turns.take(&digest, asker, failed.as_deref().and_then(PeerId::from_hex));
    api.answer_with(BlobTurn { peer: peer.hex() }).await
}

fn no_digest() -> Problem {
    Problem::invalid("a digest is `sha256:` and 64 hexadecimal digits").at("digest")
}

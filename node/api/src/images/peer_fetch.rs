//! Fetches manifests and blobs from other peers through their API.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, header};
use futures::StreamExt;
use futures::future::BoxFuture;
use rialto_protocol::api::{BlobDownloader, Envelope};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::NAMESPACE;

use super::{Blob, Manifest};
use crate::http::forward::{CallError, Peers, SMALL_BYTES_MAX, encode, get, succeeded};

/// Sends this peer's own requests, such as those for blobs, in a namespace.
#[derive(Clone)]
pub struct InNamespace {
    pub peers: Arc<dyn Peers>,
    pub namespace: String,
}

impl Peers for InNamespace {
    fn call_within(
        &self,
        time: Duration,
        peer: PeerId,
        mut request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        Box::pin(async move {
            // Peers of protocol 2 reject the parameter.
            if self.namespace != NAMESPACE {
                let separator = if request.uri().query().is_some() { '&' } else { '?' };
                let uri = format!("{}{separator}namespace={}", request.uri(), encode(&self.namespace));
                *request.uri_mut() = uri.parse().map_err(io::Error::other)?;
            }
            self.peers.call_within(time, peer, request).await
        })
    }
}

/// Fetches a blob (`sha256:…`) from a peer that has it. The caller verifies the digest.
pub async fn fetch_blob(peers: &dyn Peers, peer: PeerId, digest: &str) -> Result<Blob, CallError> {
    blob_at(peers, peer, format!("/v1/blobs/{}", encode(digest))).await
}

/// Fetches a blob of `image` from a peer, which may first pull it from the registry. `bytes` is the blob's size.
pub async fn fetch_blob_of(
    peers: &dyn Peers,
    peer: PeerId,
    image: &str,
    digest: &str,
    bytes: u64,
) -> Result<Blob, CallError> {
    let path = format!("/v1/blobs/{}?image={}&bytes={bytes}", encode(digest), encode(image));
    blob_at(peers, peer, path).await
}

/// Asks `coordinator` which peer should pull a blob from the registry. `failed` is a previously elected peer that did
/// not deliver it.
pub async fn fetch_puller(
    peers: &dyn Peers,
    coordinator: PeerId,
    digest: &str,
    failed: Option<PeerId>,
) -> Result<PeerId, CallError> {
    let failed = failed.map(|peer| format!("?failed={}", peer.hex())).unwrap_or_default();
    let path = format!("/v1/blobs/{}/turn{failed}", encode(digest));
    let request = Request::post(path).body(Body::empty()).map_err(io::Error::other)?;
    let body = succeeded(peers.call(coordinator, request).await?).await?.into_body();
    let bytes = axum::body::to_bytes(body, SMALL_BYTES_MAX).await.map_err(io::Error::other)?;
    let answer: Envelope<BlobDownloader> = serde_json::from_slice(&bytes).map_err(io::Error::other)?;
    PeerId::from_hex(&answer.data.peer).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData).into())
}

/// Like [`fetch_blob`], and waits for `time` until the blob begins. The peer may first verify all of it.
pub async fn fetch_blob_within(
    time: Duration,
    peers: &dyn Peers,
    peer: PeerId,
    digest: &str,
) -> Result<Blob, CallError> {
    let request =
        Request::get(format!("/v1/blobs/{}", encode(digest))).body(Body::empty()).map_err(io::Error::other)?;
    blob_in(succeeded(peers.call_within(time, peer, request).await?).await?)
}

async fn blob_at(peers: &dyn Peers, peer: PeerId, path: String) -> Result<Blob, CallError> {
    blob_in(get(peers, peer, path).await?)
}

fn blob_in(response: Response<Body>) -> Result<Blob, CallError> {
    let length = response.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let missing = || io::Error::new(io::ErrorKind::InvalidData, "the blob response has no Content-Length");
    let bytes = length.ok_or_else(missing)?;
    let data = response.into_body().into_data_stream().map(|chunk| chunk.map_err(io::Error::other));
    Ok(Blob { bytes, data: data.boxed() })
}

/// Fetches an image manifest from a peer that has it. The caller verifies the digest.
pub async fn fetch_manifest(peers: &dyn Peers, peer: PeerId, name: &str) -> Result<Manifest, CallError> {
    let response = get(peers, peer, format!("/v1/images/{}/manifest", encode(name))).await?;
    let (head, body) = response.into_parts();
    let text = |name: &str| {
        let value = head.headers.get(name).and_then(|value| value.to_str().ok());
        value.map(str::to_string).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("the manifest response has no {name} header"))
        })
    };
    let (digest, media_type) = (text("digest")?, text("content-type")?);
    let bytes = axum::body::to_bytes(body, SMALL_BYTES_MAX).await.map_err(io::Error::other)?;
    Ok(Manifest { digest, media_type, bytes })
}

//! Forwards API requests to other peers, as HTTP/1.1 over a mesh stream.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, Response, Uri, header};
use futures::future::BoxFuture;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rialto_node_base::background;
use rialto_node_base::pool::Pool;
pub use rialto_primitives::percent_encode as encode;
use rialto_protocol::api::ErrorBody;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::access::Scope;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_util::io::InspectReader;

use super::error::Problem;

/// Timeout for opening a stream, and default timeout for receiving the response head.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of another peer's error body or of a manifest.
pub const SMALL_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a buffered response.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of one namespace's open requests to one peer: its streaming requests there, and some ordinary ones.
const STREAMS_MAX: usize = 256 + 64;

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Opens a stream to a peer's API. The mesh implements it, because it knows the peers' addresses.
pub trait Open: Send + Sync + 'static {
    fn open(&self, peer: PeerId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>>;

    /// The timeout of a request to another peer, given its timeout on a LAN.
    fn exchange_time(&self, least: Duration) -> Duration {
        least
    }
}

/// Sends API requests to other peers.
pub trait Peers: Send + Sync + 'static {
    /// Sends a request. The response head must arrive within five seconds, or later on slow links. The body has no
    /// time limit.
    fn call(&self, peer: PeerId, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        self.call_within(RESPONSE_TIMEOUT, peer, request)
    }

    /// Like [`Peers::call`], with an explicit timeout for slow operations.
    fn call_within(
        &self,
        time: Duration,
        peer: PeerId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>>;
}

/// The reason why a request to another peer failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("connection failed: {0}")]
    Open(#[from] io::Error),
    #[error("connection lost: {0}")]
    Http(#[from] hyper::Error),
    #[error("request timed out")]
    TimedOut,
    /// The peer returned an error response.
    #[error("request rejected: {}", .0.body().message)]
    Refused(Problem),
}

/// Implements [`Peers`] on top of an [`Open`]. A request on a caller's behalf has the caller's [`Scope`] as an extension.
pub struct Forward<O> {
    open: O,
    /// The streams to each peer that callers hold.
    streams: Mutex<BTreeMap<PeerId, Pool>>,
}

impl<O: Open> Forward<O> {
    pub fn new(open: O) -> Self {
        Self { open, streams: Mutex::default() }
    }

    /// Opens a stream, which counts against the namespace of `caller` until it closes.
    async fn open(&self, peer: PeerId, caller: Option<Scope>) -> io::Result<Box<dyn Duplex>> {
        let Some(caller) = caller else { return self.open.open(peer).await };
        let pool = {
            let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
            streams.entry(peer).or_insert_with(|| Pool::new(STREAMS_MAX)).clone()
        };
        let permit = pool.take(&caller.namespace).await;
        let holds_permit = move |_: &[u8]| {
            let _permit = &permit;
        };
        Ok(Box::new(InspectReader::new(self.open.open(peer).await?, holds_permit)))
    }

    async fn send(&self, peer: PeerId, mut request: Request<Body>) -> Result<Response<Body>, CallError> {
        let caller = request.extensions_mut().remove::<Scope>();
        let opening = timeout(self.open.exchange_time(RESPONSE_TIMEOUT), self.open(peer, caller));
        let stream = opening.await.map_err(|_| CallError::TimedOut)??;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The connection task runs for as long as the response body is being read.
        background::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%peer, %error, "connection of a forwarded request failed");
            }
        });
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_string();
        *request.uri_mut() = path.parse::<Uri>().unwrap_or_else(|_| Uri::from_static("/"));
        request.headers_mut().insert(header::HOST, HeaderValue::from_static("peer"));
        Ok(sender.send_request(request).await?.map(Body::new))
    }
}

impl<O: Open> Peers for Forward<O> {
    fn call_within(
        &self,
        time: Duration,
        peer: PeerId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        Box::pin(async move {
            let sent = timeout(self.open.exchange_time(time), self.send(peer, request));
            sent.await.unwrap_or(Err(CallError::TimedOut))
        })
    }
}

/// Sends a GET request to a peer and parses the JSON response.
pub async fn read<T: DeserializeOwned>(peers: &dyn Peers, peer: PeerId, path: String) -> Result<T, CallError> {
    parse(get(peers, peer, path).await?).await
}

/// Parses the JSON body of another peer's response.
pub async fn parse<T: DeserializeOwned>(response: Response<Body>) -> Result<T, CallError> {
    let bytes = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&bytes).map_err(io::Error::from)?)
}

pub async fn get(peers: &dyn Peers, peer: PeerId, path: String) -> Result<Response<Body>, CallError> {
    let request = Request::get(path).body(Body::empty()).map_err(io::Error::other)?;
    succeeded(peers.call(peer, request).await?).await
}

pub async fn succeeded(response: Response<Body>) -> Result<Response<Body>, CallError> {
    if response.status().is_success() { Ok(response) } else { Err(CallError::Refused(error_response(response).await)) }
}

/// Parses another peer's error response.
pub async fn error_response(response: Response<Body>) -> Problem {
    let status = response.status();
    let bytes = axum::body::to_bytes(response.into_body(), SMALL_BYTES_MAX).await.unwrap_or_default();
    match serde_json::from_slice::<ErrorBody>(&bytes) {
        Ok(body) => Problem::from(body).with_status(status),
        Err(_) => Problem::new(rialto_protocol::api::ErrorCode::Internal, format!("the peer responded with {status}")),
    }
}

//! Asking another peer by the same API: HTTP/1.1 over a stream of the mesh.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, Response, Uri, header};
use futures::future::BoxFuture;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rialto_protocol::api::ErrorBody;
use rialto_protocol::ids::PeerId;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::error::Problem;

/// A stream must be open within this, and an answer begun, unless what is asked for takes its time.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// The most bytes of another peer's refusal, or of a manifest.
pub const SMALL_BYTES_MAX: usize = 4 << 20;
/// The most bytes of an answer that is read whole.
const ANSWER_BYTES_MAX: usize = 8 << 20;

/// Both directions of a connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Opens a stream to a peer's API: the mesh does, which knows where each is.
pub trait Open: Send + Sync + 'static {
    fn open(&self, peer: PeerId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>>;
}

/// Asks other peers.
pub trait Peers: Send + Sync + 'static {
    /// The answer's head comes in time or not at all; its body may go on for ever.
    fn call(&self, peer: PeerId, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        self.call_within(ANSWER_WITHIN, peer, request)
    }

    /// The same for what takes the peer its time.
    fn call_within(
        &self,
        time: Duration,
        peer: PeerId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>>;
}

/// Why a peer did not answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("no connection: {0}")]
    Open(#[from] io::Error),
    #[error("it broke off: {0}")]
    Http(#[from] hyper::Error),
    #[error("it did not answer in time")]
    TimedOut,
    /// It answered, and refused.
    #[error("it refused: {}", .0.body().message)]
    Refused(Problem),
}

/// [`Peers`] over anything that opens streams.
pub struct Forward<O>(O);

impl<O: Open> Forward<O> {
    pub fn new(open: O) -> Self {
        Self(open)
    }

    async fn send(&self, peer: PeerId, mut request: Request<Body>) -> Result<Response<Body>, CallError> {
        let stream = timeout(ANSWER_WITHIN, self.0.open(peer)).await.map_err(|_| CallError::TimedOut)??;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The connection lives as long as the answer's body is read.
        tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%peer, %error, "a forwarded request broke off");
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
            let sent = timeout(time, self.send(peer, request));
            sent.await.unwrap_or(Err(CallError::TimedOut))
        })
    }
}

/// What another peer answers to a question, read.
pub async fn read<T: DeserializeOwned>(peers: &dyn Peers, peer: PeerId, path: String) -> Result<T, CallError> {
    let response = get(peers, peer, path).await?;
    let bytes = axum::body::to_bytes(response.into_body(), ANSWER_BYTES_MAX).await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&bytes).map_err(io::Error::from)?)
}

pub async fn get(peers: &dyn Peers, peer: PeerId, path: String) -> Result<Response<Body>, CallError> {
    let request = Request::get(path).body(Body::empty()).map_err(io::Error::other)?;
    succeeded(peers.call(peer, request).await?).await
}

pub async fn succeeded(response: Response<Body>) -> Result<Response<Body>, CallError> {
    if response.status().is_success() { Ok(response) } else { Err(CallError::Refused(refusal(response).await)) }
}

/// Reads another peer's refusal.
pub async fn refusal(response: Response<Body>) -> Problem {
    let status = response.status();
    let bytes = axum::body::to_bytes(response.into_body(), SMALL_BYTES_MAX).await.unwrap_or_default();
    match serde_json::from_slice::<ErrorBody>(&bytes) {
        Ok(body) => Problem::from(body).with_status(status),
        Err(_) => Problem::new(rialto_protocol::api::ErrorCode::Internal, format!("it answered {status}")),
    }
}

/// One segment of a path: everything but letters, digits and `-._~` by its number (RFC 3986).
pub fn encode(segment: &str) -> String {
    use std::fmt::Write;
    segment.bytes().fold(String::with_capacity(segment.len()), |mut text, byte| {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => text.push(byte as char),
            _ => drop(write!(text, "%{byte:02X}")),
        }
        text
    })
}

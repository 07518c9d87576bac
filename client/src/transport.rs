//! The HTTP transport: connecting, failing over between endpoints, and reading responses.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request, Response, header};
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use rialto_protocol::api::{ErrorBody, ErrorCode};
use rialto_protocol::model::token::TOKEN_PREFIX;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

use crate::idle::IdleConnections;
use crate::namespace::Selected;
use crate::ssh::Links;
use crate::{Endpoint, Error, Lines, Tried, Trust};

/// A peer that takes longer to accept a connection is considered unreachable.
pub(crate) const CONNECT_MAX: Duration = Duration::from_secs(3);
/// The limit on a connection and its handshake over a slow link.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The response timeout of calls that do not long-poll.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a call that a peer has deferred is repeated, and the pause before each attempt.
const RETRIES_MAX: usize = 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The idle time before the first TCP keepalive probe, and the interval between probes, in seconds.
const PROBE_S: u32 = 10;
/// The maximum size of a buffered response. Listing 100,000 tasks takes a third of this.
const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// The body of a request.
pub(crate) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A request that can be sent to several peers in turn.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub method: Method,
    /// The path, including the query string.
    pub path: String,
    pub body: Option<Bytes>,
    /// The timeout for the response headers.
    pub response_timeout: Duration,
    /// The protocol to upgrade the connection to.
    pub upgrade: Option<&'static str>,
    /// Whether the call shares connections with other such calls.
    pub reuses_connections: bool,
}

impl Call {
    pub fn get(path: impl Into<String>) -> Self {
        Self::bare(Method::GET, path)
    }

    /// Creates a request without a body.
    pub fn bare(method: Method, path: impl Into<String>) -> Self {
        let (path, response_timeout) = (path.into(), RESPONSE_TIMEOUT);
        Self { method, path, body: None, response_timeout, upgrade: None, reuses_connections: false }
    }

    pub fn with(method: Method, path: impl Into<String>, body: &impl serde::Serialize) -> Self {
        // API types have only string keys and finite numbers, so serialization cannot fail.
        let body = serde_json::to_vec(body).unwrap_or_default();
        Self { body: Some(body.into()), ..Self::bare(method, path) }
    }

    /// Extends the timeout by the time that the peer is expected to take.
    pub fn waiting(mut self, extra: Duration) -> Self {
        self.response_timeout = RESPONSE_TIMEOUT.saturating_add(extra);
        self
    }
}

/// A client for a cluster, which tries its endpoints in order. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pub(crate) endpoints: Arc<[Endpoint]>,
    pub(crate) namespace: Option<Arc<Selected>>,
    token: Option<Arc<str>>,
    /// Set if TCP endpoints use TLS.
    trust: Option<Trust>,
    /// Set if the endpoints are reached over SSH.
    ssh: Option<Arc<Links>>,
    /// The index of the endpoint to try first.
    first: Arc<AtomicUsize>,
    idle: Arc<IdleConnections>,
    minority: Arc<Mutex<Option<(u32, u32)>>>,
}

impl Client {
    /// Creates a client that tries `endpoints` in order. A user's signed `token` is sent to all of them, and limits the
    /// client on a Unix socket too. A peer's own API token is not sent to sockets.
    pub fn new(endpoints: Vec<Endpoint>, token: Option<String>) -> Self {
        Self {
            endpoints: endpoints.into(),
            namespace: None,
            token: token.map(Into::into),
            trust: None,
            ssh: None,
            first: Arc::default(),
            idle: Arc::default(),
            minority: Arc::default(),
        }
    }

    /// Like [`Client::new`], but connects to TCP endpoints with TLS.
    pub fn over_tls(endpoints: Vec<Endpoint>, trust: Trust, token: Option<String>) -> Self {
        Self { trust: Some(trust), ..Self::new(endpoints, token) }
    }

    /// Like [`Client::new`], but reaches the endpoints through `links`, and begins with the one at the index `first`.
    pub(crate) fn over_ssh(endpoints: Vec<Endpoint>, links: Arc<Links>, first: usize, token: Option<String>) -> Self {
        Self { ssh: Some(links), first: Arc::new(first.into()), ..Self::new(endpoints, token) }
    }

    /// Whether the client has several remote peers, so that an interrupted stream can continue at another.
    pub fn can_fail_over(&self) -> bool {
        let is_remote = |endpoint: &Endpoint| self.ssh.is_some() || matches!(endpoint, Endpoint::Tcp { .. });
        self.endpoints.len() > 1 && self.endpoints.iter().all(is_remote)
    }

    /// Returns a client for only the peer that this one is using. Its failures do not move this one to another peer.
    #[doc(hidden)]
    #[must_use]
    pub fn pinned(&self) -> Self {
        if !self.can_fail_over() {
            return self.clone();
        }
        let endpoints = self.candidates().take(1).map(|(_, endpoint)| endpoint.clone()).collect();
        Self { endpoints, first: Arc::default(), idle: Arc::default(), ..self.clone() }
    }

    /// Returns the endpoints in the order in which to try them, each with its index.
    fn candidates(&self) -> impl Iterator<Item = (usize, &Endpoint)> {
        let (first, count) = (self.first.load(Ordering::Relaxed), self.endpoints.len());
        (first..first + count).map(move |index| (index % count, &self.endpoints[index % count]))
    }

    /// Makes later calls start after an endpoint that failed, so that each does not wait for it again.
    fn skip(&self, index: usize) {
        if self.can_fail_over() {
            self.first.store(index + 1, Ordering::Relaxed);
        }
    }

    /// Returns an endpoint as messages show it.
    fn name_of(&self, endpoint: &Endpoint) -> String {
        match (endpoint, &self.trust) {
            (Endpoint::Tcp { .. }, Some(_)) => format!("https://{}", endpoint.authority()),
            _ => endpoint.to_string(),
        }
    }

    async fn connect(&self, index: usize, endpoint: &Endpoint) -> Result<SendRequest<Body>, Tried> {
        let connected = match &self.ssh {
            Some(links) => connect_over_ssh(endpoint, links).await,
            None => connect(endpoint, self.trust.as_ref()).await,
        };
        connected.map_err(|error| {
            self.skip(index);
            let forbidden = error.kind() == io::ErrorKind::PermissionDenied;
            Tried { endpoint: self.name_of(endpoint), forbidden, why: plain(&error) }
        })
    }

    /// Sends a request to the first reachable peer and parses its JSON response.
    pub(crate) async fn call_json<T: DeserializeOwned>(&self, call: Call) -> Result<T, Error> {
        let (peer, response) = self.open(call).await?;
        let minority = response.headers().get("rialto-minority").and_then(|value| {
            let (alive, known) = value.to_str().ok()?.split_once('/')?;
            alive.parse().ok().zip(known.parse().ok())
        });
        *self.minority.lock().unwrap_or_else(PoisonError::into_inner) = minority;
        read(&peer, response).await
    }

    /// The numbers of machines that are alive and known, if the last response was a read at a peer without a majority.
    #[doc(hidden)]
    pub fn minority(&self) -> Option<(u32, u32)> {
        *self.minority.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to the first reachable peer, and returns that peer's address and the raw body.
    pub(crate) async fn fetch(&self, call: Call) -> Result<(String, Bytes), Error> {
        let (peer, response) = self.open(call).await?;
        let bytes = collect(&peer, response).await?;
        Ok((peer, bytes))
    }

    /// Sends a request to the first reachable peer and streams its response.
    pub(crate) async fn follow<T: DeserializeOwned>(&self, call: Call) -> Result<Lines<T>, Error> {
        let (peer, response) = self.open(call).await?;
        Ok(Lines::new(peer, response.into_body()))
    }

    /// Sends a body that can be read only once, so there is no retry after connecting.
    pub(crate) async fn send<T: DeserializeOwned>(&self, path: &str, body: Body) -> Result<T, Error> {
        let (endpoint, mut connection) = self.connect_any().await?;
        let peer = self.name_of(endpoint);
        let path = self.path_in_namespace(endpoint, path).await?;
        let request = self.request(endpoint, &Method::POST, &path, body);
        let response = connection.send_request(request?).await.map_err(|error| broke_off(&peer, &error))?;
        let response = refused_or(&peer, response).await?;
        read(&peer, response).await
    }

    /// Sends another program's request with this client's credentials. It returns the response whatever its status.
    pub(crate) async fn relay(
        &self,
        method: &Method,
        path: &str,
        headers: hyper::HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, Error> {
        let (endpoint, mut connection) = self.connect_any().await?;
        let mut request = self.request(endpoint, method, path, body)?;
        request.headers_mut().extend(headers);
        connection.send_request(request).await.map_err(|error| broke_off(&self.name_of(endpoint), &error))
    }

    /// Connects to the first reachable peer.
    async fn connect_any(&self) -> Result<(&Endpoint, SendRequest<Body>), Error> {
        let mut tried = Vec::new();
        for (index, endpoint) in self.candidates() {
            match self.connect(index, endpoint).await {
                Ok(connection) => return Ok((endpoint, connection)),
                Err(why) => tried.push(why),
            }
        }
        Err(Error::NoPeer(tried))
    }

    /// Sends a call. It is repeated for a while if a peer asks for that with `Retry-After`.
    pub(crate) async fn open(&self, call: Call) -> Result<(String, Response<Incoming>), Error> {
        for _ in 0..RETRIES_MAX {
            let mut is_deferred = false;
            match self.open_once(&call, &mut is_deferred).await {
                Err(error) if is_deferred && error.code() == Some(ErrorCode::Busy) => sleep(RETRY_INTERVAL).await,
                result => return result,
            }
        }
        self.open_once(&call, &mut false).await
    }

    /// Tries each peer once. Sets `is_deferred` if one responds with `Retry-After`.
    async fn open_once(&self, call: &Call, is_deferred: &mut bool) -> Result<(String, Response<Incoming>), Error> {
        let mut tried = Vec::new();
        let mut failed = None;
        for (index, endpoint) in self.candidates() {
            let connected = match call.reuses_connections.then(|| self.idle.take(index)).flatten() {
                Some(connection) => Ok(connection),
                None => self.connect(index, endpoint).await,
            };
            let mut connection = match connected {
                Ok(connection) => connection,
                Err(why) => {
                    tried.push(why);
                    continue;
                }
            };
            let peer = self.name_of(endpoint);
            let path = match self.path_in_namespace(endpoint, &call.path).await {
                Ok(path) => path,
                Err(error) => {
                    failed = Some(error);
                    continue;
                }
            };
            let body = Full::new(call.body.clone().unwrap_or_default()).map_err(|never| match never {}).boxed_unsync();
            let mut request = self.request(endpoint, &call.method, &path, body)?;
            if let Some(protocol) = call.upgrade {
                request.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
                request.headers_mut().insert(header::UPGRADE, header::HeaderValue::from_static(protocol));
            }
            let sent = timeout(call.response_timeout, connection.send_request(request)).await;
            if call.reuses_connections && matches!(sent, Ok(Ok(_))) {
                self.idle.keep(index, connection);
            }
            *is_deferred |= matches!(&sent, Ok(Ok(response)) if response.headers().contains_key(header::RETRY_AFTER));
            match sent {
                Ok(Ok(response)) => match refused_or(&peer, response).await {
                    // The peer is shutting down or overloaded. Try the next one.
                    Err(error) if error.code() == Some(ErrorCode::Busy) => {
                        failed = Some(error);
                        self.skip(index);
                        continue;
                    }
                    Err(error) => return Err(error),
                    Ok(response) => return Ok((peer, response)),
                },
                Ok(Err(error)) => failed = Some(broke_off(&peer, &error)),
                Err(_) => failed = Some(Error::Silent { peer, seconds: call.response_timeout.as_secs() }),
            }
            self.skip(index);
            // The peer may have applied the request.
            if !call.is_repeatable() {
                break;
            }
        }
        Err(failed.unwrap_or(Error::NoPeer(tried)))
    }

    fn request(&self, to: &Endpoint, method: &Method, path: &str, body: Body) -> Result<Request<Body>, Error> {
        let mut request = Request::builder().method(method).uri(path).header(header::HOST, to.authority());
        let is_sent = |token: &&str| !matches!(to, Endpoint::Socket(_)) || token.trim().starts_with(TOKEN_PREFIX);
        if let Some(token) = self.token.as_deref().filter(is_sent) {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
        }
        // Only the token can be invalid here, because this crate builds the paths.
        request.body(body).map_err(|error| Error::Source(format!("the API token is not a valid header value: {error}")))
    }
}

async fn connect(endpoint: &Endpoint, trust: Option<&Trust>) -> io::Result<SendRequest<Body>> {
    let began = tokio::time::Instant::now();
    let opened = async {
        match endpoint {
            Endpoint::Socket(path) => {
                timeout(CONNECT_MAX, async { handshake(UnixStream::connect(path).await?).await }).await?
            }
            Endpoint::Tcp { host, port } => {
                let stream = timeout(CONNECT_MAX, TcpStream::connect((host.as_str(), *port))).await??;
                stream.set_nodelay(true)?;
                // If this fails, the kernel's default timeouts apply.
                let _ = enable_keepalive(&stream);
                let secured = async {
                    match trust {
                        Some(trust) => handshake(trust.secure(host, stream).await?).await,
                        None => handshake(stream).await,
                    }
                };
                // The connection has taken one round trip, and the handshake may need retransmissions.
                let limit = (12 * began.elapsed()).clamp(CONNECT_MAX, HANDSHAKE_MAX);
                tokio::time::timeout_at(began + limit, secured).await?
            }
        }
    };
    // Boxed so that every caller's future does not have to hold both stream types.
    let opened: Pin<Box<dyn Future<Output = io::Result<_>> + Send>> = Box::pin(opened);
    opened.await
}

/// The future is boxed, like that of [`connect`].
fn connect_over_ssh<'a>(endpoint: &'a Endpoint, links: &'a Links) -> BoxFuture<'a, io::Result<SendRequest<Body>>> {
    Box::pin(async { handshake(TokioIo::new(links.connect(endpoint).await?)).await })
}

/// Enables TCP keepalive. Without it, a stream from a machine that died would never end.
fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    #[cfg(target_os = "macos")]
    setsockopt(stream, sockopt::TcpKeepAlive, &PROBE_S)?;
    #[cfg(not(target_os = "macos"))]
    setsockopt(stream, sockopt::TcpKeepIdle, &PROBE_S)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &PROBE_S)?;
    setsockopt(stream, sockopt::TcpKeepCount, &2)?;
    Ok(())
}

async fn handshake<S>(stream: S) -> io::Result<SendRequest<Body>>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends with the response or when the caller drops it. Errors reach the caller through `sender`.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Returns the message of an OS error without its number.
pub(crate) fn plain(error: &io::Error) -> String {
    let text = error.to_string();
    text.split_once(" (os error").map_or_else(|| text.clone(), |(message, _)| message.to_lowercase())
}

fn broke_off(peer: &str, error: &hyper::Error) -> Error {
    let source = std::error::Error::source(error);
    // A failure to read the request body is a local error.
    if error.is_user() {
        return Error::Source(source.map_or_else(|| error.to_string(), ToString::to_string));
    }
    Error::BrokeOff { peer: peer.to_string(), why: source.map_or_else(|| error.to_string(), ToString::to_string) }
}

async fn refused_or(peer: &str, response: Response<Incoming>) -> Result<Response<Incoming>, Error> {
    let status = response.status();
    if status.is_success() || status == hyper::StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let bytes = collect(peer, response).await?;
    match serde_json::from_slice::<ErrorBody>(&bytes) {
        Ok(body) => Err(Error::Refused(body)),
        Err(_) => Err(Error::Unreadable { peer: peer.to_string(), why: format!("HTTP status {status}") }),
    }
}

async fn read<T: DeserializeOwned>(peer: &str, response: Response<Incoming>) -> Result<T, Error> {
    let bytes = collect(peer, response).await?;
    serde_json::from_slice(&bytes).map_err(|error| Error::Unreadable { peer: peer.to_string(), why: error.to_string() })
}

async fn collect(peer: &str, response: Response<Incoming>) -> Result<Bytes, Error> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
    match timeout(RESPONSE_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) => Err(Error::BrokeOff { peer: peer.to_string(), why: error.to_string() }),
        Err(_) => Err(Error::Silent { peer: peer.to_string(), seconds: RESPONSE_TIMEOUT.as_secs() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::socket::getsockopt;

    #[tokio::test]
    async fn keepalive_is_enabled() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        enable_keepalive(&stream).unwrap();
        assert!(getsockopt(&stream, sockopt::KeepAlive).unwrap());
        assert_eq!(getsockopt(&stream, sockopt::TcpKeepInterval).unwrap(), PROBE_S);
    }
}

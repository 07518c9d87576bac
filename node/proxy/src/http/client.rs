//! A client's connection: its protocol, its timeouts and its end.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::server::conn::http1;
use hyper::{Request, Response, Version};
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;

use super::framing::Framing;
use super::response::{Outgoing, Record, Refusal};
use super::target::Frames;
use super::tunnel::Tunnel;
use super::upload::Source;
use super::{Accepted, MAX_HEAD, Worker, headers, http2, request};

/// A client's connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin {
    fn socket(&self) -> &TcpStream;
}

impl Stream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Stream for Box<TlsStream<TcpStream>> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// The state that a connection shares with its requests.
pub(super) struct Client {
    pub worker: Rc<Worker>,
    pub accepted: Accepted,
    pub address: IpAddr,
    pub address_text: HeaderValue,
    /// The rest of the connection's life, after a 101 response.
    pub tunnel: Cell<Option<Box<Tunnel>>>,
    /// The open requests of HTTP/2 whose body has proved to be large.
    pub large_uploads: Rc<Cell<u32>>,
    /// Whether it may have private connections to tasks. Other clients skip the search for them.
    pub owns_connections: Cell<bool>,
    /// Whether the last request was of HTTP/1.0, which has no chunks.
    pub lacks_chunks: Cell<bool>,
    /// See [`Client::reset_at_end`].
    resets_at_end: Cell<bool>,
    /// Whether the client has read from a full socket since the last check.
    has_read: Cell<bool>,
    stream: RefCell<Box<dyn Stream>>,
    /// Input that comes before the stream's: the rest of hyper's HTTP/1 buffer, or bytes with an escaped target.
    unused: RefCell<Bytes>,
    /// Present while the connection speaks HTTP/1.
    framing: RefCell<Option<Framing>>,
    /// Present while it speaks HTTP/2.
    frames: RefCell<Option<Frames>>,
    requests: Cell<u64>,
    open: Cell<u32>,
    is_blocked: Cell<bool>,
    /// The end of the last request, or the first byte of the next one's head.
    since: Cell<Instant>,
}

#[derive(PartialEq)]
pub(super) enum Expiry {
    Idle,
    SlowHead,
    Stalled,
}

pub(super) async fn serve(worker: Rc<Worker>, stream: Box<dyn Stream>, accepted: Accepted) {
    let address = accepted.client.ip().to_canonical();
    let is_h2 = accepted.tls.as_ref().is_some_and(|tls| tls.is_h2);
    let client = Rc::new(Client {
        worker,
        accepted,
        address,
        address_text: headers::value(address.to_string()),
        tunnel: Cell::default(),
        large_uploads: Rc::default(),
        owns_connections: Cell::default(),
        lacks_chunks: Cell::default(),
        resets_at_end: Cell::default(),
        has_read: Cell::default(),
        stream: RefCell::new(stream),
        unused: RefCell::default(),
        framing: RefCell::default(),
        frames: RefCell::default(),
        requests: Cell::default(),
        open: Cell::default(),
        is_blocked: Cell::default(),
        since: Cell::new(Instant::now()),
    });
    // Each phase is boxed, so a connection takes only the memory of the current one.
    let mut last_words = None;
    if is_h2 || Box::pin(serve_http1(&client, &mut last_words)).await {
        Box::pin(http2::serve(&client)).await;
    }
    if let Some(tunnel) = client.tunnel.take() {
        Box::pin(tunnel.run(Wire(client.clone()))).await;
    }
    if client.resets_at_end.get() {
        return;
    }
    let closing = client.worker.proxy.limits.closing;
    let _ = Box::pin(timeout(closing, close(Wire(client), last_words))).await;
}

/// Returns whether the client has sent the preface of HTTP/2.
async fn serve_http1(client: &Rc<Client>, last_words: &mut Option<Refusal>) -> bool {
    client.framing.replace(Some(Framing::default()));
    let mut connection = http1::Builder::new()
        .max_buf_size(MAX_HEAD)
        .max_header_size(MAX_HEAD)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(Wire(client.clone())), Wire(client.clone()));
    let mut is_h2 = false;
    tokio::select! {
        biased;
        result = &mut connection => if let Err(error) = result {
            is_h2 = error.is_parse_version_h2() && client.requests.get() == 0;
            *last_words = (client.is_target_too_long() && !error.is_parse()).then_some(Refusal::LONG_TARGET);
        },
        expiry = client.expiry(false) => *last_words = (expiry == Expiry::SlowHead).then_some(Refusal::SLOW),
    }
    client.framing.replace(None);
    // The copy releases hyper's buffer.
    client.unused.replace([&connection.into_parts().read_buf[..], &client.unused.take()].concat().into());
    is_h2
}

/// Closes the sending side and discards the input. Unread input would cause a reset, which can destroy the last response.
async fn close(mut wire: Wire, last_words: Option<Refusal>) -> io::Result<u64> {
    if let Some(refusal) = last_words {
        wire.write_all(refusal.to_http1().as_bytes()).await?;
    }
    wire.shutdown().await?;
    tokio::io::copy(&mut wire, &mut tokio::io::sink()).await
}

impl Client {
    /// Registers a request, and returns whether its framing is ambiguous.
    pub fn begin_request(&self) -> bool {
        let earlier = self.requests.replace(self.requests.get() + 1);
        self.open.set(self.open.get() + 1);
        self.framing.borrow().as_ref().is_some_and(|framing| framing.ambiguous == Some(earlier))
    }

    pub fn end_request(&self) {
        self.open.set(self.open.get() - 1);
        self.restart_clock();
    }

    /// Sets whether the connection ends with a reset, even if this process is killed. That is necessary while the client
    /// would take an orderly close for the end of the data.
    pub fn reset_at_end(&self, resets: bool) {
        if self.resets_at_end.replace(resets) != resets {
            let stream = self.stream.borrow();
            let _ = SockRef::from(stream.socket()).set_linger(resets.then_some(Duration::ZERO));
        }
    }

    pub fn restart_clock(&self) {
        self.since.set(Instant::now());
    }

    /// Whether the socket is full.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.get()
    }

    /// Treats all input as frames, including what the HTTP/1 server has left.
    pub fn begin_http2(&self) {
        let mut frames = Frames::new();
        let unused = self.unused.take();
        self.unused.replace(frames.filter(&unused).map_or(unused, Bytes::from));
        self.frames.replace(Some(frames));
    }

    /// See [`Frames::has_diverged`].
    pub fn has_diverged(&self) -> bool {
        self.frames.borrow().as_ref().is_some_and(|frames| frames.has_diverged)
    }

    /// Follows new input. Returns what the HTTP server gets in its place, if that differs.
    fn inspect(&self, input: &[u8]) -> Option<Vec<u8>> {
        let mut framing = self.framing.borrow_mut();
        let Some(framing) = framing.as_mut() else { return self.frames.borrow_mut().as_mut()?.filter(input) };
        // While a request is open, the input may be its body or the start of a WebSocket.
        let escaped = self.is_between_requests(framing).then(|| framing.escape_target(input)).flatten();
        let was_in_head = framing.is_in_head();
        framing.scan(escaped.as_deref().unwrap_or(input));
        if !was_in_head && framing.is_in_head() {
            self.restart_clock();
        }
        escaped
    }

    fn is_between_requests(&self, framing: &Framing) -> bool {
        self.open.get() == 0 && framing.heads == self.requests.get()
    }

    /// Whether the next response belongs to a request line that is too long.
    fn is_target_too_long(&self) -> bool {
        self.framing
            .borrow()
            .as_ref()
            .is_some_and(|framing| framing.is_target_too_long() && self.is_between_requests(framing))
    }

    /// Waits until the connection exceeds a limit. Requests only update fields, which is cheaper than moving a timer.
    pub async fn expiry(&self, is_closing: bool) -> Expiry {
        let proxy = &self.worker.proxy;
        let limits = &proxy.limits;
        let mut last_read = Instant::now();
        loop {
            let now = Instant::now();
            if self.has_read.take() || !self.is_blocked.get() {
                last_read = now;
            }
            let since = self.since.get();
            let is_in_head = self.framing.borrow().as_ref().map(Framing::is_in_head);
            let (deadline, expiry) = match (is_in_head, proxy.draining_since.get()) {
                _ if self.open.get() > 0 || self.is_blocked.get() => (last_read + limits.stall, Expiry::Stalled),
                (Some(true), _) => (since + limits.head, Expiry::SlowHead),
                (Some(false), _) if self.requests.get() == 0 => (since + limits.head, Expiry::Idle),
                _ if is_closing => (since + limits.closing, Expiry::Idle),
                (_, Some(&draining)) => (since.max(draining) + limits.closing, Expiry::Idle),
                _ => (since + limits.idle, Expiry::Idle),
            };
            if deadline <= now {
                return expiry;
            }
            sleep((deadline - now).min(limits.head).min(limits.closing)).await;
        }
    }

    fn write<T>(&self, write: impl FnOnce(Pin<&mut dyn Stream>) -> Poll<T>) -> Poll<T> {
        let result = write(Pin::new(&mut **self.stream.borrow_mut()));
        if self.is_blocked.replace(result.is_pending()) && result.is_ready() {
            self.has_read.set(true);
        }
        result
    }
}

/// A handle to a connection, as a stream and as hyper's service.
#[derive(Clone)]
pub(super) struct Wire(pub Rc<Client>);

impl hyper::service::Service<Request<Incoming>> for Wire {
    type Response = Response<Outgoing>;
    type Error = Infallible;
    type Future = LocalBoxFuture<'static, Result<Self::Response, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.0.lacks_chunks.set(request.version() == Version::HTTP_10);
        self.0.reset_at_end(false);
        Box::pin(request::handle(Record::new(self.0.clone()), request.map(Source::Http1)))
    }
}

impl AsyncRead for Wire {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let client = &self.0;
        let mut unused = client.unused.borrow_mut();
        while unused.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut **client.stream.borrow_mut()).poll_read(cx, buffer))?;
            let replacement = Some(&buffer.filled()[start..])
                .filter(|input| !input.is_empty())
                .and_then(|input| client.inspect(input));
            if client.is_target_too_long() {
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
            let Some(replacement) = replacement else { return Poll::Ready(Ok(())) };
            buffer.set_filled(start);
            *unused = replacement.into();
        }
        let length = unused.len().min(buffer.remaining());
        buffer.put_slice(&unused.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.write(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.write(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.stream.borrow().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.write(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The HTTP server shuts the stream down only after a complete response.
        self.0.reset_at_end(false);
        self.0.write(|stream| stream.poll_shutdown(cx))
    }
}

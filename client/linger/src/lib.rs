//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! A lingering close for HTTP/1 servers (RFC 9112, section 9.6).
//!
//! A server that refuses a request often responds before it has read the body. If it then closes the connection, the
//! client's next write fails, and most clients report that failure instead of the response. With [`wrap`], such a
//! response says `Connection: close`. The server then closes only its sending side, and discards its input until the
//! client disconnects or a limit is reached. Connections whose requests were read completely are not affected.

#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::Service;
use hyper::{Request, Response, StatusCode, Version};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// The limits of a lingering close. The size allows for a refused image archive.
const LIMITS: Limits = Limits { bytes: 1 << 30, time: Duration::from_secs(10) };
const READ_BYTES: usize = 16 << 10;

#[derive(Clone, Copy)]
struct Limits {
    bytes: usize,
    time: Duration,
}

/// Wraps an accepted connection and the service that hyper runs on it.
pub fn wrap<S, H>(stream: S, service: H) -> (LingeringStream<S>, LingeringService<H>) {
    // HTTP/1 has one request at a time, so a connection needs one flag.
    let has_unread_body = Arc::new(AtomicBool::new(false));
    let stream = LingeringStream { stream, has_unread_body: has_unread_body.clone(), left: LIMITS, deadline: None };
    (stream, LingeringService { service, has_unread_body })
}

/// A service that ends the connection after a response to a request whose body is unread.
pub struct LingeringService<H> {
    service: H,
    has_unread_body: Arc<AtomicBool>,
}

impl<H, B> Service<Request<Incoming>> for LingeringService<H>
where
    H: Service<Request<RequestBody>, Response = Response<B>>,
{
    type Response = Response<B>;
    type Error = H::Error;
    type Future = ResponseFuture<H::Future>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        // HTTP/2 ends a single stream instead of the connection.
        let is_watched = request.version() <= Version::HTTP_11 && !request.body().is_end_stream();
        self.has_unread_body.store(is_watched, Ordering::Release);
        let unread = is_watched.then(|| self.has_unread_body.clone());
        let response = Box::pin(self.service.call(request.map(|body| RequestBody { body, unread })));
        ResponseFuture { response, has_unread_body: self.has_unread_body.clone() }
    }
}

/// The response of a [`LingeringService`].
pub struct ResponseFuture<F> {
    response: Pin<Box<F>>,
    has_unread_body: Arc<AtomicBool>,
}

impl<F: Future<Output = Result<Response<B>, E>>, B, E> Future for ResponseFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut response = ready!(self.response.as_mut().poll(cx))?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // The input now belongs to the new protocol.
            self.has_unread_body.store(false, Ordering::Release);
        } else if self.has_unread_body.load(Ordering::Acquire) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Poll::Ready(Ok(response))
    }
}

/// A request's body, which records whether it was read to its end.
pub struct RequestBody {
    body: Incoming,
    /// The connection's flag, until the body has ended.
    unread: Option<Arc<AtomicBool>>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if (frame.is_none() || self.body.is_end_stream())
            && let Some(unread) = self.unread.take()
        {
            unread.store(false, Ordering::Release);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection whose shutdown discards the rest of an unread request.
pub struct LingeringStream<S> {
    stream: S,
    has_unread_body: Arc<AtomicBool>,
    left: Limits,
    /// Set once the sending side is closed.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for LingeringStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, has_unread_body, left, deadline } = self.get_mut();
        if deadline.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
            if !has_unread_body.load(Ordering::Acquire) {
                return Poll::Ready(Ok(()));
            }
        }
        let deadline = deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(left.time)));
        let mut discarded = [MaybeUninit::uninit(); READ_BYTES];
        while left.bytes > 0 && deadline.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::uninit(&mut discarded);
            // A client may reset the connection once it has the response.
            if ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                break;
            }
            left.bytes = left.bytes.saturating_sub(buffer.filled().len());
        }
        Poll::Ready(Ok(()))
    }
}

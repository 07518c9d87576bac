//! A byte stream to a peer, used for HTTP and the lock group.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use libp2p::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::access::StreamPermit;
use super::liveness::Lifeline;

/// Completes when a stream's connection has closed.
type Closed = Pin<Box<WaitForCancellationFutureOwned>>;

/// An encrypted, authenticated byte stream to one peer. Dropping it resets it; call `shutdown` to close it gracefully.
pub struct PeerStream {
    inner: Compat<Stream>,
    /// One for each direction, because different tasks may read and write.
    reading: Closed,
    writing: Closed,
    _watched: Option<Arc<()>>,
    _permit: StreamPermit,
}

impl PeerStream {
    pub(super) fn new(stream: Stream, lifeline: Lifeline, permit: StreamPermit) -> Self {
        let Lifeline { closed, watched } = lifeline;
        let (reading, writing) = (Box::pin(closed.clone().cancelled_owned()), Box::pin(closed.cancelled_owned()));
        Self { inner: stream.compat(), reading, writing, _watched: watched, _permit: permit }
    }
}

/// Fails an operation that would wait on a closed connection. Yamux does not wake the streams of a connection that this
/// peer has closed, as it does when the other peer reconnects after a reboot.
fn unless_closed<T>(polled: Poll<io::Result<T>>, closed: &mut Closed, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
    if polled.is_pending() && closed.as_mut().poll(cx).is_ready() {
        return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, "the connection to the peer was lost")));
    }
    polled
}

impl std::fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerStream")
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_read(cx, into);
        unless_closed(polled, &mut self.reading, cx)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write(cx, bytes);
        unless_closed(polled, &mut self.writing, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_flush(cx);
        unless_closed(polled, &mut self.writing, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_shutdown(cx);
        unless_closed(polled, &mut self.writing, cx)
    }
}

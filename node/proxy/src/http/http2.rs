//! A client's HTTP/2 connection.
//!
//! It uses `h2` without hyper, which can neither end one stalled stream, nor send Early Hints, nor bound the number of
//! large windows.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::client::{Client, Expiry, Wire};
use super::hints::Hints;
use super::response::{Outgoing, Record, Refusal};
use super::upload::Source;
use super::{MAX_HEAD, STREAM_WINDOW, headers, request};

/// The concurrent streams of a connection.
const MAX_STREAMS: u32 = 128;
/// The unread data of all of them.
const CONNECTION_WINDOW: u32 = 8 << 20;
/// The unread data of one stream while its connection has a large upload. It allows about 100 Mbit/s at 200 ms.
const WIDE_WINDOW: u32 = 4 << 20;
/// The connections that have such windows at one time. The number bounds the memory for tasks that read nothing.
pub(super) const MAX_WIDE: usize = 64;
/// An upload is large once its task has taken this much.
const LARGE_UPLOAD: usize = 64 << 10;

struct Server<'a> {
    client: &'a Rc<Client>,
    connection: h2::server::Connection<Wire, Bytes>,
    /// Present while the streams have wide windows.
    wide: Option<OwnedSemaphorePermit>,
}

pub(super) async fn serve(client: &Rc<Client>) {
    client.begin_http2();
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD as u32)
        .max_send_buffer_size(MAX_HEAD)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .handshake(Wire(client.clone()));
    let Ok(Ok(connection)) = Box::pin(timeout(client.worker.proxy.limits.head, handshake)).await else { return };
    let mut server = Server { client, connection, wide: None };
    tokio::select! {
        biased;
        () = poll_fn(|cx| server.poll(cx)) => return,
        // Only the first branch changes this, so it needs no waker.
        () = poll_fn(|_| if client.has_diverged() { Poll::Ready(()) } else { Poll::Pending }) => {}
        expiry = client.expiry(false) => if expiry == Expiry::Stalled { return },
        () = client.worker.draining.cancelled() => {}
    }
    server.connection.graceful_shutdown();
    client.restart_clock();
    tokio::select! {
        biased;
        () = poll_fn(|cx| server.poll(cx)) => {}
        _ = client.expiry(true) => {}
    }
}

impl Server<'_> {
    /// Starts a task for each request, until the connection ends.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.size_windows();
        while let Some(Ok((request, reply))) = ready!(self.connection.poll_accept(cx)) {
            tokio::task::spawn_local(answer(Record::new(self.client.clone()), request, reply));
        }
        Poll::Ready(())
    }

    /// A change fails until the client has confirmed the previous one. The next call then repeats it.
    fn size_windows(&mut self) {
        let has_large_upload = self.client.large_uploads.get() > 0;
        if has_large_upload && self.wide.is_none() {
            let permit = self.client.worker.proxy.wide_windows.clone().try_acquire_owned().ok();
            self.wide = permit.filter(|_| self.connection.set_initial_window_size(WIDE_WINDOW).is_ok());
        } else if !has_large_upload {
            self.wide.take_if(|_| self.connection.set_initial_window_size(STREAM_WINDOW).is_ok());
        }
    }
}

async fn answer(mut record: Record, request: Request<RecvStream>, mut reply: SendResponse<Bytes>) -> Option<()> {
    let client = record.client.clone();
    let is_head = request.method() == Method::HEAD;
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let mut awaits_continue =
        !request.body().is_end_stream() && headers::lists(request.headers(), header::EXPECT, "100-continue");
    let hints = (request.method() == Method::GET).then(Hints::default);
    record.hints.clone_from(&hints);
    let large_uploads = client.large_uploads.clone();
    let request = request.map(|stream| Source::Http2(Received { stream, length, taken: 0, large_uploads }));
    let mut handling = Box::pin(request::handle(record, request));
    let response = poll_fn(move |cx| {
        let polled = handling.as_mut().poll(cx);
        while let Some(hint) = hints.as_ref().and_then(Hints::take) {
            let _ = reply.send_informational(hint);
        }
        if let Poll::Ready(Ok(response)) = polled {
            return Poll::Ready(send_head(&client, &mut reply, response, is_head));
        }
        if std::mem::take(&mut awaits_continue) {
            let mut response = Response::new(());
            *response.status_mut() = StatusCode::CONTINUE;
            let _ = reply.send_informational(response);
        }
        reply.poll_reset(cx).map(|_| None)
    });
    let (mut stream, mut body) = response.await?;
    send_body(&mut stream, &mut body).await
}

/// Returns the stream and the body, unless the response is complete or the client has left.
fn send_head(
    client: &Client,
    reply: &mut SendResponse<Bytes>,
    response: Response<Outgoing>,
    is_head: bool,
) -> Option<(SendStream<Bytes>, Outgoing)> {
    let (mut head, body) = response.into_parts();
    let is_complete = is_head || body.is_end_stream();
    head.headers.entry(header::DATE).or_insert_with(|| client.worker.date());
    if let Some(length) = body.size_hint().exact().filter(|_| !is_complete) {
        head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    let stream = reply.send_response(Response::from_parts(head, ()), is_complete).ok()?;
    (!is_complete).then_some((stream, body))
}

async fn send_body(stream: &mut SendStream<Bytes>, body: &mut Outgoing) -> Option<()> {
    loop {
        let frame = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut *body).poll_frame(cx).map(Some),
        });
        let data = match frame.await?.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(trailers))) => return stream.send_trailers(trailers.into_trailers().ok()?).ok(),
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return None;
            }
            None => return stream.send_data(Bytes::new(), true).ok(),
        };
        // `h2` takes the whole piece once it has room for one byte. A larger claim would starve the other streams.
        stream.reserve_capacity(1);
        if stream.capacity() == 0 && Box::pin(await_room(stream, body.client())).await.is_none() {
            stream.send_reset(Reason::CANCEL);
            return None;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last).ok()?;
        if is_last {
            return Some(());
        }
    }
}

/// Gives up on a stream that the client does not read. A full socket is the fault of the whole connection, which has its
/// own limit.
async fn await_room(stream: &mut SendStream<Bytes>, client: &Client) -> Option<()> {
    while stream.capacity() == 0 {
        match timeout(client.worker.proxy.limits.stall, poll_fn(|cx| stream.poll_capacity(cx))).await {
            Ok(Some(Ok(_))) => {}
            Err(_) if client.is_blocked() => {}
            _ => return None,
        }
    }
    Some(())
}

/// The body of a request.
pub(super) struct Received {
    stream: RecvStream,
    /// The stated length, which `h2` enforces.
    pub length: Option<u64>,
    taken: usize,
    /// A backend's connection may keep the body for a long time, so the body must not keep the client's socket open.
    large_uploads: Rc<Cell<u32>>,
}

impl Received {
    pub fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        let frame = match ready!(self.stream.poll_data(cx)) {
            Some(data) => Some(data.inspect(|data| self.take(data.len())).map(Frame::data)),
            None => ready!(self.stream.poll_trailers(cx)).transpose().map(|trailers| trailers.map(Frame::trailers)),
        };
        Poll::Ready(frame.map(|frame| frame.map_err(|_| Refusal::BAD_BODY)))
    }

    fn take(&mut self, length: usize) {
        let _ = self.stream.flow_control().release_capacity(length);
        if self.taken < LARGE_UPLOAD {
            self.taken += length;
            self.large_uploads.update(|count| count + u32::from(self.taken >= LARGE_UPLOAD));
        }
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        self.large_uploads.update(|count| count - u32::from(self.taken >= LARGE_UPLOAD));
    }
}

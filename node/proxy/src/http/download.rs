//! The body of a task's response, and the end of streams that would delay the task's successor.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use tokio::time::{Instant, Sleep, sleep};

use super::backend::Backend;
use super::pool::Connection;
use super::response::Refusal;
use super::routes::Route;
use super::stats::Open;
use super::upload::Upload;
use super::{TICK, Worker};

pub(super) struct Download {
    pub worker: Rc<Worker>,
    /// Present until the body is dropped.
    pub connection: Option<Connection>,
    pub body: Incoming,
    pub first: Option<Frame<Bytes>>,
    pub upload: Upload,
    pub idle_timeout: Option<Duration>,
    pub endless: Option<Endless>,
    pub progress: Progress,
    pub _open: Open,
}

#[derive(Default)]
pub(super) struct Progress {
    has_ended: bool,
    /// Only a body that has had to wait has a timer.
    timer: Option<Pin<Box<Sleep>>>,
    waiting_since: Option<Instant>,
}

impl Download {
    pub fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }

    /// The length of the rest, if it is known.
    pub fn length(&self) -> Option<u64> {
        let first = self.first.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        self.body.size_hint().exact().map(|rest| rest + first as u64)
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        let (None, Some(connection)) = (&self.first, &mut self.connection) else {
            return Poll::Ready(self.first.take().map(Ok));
        };
        let Progress { has_ended, timer, waiting_since } = &mut self.progress;
        if let Poll::Ready(frame) = connection.poll_frame(&mut self.body, cx) {
            *waiting_since = None;
            *has_ended = frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
            return Poll::Ready(frame.map(|frame| frame.map_err(|_| Refusal::NO_RESPONSE)));
        }
        let since = *waiting_since.get_or_insert_with(Instant::now);
        let interval = self.idle_timeout.map_or(TICK, |limit| limit.min(TICK));
        let timer = timer.get_or_insert_with(|| Box::pin(sleep(interval)));
        loop {
            ready!(timer.as_mut().poll(cx));
            let is_idle = self.idle_timeout.is_some_and(|limit| self.upload.progress(since).0.elapsed() >= limit);
            if is_idle || connection.link.is_dead(&connection.backend) {
                return Poll::Ready(Some(Err(Refusal::TIMEOUT)));
            }
            if self.endless.as_mut().is_some_and(|endless| endless.must_end(&self.worker, &connection.backend)) {
                return Poll::Ready(None);
            }
            timer.as_mut().reset(Instant::now() + interval);
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if (self.progress.has_ended || self.body.is_end_stream())
            && let Some(connection) = self.connection.take()
        {
            self.worker.pools.release(connection);
        }
    }
}

/// A stream that does not end by itself: a WebSocket, server-sent events or a stream of gRPC.
///
/// A task stops only after its connections have closed, and its successor may have to wait for that. Such a stream is
/// therefore closed if its task has left the table and the route holds its requests.
pub(super) struct Endless {
    route: Arc<Route>,
    in_the_way_since: Option<Instant>,
}

impl Endless {
    pub fn new(route: Arc<Route>) -> Self {
        Self { route, in_the_way_since: None }
    }

    pub fn must_end(&mut self, worker: &Worker, backend: &Backend) -> bool {
        let holds_requests = |route: Arc<Route>| route.rules.hold && route.backends.all.is_empty();
        let is_in_the_way = backend.task.is_removed.load(Relaxed)
            && worker.routes().current(&self.route).cloned().is_some_and(holds_requests);
        self.in_the_way_since = is_in_the_way.then(|| self.in_the_way_since.unwrap_or_else(Instant::now));
        self.in_the_way_since.is_some_and(|since| since.elapsed() >= worker.proxy.limits.farewell)
    }
}

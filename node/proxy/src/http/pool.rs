//! HTTP connections to tasks, and a worker's pools of idle ones.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::time::Instant;

use super::backend::{Backend, Task};
use super::link::Link;
use super::pipe::Pipe;
use super::private::{Owner, PrivatePool};
use super::upload::Reader;
use super::{LocalExecutor, MAX_HEAD, STREAM_WINDOW};

/// A worker's idle HTTP/1 connections: to one task, and to all.
const MAX_IDLE: usize = 512;
const MAX_ALL_IDLE: usize = 2_048;
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Servers keep an idle connection for longer than this, unless they are seen to close one within `EARLY`.
const RECENT: Duration = Duration::from_millis(500);
const EARLY: Duration = Duration::from_millis(1_600);
/// The time for which such an observation counts.
const WARY: Duration = Duration::from_secs(10);
/// The streams on one HTTP/2 connection. RFC 9113 recommends that servers allow this many.
const MAX_STREAMS: usize = 100;
/// The headers of an HTTP/1 response. hyper prepares room for all of them in each response, and 1,000 cost 5 % of the rate.
const MAX_HEADERS: usize = 200;

/// The use of a connection by one request.
pub(super) struct Connection {
    channel: Channel,
    pub link: Link,
    pub backend: Arc<Backend>,
    /// The time that the connection has spent in the pool. It is absent for a new one.
    pub rested: Option<Duration>,
    /// Present once the connection has carried a sign-in. No other client may use it.
    pub owner: Option<Owner>,
}

enum Channel {
    Http1(Box<Http1>),
    Http2(Rc<Http2>),
}

/// The request that uses an HTTP/1 connection also drives it, which saves the switches between two tasks.
struct Http1 {
    sender: http1::SendRequest<Reader>,
    /// Absent once HTTP has ended on the link.
    driver: Option<http1::Connection<TokioIo<Pipe>, Reader>>,
    pipe: Pipe,
    /// The input after that end.
    unused: Bytes,
}

struct Http2 {
    sender: http2::SendRequest<Reader>,
    link: Link,
    used: Cell<Instant>,
    has_failed: Cell<bool>,
}

/// A request got no response.
pub(super) struct Failure {
    /// Whether the task cannot have received it.
    pub is_missed: bool,
    pub cause: String,
}

impl Failure {
    /// hyper states the details only in the sources of an error.
    pub fn new(is_missed: bool, error: &(dyn Error + 'static)) -> Self {
        let causes = std::iter::successors(Some(error), |&error| error.source());
        Self { is_missed, cause: causes.map(ToString::to_string).collect::<Vec<_>>().join(": ") }
    }
}

impl Http1 {
    fn drive(&mut self, cx: &mut Context<'_>) {
        if let Some(driver) = &mut self.driver
            && driver.poll_without_shutdown(cx).is_ready()
            && let Some(driver) = self.driver.take()
        {
            self.unused = driver.into_parts().read_buf;
        }
    }

    fn is_ready(&mut self) -> bool {
        self.drive(&mut Context::from_waker(Waker::noop()));
        self.driver.is_some() && self.sender.is_ready()
    }
}

impl Connection {
    pub async fn open(backend: Arc<Backend>, is_h2: bool) -> io::Result<Self> {
        let link = Link::connect(backend.task.address, backend.source, is_h2).await?;
        let pipe = Pipe::open(link.clone(), &backend.task, is_h2).await?;
        let io = TokioIo::new(pipe.clone());
        let channel = if is_h2 {
            // A stream whose client is slow must not use up the window of the others.
            let handshake = http2::Builder::new(LocalExecutor)
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS as u32)
                .max_header_list_size(MAX_HEAD as u32)
                .max_send_buf_size(MAX_HEAD)
                .handshake(io);
            let (sender, driver) = Box::pin(handshake).await.map_err(io::Error::other)?;
            tokio::task::spawn_local(driver);
            let (used, has_failed) = (Cell::new(Instant::now()), Cell::new(false));
            Channel::Http2(Rc::new(Http2 { sender, link: link.clone(), used, has_failed }))
        } else {
            // The client gets the response in a clean form, so a sloppy head cannot mislead it.
            let handshake = http1::Builder::new()
                .max_buf_size(MAX_HEAD)
                .max_headers(MAX_HEADERS)
                .allow_spaces_after_header_name_in_responses(true)
                .allow_obsolete_multiline_headers_in_responses(true)
                .ignore_invalid_headers_in_responses(true)
                .title_case_headers(true)
                .handshake(io);
            let (sender, driver) = handshake.await.map_err(io::Error::other)?;
            Channel::Http1(Box::new(Http1 { sender, driver: Some(driver), pipe, unused: Bytes::new() }))
        };
        Ok(Self { channel, link, backend, rested: None, owner: None })
    }

    pub fn is_h2(&self) -> bool {
        matches!(self.channel, Channel::Http2(_))
    }

    /// Whether the connection can take another request.
    pub fn is_ready(&mut self) -> bool {
        match &mut self.channel {
            Channel::Http1(http1) => http1.is_ready(),
            Channel::Http2(http2) => http2.is_usable(),
        }
    }

    /// Sends a request and waits for the response's head.
    pub async fn send(&mut self, request: Request<Reader>) -> Result<Response<Incoming>, Failure> {
        match &mut self.channel {
            Channel::Http1(http1) => {
                self.link.begin_request();
                // Only `drive` completes the response, so it needs no waker, as long as Tokio does not make it yield.
                let mut response = pin!(tokio::task::unconstrained(http1.sender.send_request(request)));
                let result = poll_fn(|cx| {
                    http1.drive(cx);
                    response.as_mut().poll(&mut Context::from_waker(Waker::noop()))
                });
                let result = result.await;
                self.link.watch(false);
                result.map_err(|error| Failure::new(self.link.missed_request(), &error))
            }
            Channel::Http2(http2) => Box::pin(http2.send(request)).await,
        }
    }

    /// Reads a response's body.
    pub fn poll_frame(
        &mut self,
        body: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        match (Pin::new(&mut *body).poll_frame(cx), &mut self.channel) {
            (Poll::Pending, Channel::Http1(http1)) => {
                http1.drive(cx);
                Pin::new(body).poll_frame(cx)
            }
            (frame, _) => frame,
        }
    }

    /// The stream after a 101 response, and the input that followed the response.
    pub fn upgrade(&mut self) -> Option<(Pipe, Bytes)> {
        let Channel::Http1(http1) = &mut self.channel else { return None };
        let unused = http1.driver.take().map(|driver| driver.into_parts().read_buf);
        Some((http1.pipe.clone(), unused.unwrap_or_else(|| std::mem::take(&mut http1.unused))))
    }

    /// Keeps further requests off the connection.
    pub fn retire(&self) {
        if let Channel::Http2(http2) = &self.channel {
            http2.has_failed.set(true);
        }
    }
}

impl Http2 {
    async fn send(&self, request: Request<Reader>) -> Result<Response<Incoming>, Failure> {
        self.sender.clone().try_send_request(request).await.map_err(|mut failure| {
            let is_unsent = failure.take_message().is_some();
            let error = failure.into_error();
            let cause = error.source().and_then(|source| source.downcast_ref::<h2::Error>());
            let is_refused = cause.is_some_and(|cause| {
                cause.is_remote() && (cause.is_go_away() || cause.reason() == Some(h2::Reason::REFUSED_STREAM))
            });
            self.has_failed.set(self.has_failed.get() || !cause.is_some_and(h2::Error::is_reset));
            Failure::new(is_unsent || is_refused, &error)
        })
    }

    fn is_usable(&self) -> bool {
        !self.has_failed.get() && !self.sender.is_closed()
    }
}

/// Which idle HTTP/1 connections a request may use. A task may close one while the request is on its way.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reuse {
    /// The request can be repeated.
    Any,
    /// It may not be repeatable, so the connection must be far from its timeout.
    Recent,
    /// It has already failed once.
    Never,
}

#[derive(Default)]
pub(super) struct Pools {
    by_task: RefCell<HashMap<u64, Pool>>,
    /// The number of idle HTTP/1 connections.
    idle: Cell<usize>,
    pub private: PrivatePool,
}

struct Pool {
    task: Arc<Task>,
    /// The most recent connection is last.
    http1: Vec<(Box<Http1>, Link, Instant)>,
    http2: Vec<Rc<Http2>>,
    /// The last time that the task closed an idle connection early.
    closed_early: Option<Instant>,
}

impl Pools {
    pub fn take(&self, backend: &Arc<Backend>, is_h2: bool, reuse: Reuse) -> Option<Connection> {
        let mut pools = self.by_task.borrow_mut();
        // A new connection tests a failing task without the risk of losing the request.
        let pool = pools.get_mut(&backend.task.id).filter(|_| backend.task.fault().is_none())?;
        let (channel, link, rested) = if is_h2 {
            let http2 = pool.http2.iter().find(|http2| http2.is_usable() && Rc::strong_count(http2) <= MAX_STREAMS)?;
            (Channel::Http2(http2.clone()), http2.link.clone(), http2.used.replace(Instant::now()).elapsed())
        } else {
            // A connection that is passed over is closed, because the new one will take its place.
            let (http1, link, since) = pool.http1.pop()?;
            self.idle.set(self.idle.get() - 1);
            let rested = since.elapsed();
            let is_safe = || rested < RECENT && pool.closed_early.is_none_or(|time| time.elapsed() > WARY);
            if reuse == Reuse::Never || (reuse == Reuse::Recent && !is_safe()) {
                return None;
            }
            (Channel::Http1(http1), link, rested)
        };
        Some(Connection { channel, link, backend: backend.clone(), rested: Some(rested), owner: None })
    }

    fn with_pool(&self, task: &Arc<Task>, action: impl FnOnce(&mut Pool)) {
        if !task.is_removed.load(Relaxed) {
            let new = || Pool { task: task.clone(), http1: Vec::new(), http2: Vec::new(), closed_early: None };
            action(self.by_task.borrow_mut().entry(task.id).or_insert_with(new));
        }
    }

    /// Lets other requests use a new connection, if it has streams.
    pub fn share(&self, connection: &Connection) {
        if let Channel::Http2(http2) = &connection.channel {
            self.with_pool(&connection.backend.task, |pool| pool.http2.push(http2.clone()));
        }
    }

    /// Takes back a connection whose response has ended.
    pub fn release(&self, connection: Connection) {
        if connection.owner.is_some() {
            return self.private.release(connection);
        }

        let Connection { channel, link, backend, .. } = connection;
        if let Channel::Http1(mut http1) = channel
            && self.idle.get() < MAX_ALL_IDLE
            && http1.is_ready()
        {
            self.with_pool(&backend.task, |pool| {
                if pool.http1.len() < MAX_IDLE {
                    pool.http1.push((http1, link, Instant::now()));
                    self.idle.set(self.idle.get() + 1);
                }
            });
        }
    }

    /// Notes that a connection has failed a request.
    pub fn failed(&self, connection: &Connection) {
        if connection.rested.is_some_and(|rested| rested < EARLY) {
            self.with_pool(&connection.backend.task, |pool| pool.closed_early = Some(Instant::now()));
        }
    }

    /// Closes the idle connections that are old, that their task has closed, or whose task has left the table.
    pub fn sweep(&self) {
        self.private.sweep();

        let now = Instant::now();
        let mut pools = self.by_task.borrow_mut();
        pools.retain(|_, pool| !pool.task.is_removed.load(Relaxed));
        for Pool { http1, http2, closed_early, .. } in pools.values_mut() {
            http1.retain_mut(|(http1, _, since)| {
                let is_ready = http1.is_ready();
                if !is_ready && now - *since < EARLY {
                    *closed_early = Some(now);
                }
                is_ready && now - *since < IDLE_TIMEOUT
            });
            http2.retain(|http2| {
                http2.is_usable() && (Rc::strong_count(http2) > 1 || now - http2.used.get() < IDLE_TIMEOUT)
            });
        }
        self.idle.set(pools.values().map(|pool| pool.http1.len()).sum());
    }
}

//! HTTP between an accepted, decrypted connection and the backends.
//!
//! The process has one [`Proxy`]. Each worker thread runs a `LocalRuntime`, and has one
//! [`Worker`], which owns that thread's connections to backends. A request never leaves its thread.
//!
//! A request passes through [`client`], [`request`], [`gate`], [`connect`], [`forward`] and [`response`], in that order.

mod backend;
mod client;
mod compress;
mod connect;
mod download;
mod edits;
mod forward;
mod framing;
pub mod fuzz_entry;
mod gate;
mod headers;
mod hints;
mod http2;
mod link;
mod passthrough;
mod path;
mod pipe;
mod pool;
mod private;
mod request;
mod response;
mod routes;
pub mod share;
mod stats;
mod sticky;
mod target;
#[cfg(test)]
mod tests;
mod tunnel;
mod upload;

use std::cell::{Ref, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use hyper::header::HeaderValue;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::client::Stream;
pub use self::passthrough::Passage;
use self::pool::Pools;
use self::routes::Routes;
use crate::counters::Counters;
use crate::table::Table;

/// The longest request target.
const MAX_TARGET: usize = 16 << 10;
/// The largest head of a request or a response, which is also the size of an HTTP/1 connection's buffers.
const MAX_HEAD: usize = 64 << 10;
/// The unread data of one HTTP/2 stream.
const STREAM_WINDOW: u32 = 256 << 10;
/// The interval of the checks of idle connections and of silent streams.
const TICK: Duration = Duration::from_secs(1);

/// What the proxy needs from its process. No method may block.
pub trait Hooks: Send + Sync + 'static {
    /// A request is held for this service. The call comes at once, and again every second while requests wait.
    fn need(&self, service: &str);
    /// The key authorization for an HTTP-01 challenge. `token` is Base64url of at most 128 bytes. The future must end in
    /// bounded time.
    fn challenge(&self, host: &str, token: &str) -> BoxFuture<'static, Option<String>>;
    /// A line of the access log in JSON, without a line break. It may be dropped.
    fn log(&self, line: String);
}

/// The proxy's limits. The default has the documented values.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The open requests of all services, of which one service gets at most a third. Each may need a descriptor for its
    /// backend. One tenant cannot take all client connections while this number is at most their limit.
    pub requests: u64,
    /// The held requests of all services, of which one service gets at most a third.
    pub held: u64,
    /// A request's wait for a task, unless its route allows a longer wait for a response.
    pub hold: Duration,
    /// The time for which requests wait for a task that refuses connections, unless it is probably starting.
    pub refusal: Duration,
    /// The time in which a client must send a request's head.
    pub head: Duration,
    /// The silence in a request's body.
    pub upload: Duration,
    /// The time for which a client may read nothing.
    pub stall: Duration,
    /// The life of a client's connection without a request.
    pub idle: Duration,
    /// The time that a client gets to finish with a connection that the proxy wants to close.
    pub closing: Duration,
    /// The rest of the life of a WebSocket or an event stream that delays its task's successor.
    pub farewell: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            requests: 36_000,
            held: 6_000,
            hold: Duration::from_secs(60),
            refusal: Duration::from_secs(5),
            head: Duration::from_secs(10),
            upload: Duration::from_secs(30),
            stall: Duration::from_secs(60),
            idle: Duration::from_secs(75),
            closing: Duration::from_secs(10),
            farewell: Duration::from_secs(2),
        }
    }
}

/// The facts about a client's connection.
pub struct Accepted {
    /// The address of the other end.
    pub client: SocketAddr,
    /// Absent for plain HTTP, where HTTP/2 is recognized by its preface.
    pub tls: Option<Tls>,
    /// The port to which plain HTTP is redirected. Absent if HTTPS is off.
    pub https_port: Option<u16>,
}

/// The result of a TLS handshake.
pub struct Tls {
    /// The name that the client asked for, in lower case. A connection without one serves the hosts of all namespaces.
    pub server_name: Option<String>,
    /// Whether ALPN chose `h2`.
    pub is_h2: bool,
}

/// The state that all workers share.
pub struct Proxy {
    hooks: Arc<dyn Hooks>,
    limits: Limits,
    routes: watch::Sender<Arc<Routes>>,
    totals: Arc<stats::Totals>,
    started: Instant,
    draining_since: OnceLock<Instant>,
    encoders: Arc<Semaphore>,
    wide_windows: Arc<Semaphore>,
}

impl Proxy {
    /// A proxy without routes.
    pub fn new(hooks: Arc<dyn Hooks>, limits: Limits) -> Arc<Self> {
        let routes = watch::Sender::new(Arc::default());
        let (totals, started, draining_since) = (Arc::default(), Instant::now(), OnceLock::new());
        let encoders = Arc::new(Semaphore::new(compress::MAX_ENCODERS));
        let wide_windows = Arc::new(Semaphore::new(http2::MAX_WIDE));
        Arc::new(Self { hooks, limits, routes, totals, started, draining_since, encoders, wide_windows })
    }

    /// Every request that starts after the call uses this table.
    pub fn set_table(&self, table: &Table) {
        self.routes.send_modify(|routes| *routes = Arc::new(routes.replaced_by(table)));
    }

    /// Whether an address belongs to a trusted proxy.
    pub fn trusts(&self, address: IpAddr) -> bool {
        self.routes.borrow().trusted_proxies.contains(address)
    }

    /// The current counters.
    pub fn counters(&self) -> Counters {
        let routes = self.routes.borrow().clone();
        routes.stats.report(&self.totals, self.started)
    }

    /// Ends all connections, including later ones, without failing a request.
    ///
    /// HTTP/2 gets GOAWAY. HTTP/1 gets `Connection: close` on the next response, or is closed if it stays idle for
    /// [`Limits::closing`]. WebSockets and streams go on until the caller drops them.
    pub fn drain(&self) {
        self.draining_since.get_or_init(Instant::now);
        self.routes.send_modify(|_| {});
    }
}

/// The state of one thread.
pub struct Worker {
    proxy: Arc<Proxy>,
    updates: RefCell<watch::Receiver<Arc<Routes>>>,
    routes: RefCell<Arc<Routes>>,
    pools: Pools,
    /// Wakes the held requests when the table changes.
    changed: Notify,
    /// Each worker has its own token, because every poll of one takes a lock.
    draining: CancellationToken,
    /// The last header `Date`, and its second.
    date: RefCell<Option<(u64, HeaderValue)>>,
}

impl Worker {
    /// Must be called inside a `LocalRuntime` or a `LocalSet`.
    pub fn new(proxy: Arc<Proxy>) -> Rc<Self> {
        let mut updates = proxy.routes.subscribe();
        let routes = RefCell::new(updates.borrow_and_update().clone());
        let worker = Rc::new(Self {
            proxy,
            updates: RefCell::new(updates.clone()),
            routes,
            pools: Pools::default(),
            changed: Notify::new(),
            draining: CancellationToken::new(),
            date: RefCell::default(),
        });
        tokio::task::spawn_local(Self::maintain(Rc::downgrade(&worker), updates));
        worker
    }

    /// Serves a connection to its end, including a WebSocket and a lingering close.
    ///
    /// The caller sets `TCP_NODELAY` and keepalive, and limits the number of connections.
    pub async fn serve<S: Stream + 'static>(self: Rc<Self>, stream: S, accepted: Accepted) {
        client::serve(self, Box::new(stream), accepted).await;
    }

    /// The current routes. Unless they have changed, this takes no lock.
    fn routes(&self) -> Ref<'_, Arc<Routes>> {
        let mut updates = self.updates.borrow_mut();
        if updates.has_changed().unwrap_or(false) {
            let routes = updates.borrow_and_update().clone();
            self.routes.replace(routes);
        }
        self.routes.borrow()
    }

    fn date(&self) -> HeaderValue {
        let now = SystemTime::now().max(SystemTime::UNIX_EPOCH);
        let second = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut date = self.date.borrow_mut();
        date.take_if(|(known, _)| *known != second);
        date.get_or_insert_with(|| (second, headers::value(httpdate::fmt_http_date(now)))).1.clone()
    }

    async fn maintain(worker: Weak<Self>, mut updates: watch::Receiver<Arc<Routes>>) {
        let mut has_changed = false;
        while let Some(worker) = worker.upgrade() {
            if has_changed {
                worker.changed.notify_waiters();
            }
            if worker.proxy.draining_since.get().is_some() {
                worker.draining.cancel();
            }
            worker.pools.sweep();
            drop(worker);
            has_changed = tokio::time::timeout(TICK, updates.changed()).await.is_ok();
        }
    }
}

/// Runs hyper's background work on the current thread.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

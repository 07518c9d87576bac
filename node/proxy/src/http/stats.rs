//! The live counters behind [`Counters`], and the shares of the proxy's capacity that they enforce.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::StatusCode;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{Hooks, Proxy, TICK, share};
use crate::counters::{Counters, LATENCY_BOUNDS_MS, RevisionCounters, RouteCounters, ServiceCounters};
use crate::lock;

/// The revisions without tasks whose counters a service keeps.
const EARLIER_REVISIONS: usize = 4;
/// The failed requests of one service that the log describes in each period.
const MAX_COMPLAINTS: u64 = 10;
const COMPLAINT_PERIOD: Duration = Duration::from_secs(60);

/// The requests of a namespace, or of all.
#[derive(Default)]
pub(super) struct Usage {
    open: AtomicU64,
    held: AtomicU64,
}

#[derive(Default)]
pub(super) struct Totals {
    usage: Usage,
    pub unrouted: AtomicU64,
}

/// The counters of one table. The next table takes over those that it still needs.
#[derive(Default)]
pub(super) struct Stats {
    routes: HashMap<String, Arc<RouteStats>>,
    services: HashMap<String, Arc<ServiceStats>>,
    namespaces: HashMap<String, Arc<Usage>>,
    /// By route. They are not reported, because a question is no request of a client.
    gates: HashMap<String, (Arc<RouteStats>, Arc<ServiceStats>)>,
}

impl Stats {
    pub fn route(&mut self, old: &Self, id: &str) -> Arc<RouteStats> {
        self.routes.entry(id.to_owned()).or_insert_with(|| old.routes.get(id).cloned().unwrap_or_default()).clone()
    }

    pub fn service(&mut self, old: &Self, namespace: &str, key: &str) -> Arc<ServiceStats> {
        let usage = self.namespaces.entry(namespace.to_owned());
        let namespace = usage.or_insert_with(|| old.namespaces.get(namespace).cloned().unwrap_or_default()).clone();
        let new = || Arc::new(ServiceStats { key: key.to_owned(), namespace, ..ServiceStats::default() });
        self.services
            .entry(key.to_owned())
            .or_insert_with(|| old.services.get(key).cloned().unwrap_or_else(new))
            .clone()
    }

    /// The state for the forward authentication of a route. Its questions count for the route's namespace.
    pub fn gate(&mut self, old: &Self, id: &str, owner: &ServiceStats) -> (Arc<RouteStats>, Arc<ServiceStats>) {
        let service = || Arc::new(ServiceStats { namespace: owner.namespace.clone(), ..ServiceStats::default() });
        let known = || old.gates.get(id).cloned().unwrap_or_else(|| (Arc::default(), service()));
        self.gates.entry(id.to_owned()).or_insert_with(known).clone()
    }

    pub fn report(&self, totals: &Totals, started: Instant) -> Counters {
        Counters {
            uptime_ms: started.elapsed().as_millis() as u64,
            routes: self.routes.iter().map(|(id, route)| (id.clone(), route.report())).collect(),
            services: self.services.iter().map(|(key, service)| (key.clone(), service.report())).collect(),
            unrouted: totals.unrouted.load(Relaxed),
            ..Counters::default()
        }
    }
}

/// The state of a route that outlives a table.
pub(super) struct RouteStats {
    responses: [AtomicU64; 5],
    latency: [AtomicU64; LATENCY_BOUNDS_MS.len() + 1],
    latency_micros: AtomicU64,
    /// Counts the choices of a backend.
    pub turn: AtomicU64,
    /// Whether a new task that refuses connections is probably starting: the route has worked, or a request waited for the task.
    pub expects_listener: AtomicBool,
    /// The right to test the tasks while all of them refuse connections.
    pub scout: Arc<Semaphore>,
}

impl Default for RouteStats {
    fn default() -> Self {
        let (responses, latency, latency_micros, turn, expects_listener) = Default::default();
        Self { responses, latency, latency_micros, turn, expects_listener, scout: Arc::new(Semaphore::new(1)) }
    }
}

impl RouteStats {
    pub fn count(&self, status: u16, latency: Duration) {
        let micros = latency.as_micros() as u64;
        self.responses[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.latency[LATENCY_BOUNDS_MS.partition_point(|bound| bound * 1_000 < micros)].fetch_add(1, Relaxed);
        self.latency_micros.fetch_add(micros, Relaxed);
    }

    fn report(&self) -> RouteCounters {
        RouteCounters {
            responses: self.responses.each_ref().map(|count| count.load(Relaxed)),
            latency: self.latency.each_ref().map(|count| count.load(Relaxed)),
            latency_micros: self.latency_micros.load(Relaxed),
        }
    }
}

#[derive(Default)]
pub(super) struct RevisionStats {
    requests: AtomicU64,
    errors: AtomicU64,
}

impl RevisionStats {
    pub fn count(&self, status: StatusCode) {
        self.requests.fetch_add(1, Relaxed);
        if status.is_server_error() {
            self.errors.fetch_add(1, Relaxed);
        }
    }
}

#[derive(Default)]
pub(super) struct ServiceStats {
    key: String,
    namespace: Arc<Usage>,
    load: Mutex<Load>,
    /// Oldest first.
    revisions: Mutex<Vec<(String, Arc<RevisionStats>)>>,
    /// The start of the current period, and the number of its failed requests.
    complaints: Mutex<Option<(Instant, u64)>>,
}

#[derive(Default)]
struct Load {
    requests: u64,
    open: u64,
    /// The open requests of each client.
    clients: HashMap<IpAddr, u64>,
    held: u64,
    busy_nanos: u128,
    /// The last change of `open`.
    changed: Option<Instant>,
    /// The last call of [`Hooks::need`], while requests are held.
    needed: Option<Instant>,
}

impl Load {
    fn busy_nanos(&self, now: Instant) -> u128 {
        self.busy_nanos + self.changed.map_or(0, |changed| (now - changed).as_nanos() * u128::from(self.open))
    }

    fn set_open(&mut self, open: u64) {
        let now = Instant::now();
        (self.busy_nanos, self.changed, self.open) = (self.busy_nanos(now), Some(now), open);
    }
}

impl ServiceStats {
    pub fn revision(&self, name: &str) -> Arc<RevisionStats> {
        let mut revisions = lock(&self.revisions);
        if let Some((_, revision)) = revisions.iter().find(|(known, _)| known == name) {
            return revision.clone();
        }
        let is_unused = |revision: &Arc<RevisionStats>| Arc::strong_count(revision) == 1;
        if revisions.iter().filter(|(_, revision)| is_unused(revision)).count() >= EARLIER_REVISIONS
            && let Some(oldest) = revisions.iter().position(|(_, revision)| is_unused(revision))
        {
            revisions.remove(oldest);
        }
        let revision = Arc::<RevisionStats>::default();
        revisions.push((name.to_owned(), revision.clone()));
        revision
    }

    /// Counts a failed request. If the log has room for it, returns the number of earlier ones that the log lacks.
    pub fn complain(&self, now: Instant) -> Option<u64> {
        let mut complaints = lock(&self.complaints);
        let ended = complaints.take_if(|(start, _)| now - *start >= COMPLAINT_PERIOD);
        let (_, count) = complaints.get_or_insert((now, 0));
        *count += 1;
        (*count <= MAX_COMPLAINTS).then(|| ended.map_or(0, |(_, count)| count.saturating_sub(MAX_COMPLAINTS)))
    }

    /// Reports that a held request needs a task, unless another one has just done that.
    pub fn need(&self, hooks: &dyn Hooks) {
        let mut load = lock(&self.load);
        if load.needed.is_none_or(|needed| needed.elapsed() >= TICK) {
            load.needed = Some(Instant::now());
            drop(load);
            hooks.need(&self.key);
        }
    }

    fn report(&self) -> ServiceCounters {
        let count = |revision: &RevisionStats| RevisionCounters {
            errors: revision.errors.load(Relaxed),
            requests: revision.requests.load(Relaxed),
        };
        let revisions = lock(&self.revisions).iter().map(|(name, revision)| (name.clone(), count(revision))).collect();
        let load = lock(&self.load);
        let now = Instant::now();
        ServiceCounters {
            requests: load.requests,
            open: load.open,
            held: load.held,
            busy_ms: (load.busy_nanos(now) / 1_000_000) as u64,
            idle_ms: load.changed.map(|changed| if load.open > 0 { 0 } else { (now - changed).as_millis() as u64 }),
            revisions,
        }
    }
}

/// Takes one of `limit` slots, unless the service and its namespace together hold as many as remain free. A service alone
/// therefore gets a third, and no service or namespace can exclude another.
fn take_slot(limit: u64, total: &AtomicU64, namespace: &AtomicU64, service: u64) -> bool {
    let has_room = service + namespace.load(Relaxed) < limit.saturating_sub(total.load(Relaxed));
    if has_room {
        total.fetch_add(1, Relaxed);
        namespace.fetch_add(1, Relaxed);
    }
    has_room
}

/// A request that counts as open for its service.
pub(super) struct Open {
    client: IpAddr,
    service: Arc<ServiceStats>,
    totals: Arc<Totals>,
}

impl Open {
    pub fn new(proxy: &Proxy, service: &Arc<ServiceStats>, client: IpAddr) -> Option<Self> {
        let (client, mut load) = (share::client_of(client), lock(&service.load));
        // Each request counts for its service, its namespace and the total.
        let used = load.open + service.namespace.open.load(Relaxed) + proxy.totals.usage.open.load(Relaxed);
        let free = proxy.limits.requests.saturating_sub(used).div_ceil(3);
        if !share::has_room(load.clients.get(&client).copied().unwrap_or(0), free) {
            return None;
        }
        take_slot(proxy.limits.requests, &proxy.totals.usage.open, &service.namespace.open, load.open).then(|| {
            let open = load.open + 1;
            load.set_open(open);
            load.requests += 1;
            *load.clients.entry(client).or_default() += 1;
            Self { client, service: service.clone(), totals: proxy.totals.clone() }
        })
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.totals.usage.open.fetch_sub(1, Relaxed);
        self.service.namespace.open.fetch_sub(1, Relaxed);
        let mut load = lock(&self.service.load);
        let open = load.open - 1;
        load.set_open(open);
        match load.clients.get_mut(&self.client) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(load.clients.remove(&self.client)),
        }
    }
}

/// A request that counts as held for its service.
pub(super) struct Held {
    service: Arc<ServiceStats>,
    totals: Arc<Totals>,
}

impl Held {
    pub fn new(proxy: &Proxy, service: &Arc<ServiceStats>) -> Option<Self> {
        let mut load = lock(&service.load);
        take_slot(proxy.limits.held, &proxy.totals.usage.held, &service.namespace.held, load.held).then(|| {
            load.held += 1;
            Self { service: service.clone(), totals: proxy.totals.clone() }
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.totals.usage.held.fetch_sub(1, Relaxed);
        self.service.namespace.held.fetch_sub(1, Relaxed);
        let mut load = lock(&self.service.load);
        load.held -= 1;
        if load.held == 0 {
            load.needed = None;
        }
    }
}

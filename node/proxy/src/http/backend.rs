//! A route's backends: their health as the proxy observes it, and the choice among them.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::stats::RevisionStats;
use crate::lock;

/// The draws among all backends before a request ranks them.
const DRAWS: usize = 4;

/// A task in one route.
pub(super) struct Backend {
    pub task: Arc<Task>,
    pub revision: Arc<RevisionStats>,
    pub weight: u64,
    /// The value of the cookie of a sticky route.
    pub ticket: Option<u64>,
    /// The silence after which the task's machine counts as dead.
    pub timeout: Duration,
    pub source: Option<std::net::Ipv4Addr>,
    pub passthrough_port: Option<u16>,
}

impl Backend {
    /// The silence after which a request that has no alternative fails.
    pub fn patience(&self) -> Duration {
        self.timeout * 20
    }
}

/// One port of a task. It outlives the tables that list it, and all workers share it.
pub(super) struct Task {
    pub id: u64,
    pub address: std::net::SocketAddr,
    /// Present if the task speaks TLS. A server may refuse other hosts than the one in the handshake.
    pub tls_host: Option<String>,
    pub is_removed: AtomicBool,
    has_accepted: AtomicBool,
    /// Whether `failure` is set. The check for a healthy task therefore takes no lock.
    is_failing: AtomicBool,
    failure: Mutex<Option<Failure>>,
}

/// The reason why a task is avoided.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// A connection takes long, so the task is overloaded or dead.
    Slow,
    /// Its machine acknowledges no packets.
    Silent,
    /// A connection has failed.
    Refused,
}

struct Failure {
    fault: Fault,
    since: Instant,
    /// The time at which one request may try the task again.
    trial: Instant,
    interval: Duration,
    /// The error of the last connection.
    error: Option<io::Error>,
}

impl Task {
    pub fn new(address: std::net::SocketAddr, tls_host: Option<String>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let (is_removed, has_accepted, is_failing, failure) = Default::default();
        Self { id: NEXT_ID.fetch_add(1, Relaxed), address, tls_host, is_removed, has_accepted, is_failing, failure }
    }

    pub fn fault(&self) -> Option<Fault> {
        self.is_failing.load(Relaxed).then(|| lock(&self.failure).as_ref().map(|failure| failure.fault)).flatten()
    }

    pub fn failed(&self, fault: Fault) {
        // A refusal costs a request almost nothing, so it is tested more often.
        let interval = Duration::from_millis(if fault == Fault::Refused { 100 } else { 1_000 });
        let now = Instant::now();
        let mut failure = lock(&self.failure);
        let (fault, since) = failure.as_ref().map_or((fault, now), |old| (old.fault.max(fault), old.since));
        let error = failure.take().and_then(|old| old.error);
        *failure = Some(Failure { fault, since, trial: now + interval, interval, error });
        self.is_failing.store(true, Relaxed);
    }

    pub fn refused(&self, error: io::Error) {
        self.failed(Fault::Refused);
        if let Some(failure) = lock(&self.failure).as_mut() {
            failure.error = Some(error);
        }
    }

    /// Describes why the last connection has failed.
    pub fn error(&self) -> Option<String> {
        Some(format!("cannot connect to {}: {}", self.address, lock(&self.failure).as_ref()?.error.as_ref()?))
    }

    pub fn answered(&self) {
        if self.is_failing.load(Relaxed) || !self.has_accepted.load(Relaxed) {
            let mut failure = lock(&self.failure);
            *failure = None;
            self.is_failing.store(false, Relaxed);
            self.has_accepted.store(true, Relaxed);
        }
    }

    /// Whether requests still wait for the task. One that has never accepted a connection gets the time `starting`.
    pub fn is_awaited(&self, starting: Duration, running: Duration) -> bool {
        let limit = if self.has_accepted.load(Relaxed) { running } else { starting };
        // A task that fails the TLS handshake listens already.
        let is_listening = |error: &io::Error| error.kind() == io::ErrorKind::InvalidData;
        let may_listen_soon =
            |failure: &Failure| failure.since.elapsed() < limit && !failure.error.as_ref().is_some_and(is_listening);
        lock(&self.failure).as_ref().is_none_or(may_listen_soon)
    }

    fn is_due(&self) -> bool {
        lock(&self.failure).as_ref().is_none_or(|failure| failure.trial <= Instant::now())
    }

    /// Takes the trial if it is due.
    fn begin_trial(&self) -> bool {
        let now = Instant::now();
        let mut failure = lock(&self.failure);
        failure
            .as_mut()
            .filter(|failure| failure.trial <= now)
            .map(|failure| failure.trial = now + failure.interval)
            .is_some()
    }
}

/// How much a request wants a backend, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Usable,
    /// It has no share of the requests.
    Spare,
    /// It has failed this request.
    Tried,
    Unresponsive,
    Refusing,
}

/// The backends of a route.
#[derive(Default)]
pub(super) struct Backends {
    pub all: Vec<Arc<Backend>>,
    /// The running sum of the weights.
    ends: Vec<u64>,
}

impl Backends {
    pub fn push(&mut self, backend: Backend) {
        self.ends.push(self.ends.last().unwrap_or(&0) + backend.weight);
        self.all.push(Arc::new(backend));
    }

    /// The backend that a client's cookie names, unless it has failed. A slow one keeps its clients.
    pub fn with_ticket(&self, ticket: u64, tried: &[u64]) -> Option<&Arc<Backend>> {
        let backend = self.all.iter().find(|backend| backend.ticket == Some(ticket))?;
        let is_usable = match (tried.iter().filter(|&&id| id == backend.task.id).count(), backend.task.fault()) {
            // The first attempt may have met an idle connection that the task had just closed.
            (0 | 1, None) | (0, Some(Fault::Slow)) => true,
            (0, _) => backend.task.begin_trial(),
            _ => false,
        };
        is_usable.then_some(backend)
    }

    /// Chooses by weight among the backends of the best rank, down to `worst`. `turn` counts the route's choices. The tasks in
    /// `tried` have failed the request, and those in `excluded` are out of the question.
    pub fn choose(&self, turn: &AtomicU64, tried: &[u64], excluded: &[u64], worst: Rank) -> Option<Arc<Backend>> {
        // Multiples of the golden ratio cover any interval evenly, so even a few requests get close to the stated shares.
        let draw = |total: u64| {
            let fraction = turn.fetch_add(1, Relaxed).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            ((u128::from(fraction) * u128::from(total)) >> 64) as u64
        };
        // Drawing again keeps the ratios among the healthy backends, and needs no list of them.
        for _ in 0..if tried.is_empty() && excluded.is_empty() { DRAWS } else { 0 } {
            let point = draw(*self.ends.last()?);
            let drawn = self.all.get(self.ends.partition_point(|&end| end <= point));
            if let Some(backend) = drawn.filter(|backend| backend.task.fault().is_none() || backend.task.begin_trial())
            {
                return Some(backend.clone());
            }
        }
        let rank = |backend: &Backend| match backend.task.fault().filter(|_| !backend.task.is_due()) {
            Some(Fault::Refused) => Rank::Refusing,
            Some(_) => Rank::Unresponsive,
            None if tried.contains(&backend.task.id) => Rank::Tried,
            None if backend.weight == 0 => Rank::Spare,
            None => Rank::Usable,
        };
        let candidates = self.all.iter().filter(|backend| !excluded.contains(&backend.task.id));
        let mut ranked: Vec<_> = candidates.map(|backend| (rank(backend), backend)).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min().filter(|best| *best <= worst)?;
        ranked.retain(|(rank, _)| *rank == best);
        let mut point = draw(ranked.iter().map(|(_, backend)| backend.weight.max(1)).sum());
        let (_, backend) = ranked.into_iter().find(|(_, backend)| {
            let rest = point.checked_sub(backend.weight.max(1));
            point = rest.unwrap_or(0);
            rest.is_none()
        })?;
        backend.task.begin_trial();
        Some(backend.clone())
    }
}

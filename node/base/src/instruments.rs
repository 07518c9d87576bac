//! The process-wide counters and histograms that record events as they happen.
//!
//! `api/metrics` reads them, and computes every other metric during the scrape. Nothing here runs while the peer is idle.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use rialto_data::base::histogram::Histogram;

/// The transactions of the ledger's store.
pub static COMMITS: Timer = Timer::new(Histogram::SHORT);
/// Image pulls from registries and from other peers.
pub static PULLS: Timer = Timer::new(Histogram::LONG);
/// Lookups of names outside the cluster's zone.
pub static DNS_FORWARDS: Timer = Timer::new(Histogram::SHORT);
/// DNS responses, by the four bits of the response code in their header.
pub static DNS_RESPONSES: [Counter; 16] = [const { Counter::new() }; 16];
/// UDP queries that were not resolved because their client exceeded its rate limit.
pub static DNS_RATE_LIMITED: Counter = Counter::new();
/// UDP queries that were dropped because too many were in progress.
pub static DNS_OVERLOADED: Counter = Counter::new();

/// Counts an encoded DNS response.
pub fn count_dns_response(response: &[u8]) {
    if let Some(flags) = response.get(3) {
        DNS_RESPONSES[usize::from(flags & 0x0f)].increment();
    }
}

pub struct Counter(AtomicU64);

impl Counter {
    const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The durations and failures of one kind of operation.
pub struct Timer {
    successes: Mutex<Histogram>,
    failures: Counter,
}

impl Timer {
    const fn new(empty: Histogram) -> Self {
        Self { successes: Mutex::new(empty), failures: Counter::new() }
    }

    /// Records the result of an operation that started at `begun`, and returns it.
    pub fn record<T, E>(&self, begun: Instant, result: Result<T, E>) -> Result<T, E> {
        match result {
            Ok(_) => self.successes.lock().unwrap_or_else(PoisonError::into_inner).record(begun.elapsed(), 1),
            Err(_) => self.failures.increment(),
        }
        result
    }

    /// The durations of the operations that succeeded.
    pub fn durations(&self) -> Histogram {
        *self.successes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn failures(&self) -> u64 {
        self.failures.get()
    }
}

//! Keeps connections open between frequent calls.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;

use crate::transport::Body;

/// The maximum number of kept connections. A task's own socket accepts 64.
const CONNECTIONS_MAX: usize = 40;
/// An older connection is not reused, because the peer or a proxy may be about to close it.
const IDLE_MAX: Duration = Duration::from_secs(2);

struct Idle {
    /// The index of its endpoint.
    endpoint: usize,
    connection: SendRequest<Body>,
    since: Instant,
}

/// The connections of finished calls, oldest first.
#[derive(Default)]
pub(crate) struct IdleConnections(Mutex<Vec<Idle>>);

impl IdleConnections {
    /// Takes a connection to an endpoint whose last response has been read.
    pub fn take(&self, endpoint: usize) -> Option<SendRequest<Body>> {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        all.retain(|idle| now.duration_since(idle.since) < IDLE_MAX && !idle.connection.is_closed());
        let at = all.iter().rposition(|idle| idle.endpoint == endpoint && idle.connection.is_ready())?;
        Some(all.remove(at).connection)
    }

    pub fn keep(&self, endpoint: usize, connection: SendRequest<Body>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() < CONNECTIONS_MAX {
            all.push(Idle { endpoint, connection, since: Instant::now() });
        }
    }
}

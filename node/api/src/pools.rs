//! The capacity of this peer's API that namespaces share. Each limit is what one namespace may hold.

use rialto_node_base::pool::Pool;
use rialto_protocol::api::ErrorCode;

use crate::http::error::Problem;

pub struct Pools {
    /// Open connections of users who are not cluster administrators.
    pub connections: Pool,
    /// Streaming and waiting requests, and sessions.
    pub followers: Pool,
    /// The bytes of the JSON bodies that are being received.
    pub body_bytes: Pool,
    /// Reads in the brain's queue.
    pub reads: Pool,
    /// Compose uploads in memory.
    pub uploads: Pool,
    /// Image imports. Each blocks a thread for as long as its client takes.
    pub imports: Pool,
    /// The builds of clients that run or wait.
    pub builds: Pool,
    /// Histories that are loaded to show a revision.
    pub histories: Pool,
    /// Scans of a volume's size.
    pub scans: Pool,
    /// Searches of this machine's logs. Each uses a thread.
    pub searches: Pool,
    /// Reads of this machine's samples. Each uses a thread.
    pub samples: Pool,
    /// Webhooks whose signatures are being checked.
    pub webhooks: Pool,
}

impl Default for Pools {
    fn default() -> Self {
        Self {
            connections: Pool::new(512),
            followers: Pool::new(256),
            body_bytes: Pool::new(16 << 20),
            reads: Pool::new(32),
            uploads: Pool::new(4),
            imports: Pool::new(4),
            builds: Pool::new(16),
            histories: Pool::new(1),
            scans: Pool::new(2),
            searches: Pool::new(2),
            samples: Pool::new(2),
            webhooks: Pool::new(32),
        }
    }
}

/// The error for a namespace that has used up its part of a pool. `what` names the pool's units.
pub fn exhausted(namespace: &str, what: &str) -> Problem {
    Problem::new(ErrorCode::Busy, format!("this peer is at its limit of {what} for namespace {namespace}"))
        .hint("try again later, or use another peer")
}

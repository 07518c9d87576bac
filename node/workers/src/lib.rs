//! The background work behind the API's features. Each worker runs under [`rialto_node_runner`].
//!
//! This crate is internal to `rialto-node`. The API fills in a `Context`, implements `Host`, and calls `start`.
//! A module has the same path as its routes in the API, because both have one log target.
//!
//! | Module | Contents |
//! |---|---|
//! | `context`, `ports` | What workers get from the peer and from the API |
//! | `notify` | The delivery of notifications |
//! | `http` | The API's error type, and requests to other peers |
//! | `outbound` | The guard for connections to the addresses that users name |

mod context;
pub mod http;
pub mod notify;
pub mod outbound;
pub mod ports;

use std::sync::Arc;

pub use context::{Context, Host, catch_up};

/// The optional work of a peer. The daemon enables all of it.
#[derive(Clone, Copy, Default)]
#[non_exhaustive]
pub struct Enabled {
    /// The cluster's scheduled backups, and the recovery of volumes.
    pub cluster_backups: bool,
    pub machine_pools: bool,
    /// The work of unattended operation.
    pub operations: bool,
}

/// Starts the workers. Must be called within a tokio runtime.
#[doc(hidden)]
pub fn start(context: &Arc<Context>, enabled: Enabled) {
    if enabled.operations {
        notify::start(context);
    }
}

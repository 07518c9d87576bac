//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The background work behind the API's features. Each worker runs under [`rialto_node_runner`].
//!
//! The API fills in a `Context`, implements `Host`, and calls `start`.
//! A module's log target is its path below `rialto_node::api`, so a module that logs keeps its path.
//!
//! | Module | Contents |
//! |---|---|
//! | `context`, `ports` | What workers get from the peer and from the API |
//! | `audit` | The entries of the audit log, their writer and their copies |
//! | `history` | The files of the runs and hours of the last 30 days |
//! | `upgrade` | This machine's part in an upgrade |
//! | `drains` | The result of this machine's drain |
//! | `forecast` | The standing forecast |
//! | `forwarding` | This machine's log forwarder |
//! | `usage`, `traffic` | Samples of resource use, and of the proxy's requests |
//! | `samples` | The last day of each service: the kills of its tasks, and the writes to the disk |
//! | `notify` | The delivery of notifications |
//! | `system_task` | The tasks in which `git`, restic and the providers of pools run |
//! | `scoped`, `session_client` | Access to one namespace, and to a session with a task |
//! | `sources` | Apps that follow a Git repository |
//! | `followed_images` | Services that follow the tag of their image |
//! | `builds`, `program` | The task of a build, and the streams of a program in such a task |
//! | `machine_pools` | The jobs of the pools' controllers |
//! | `volume_backups` | Backups of volumes to restic repositories, and their schedules |
//! | `drills` | The schedules of drills, and the removal of their copies |
//! | `cluster` | The cluster's scheduled backups, and the recovery of volumes |
//! | `http` | The API's error type, and requests to other peers |
//! | `outbound` | The guard for connections to the addresses that users name |

pub mod audit;
pub mod builds;
pub mod cluster;
mod context;
mod drains;
pub mod drills;
mod followed_images;
pub mod forecast;
pub mod forwarding;
pub mod history;
pub mod http;
pub mod machine_pools;
pub mod notify;
pub mod outbound;
pub mod ports;
pub mod program;
mod restores;
pub mod samples;
mod scoped;
pub mod session_client;
pub mod sources;
pub mod system_task;
pub mod traffic;
mod upgrade;
pub mod usage;
pub mod volume_backups;

use std::sync::Arc;

pub use context::{Answer, Context, Host, catch_up};
pub use scoped::Scoped;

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
    usage::start(context);
    samples::flush_at_shutdown(context);
    traffic::start(context);
    drains::start(context);
    if enabled.operations {
        notify::start(context);
        audit::start(context);
        history::start(context);
        upgrade::agent::start(context);
        forwarding::start(context);
        sources::start(context);
        followed_images::start(context);
        forecast::worker::start(context);
        drills::start(context);
    }
    volume_backups::start(context);
    restores::start(context);
    if enabled.cluster_backups {
        cluster::scheduled_backups::start(context);
    }
    if enabled.machine_pools {
        machine_pools::start(context);
    }
}

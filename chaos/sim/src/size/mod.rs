//! Scale simulation: a thousand or more production brains in one process.
//!
//! There are no disks: a commit is acknowledged after a short delay and not stored.
//!
//! - [`initial_state`] generates the ledger of a long-running cluster: machines, apps and claims.
//! - [`large_cluster`] runs peers that start from it on a reliable local network. `block` is its unit of parallelism.
//! - [`tally`], [`bytes`] and [`connections`] measure traffic, connections and the cost of events.
//! - A [`Driver`] observes or isolates a single peer.

mod block;
pub mod bytes;
pub mod connections;
mod driver;
pub mod initial_state;
pub mod large_cluster;
pub mod tally;

pub use driver::Driver;
pub use initial_state::InitialState;
pub use large_cluster::LargeCluster;
pub use tally::Tally;

// Names of release 0a461c7.
#[doc(hidden)]
pub use initial_state as standing;
#[doc(hidden)]
pub use initial_state::InitialState as Standing;
#[doc(hidden)]
pub use large_cluster as crowd;
#[doc(hidden)]
pub use large_cluster::LargeCluster as Crowd;

//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! A deterministic simulator for the lock group.
//!
//! It runs the production replicas on simulated machines with power loss, message loss, clock drift and pauses. Clients
//! read, write and queue for a lock. The simulator checks these invariants:
//!
//! - The history of each key is linearizable.
//! - Namespaces that use the same keys and lease IDs do not affect each other.
//! - No two clients believe at the same time that they hold the lock, and each holder's token is higher than the last.
//! - Replicas that have applied the same number of entries hold identical bytes.
//! - A replica has applied a write before it acknowledges it.
//! - A replica whose store was corrupted is repaired, and serves nothing between the detection and the repair.
//! - After the faults end, every client is served.
//! - Without faults, every request is served and the first leader stays, however slow the links are.
//!
//! [`run`] runs one seed of the event loop in `world`, which drives `clients`, `disk`, `faults`, `corruption`
//! and `tenants`. `lock` checks mutual exclusion, and [`linearizability`] checks each [`history`].

mod clients;
mod corruption;
mod disk;
mod faults;
pub mod history;
pub mod linearizability;
mod lock;
mod tenants;
mod world;

pub use faults::FaultKind;
pub use world::{Outcome, Settings, run, run_without_faults};

// Names of release 0a461c7.
#[doc(hidden)]
pub use faults::FaultKind as Only;
#[doc(hidden)]
pub use linearizability as linear;

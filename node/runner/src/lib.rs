//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Runs the daemon's background work, and records how each worker is doing.
//!
//! [`Name`] is the table of all workers. The runner backs off after an error, restarts a worker after a panic, and ends it
//! when `closing` is cancelled. [`statuses`] feeds `doctor` and the metrics. Each worker logs within a span that has its name.
//!
//! | Kind of work | Start it with |
//! |---|---|
//! | Looks at the current state, acts, and waits for a change or a time | [`start`], as a [`Worker`] |
//! | Serves a stream of messages | [`supervise`] |
//! | Blocks | [`supervise_thread`] |
//!
//! # Invariants
//!
//! - The daemon starts no endless loop outside this crate, except listeners and the few whose state cannot be rebuilt.
//!   `tests/loops.rs` enforces that.
//! - A worker can be dropped at any `await`. It rebuilds its state when it restarts, and owns the tasks that it starts.
//! - The runner has no timer of its own, so a worker that waits for a change costs an idle peer nothing.

mod status;
mod steps;
mod supervision;
mod table;
#[cfg(test)]
mod tests;

pub use futures::future::BoxFuture;
pub use status::{Incident, Status, failed, inject_panic, statuses, succeeded};
pub use steps::{Next, Worker, start};
pub use supervision::{Failure, OrClosed, joined, supervise, supervise_thread};
pub use table::Name;

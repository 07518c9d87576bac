//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The HTTP proxy that serves the routes, and the daemon's access to its process.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | [`table`], [`certificates`] | Both | What the daemon sends |
//! | [`counters`] | Both | What the proxy reports |
//! | `control` | Both | The protocol between them |
//! | [`client`] | The daemon | Starts, adopts, replaces and ends the process |
//! | `process` | `rialtod proxy` | Threads, listeners, TLS and ACME challenges |
//! | `http` | `rialtod proxy` | Everything between a decrypted connection and the backends |
//!
//! # Invariants
//!
//! - The proxy outlives the daemon and upgrades, so `rialtod proxy` and version 1 of its control protocol are stable.
//!   Its listening sockets pass from process to process and never close in between.
//! - It runs without privileges, and holds keys only in memory. It repeats a request that is not idempotent only with
//!   proof that no task has read it.
//! - Without a daemon it drops its backends before their machines may give those addresses to another namespace.

pub mod certificates;
pub mod client;
mod control;
pub mod counters;
mod http;
mod process;
pub mod table;

#[doc(hidden)]
pub use http::fuzz_entry;
pub use process::proxy_main;

/// Locks a mutex. A panic ends only one connection, so the others go on with the value.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

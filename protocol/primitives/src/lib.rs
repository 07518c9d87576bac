//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Small rules that the brain, the daemon, its child processes and the CLI share. None of them performs I/O or reads a clock.

mod backoff;
mod text;
mod units;

pub use backoff::Backoff;
pub use text::{decimal, percent_encode};
pub use units::{parse_duration_ms, parse_size};

//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Summaries of measured use, and the reservations that they recommend. This crate performs no I/O.
//!
//! - `meter`: turns a task's samples into peaks, and decides when a machine reports them.
//! - `summary`: a week of a service's peaks, in constant space.
//! - `recommend`: the reservation that a summary recommends.
//! - `packing`: the number of machines that a set of reservations needs.
//! - [`trace`]: scores the first three on recorded use.
//!
//! # Invariants
//!
//! - A summary of use merges as a semilattice, and has a fixed size. A machine reports only the peaks that the ledger
//!   lacks, and repeats them until it has them.

mod meter;
mod packing;
mod recommend;
mod summary;
pub mod trace;

pub use meter::{Meter, Reporter};
pub use packing::Packing;
pub use recommend::Recommendation;
pub use summary::Summary;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const MIB: u64 = 1 << 20;

/// An amount of CPU and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Size {
    /// Thousandths of a core.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

impl Size {
    pub fn new(cpu_millis: u64, memory_bytes: u64) -> Self {
        Self { cpu_millis, memory_bytes }
    }

    /// Whether neither amount is less than that of `other`.
    fn covers(self, other: Self) -> bool {
        self.cpu_millis >= other.cpu_millis && self.memory_bytes >= other.memory_bytes
    }
}

//! Building blocks that depend on nothing else in this crate.
//!
//! - [`ids`]: identifier types and rendezvous hashing.
//! - [`time`]: the current time as an input value, and RFC 3339 formatting.
//! - [`codec`]: CBOR encoding.
//! - [`table`] and `chunks`: copy-on-write collections that simulated peers share.
//! - `order`: sorting with little generated code.
//! - [`histogram`]: histograms of durations.
//! - [`injected_bug`]: switches that test the simulator's invariants.

#[doc(hidden)]
pub mod chunks;
pub mod codec;
pub mod histogram;
pub mod ids;
pub mod injected_bug;
#[doc(hidden)]
pub mod order;
pub mod table;
pub mod time;

//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Fault injection and benchmarks with the real binaries.
//!
//! The lab ([`netns`]) runs each peer in its own network namespace, with real containers, and injects network and
//! machine faults. The simulator is the separate crate `rialto-sim`, which depends only on `rialto-protocol`.

pub mod netns;

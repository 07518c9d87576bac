//! Tests of real meshes in one process, over loopback.

// Event filters return unmatched events in `Err`, which is not a real error.
#![allow(clippy::result_large_err)]

mod api;
mod bad_peers;
mod fixture;
mod hello;
mod links;
mod partition;
mod speed;

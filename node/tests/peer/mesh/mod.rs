//! Real meshes in one process, over loopback.

// An event that is not the one waited for is handed back in an `Err`: it is no error.
#![allow(clippy::result_large_err)]

mod api;
mod bad_peers;
mod fixture;
mod hello;
mod links;
mod partition;
mod speed;

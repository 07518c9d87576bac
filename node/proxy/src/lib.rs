//! The HTTP proxy that serves the routes, and the daemon's access to its process.

pub mod counters;
pub mod table;

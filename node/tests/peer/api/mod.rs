//! Tests of the HTTP API with real brains.

mod calls;
mod explain;
mod fixture;
mod follow;

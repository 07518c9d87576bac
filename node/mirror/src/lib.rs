//! The decisions of one copy of a block volume: ordering, resync and recovery. It has no clock, socket, file or thread.

pub mod store;

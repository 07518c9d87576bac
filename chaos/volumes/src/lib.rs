//! Simulates the copies of a block volume under torn writes, partitions and power loss.

pub mod disk;

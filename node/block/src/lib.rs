//! Block volumes on a real machine: the process of each copy, and the daemon's access to those processes.

pub mod disk;
pub mod frontend;

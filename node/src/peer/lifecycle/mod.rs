//! Lifecycle.

pub mod bootstrap;
pub mod data_dir;
pub mod executor;
pub mod join;
pub mod listeners;
pub mod shutdown;

//! Cluster endpoints.

pub mod doctor;
pub mod events;
pub mod machines;
pub mod metrics;
pub mod rebalance;

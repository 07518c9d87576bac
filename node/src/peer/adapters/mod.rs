//! Adapters.

pub mod containers;
mod events;
pub mod images;
pub mod inviter;
pub mod logs;
pub mod metrics;
pub mod network;

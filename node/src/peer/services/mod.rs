//! Services.

pub mod host_monitor;
mod lease_rpc;
pub mod leases;
pub mod locks;
pub mod secrets;
pub mod task_network;

//! Implements the traits of the API and the driver with the real executor and mesh.
//!
//! `containers`, `images`, `logs` and `task_port` wrap the executor. `network` and `metrics` wrap the mesh. `inviter`
//! creates join tokens. `sites` serves the mesh in a cluster over several sites.

pub mod containers;
pub mod images;
pub mod inviter;
pub mod logs;
pub mod metrics;
pub mod network;
mod patient_peers;
pub mod sites;
pub mod task_port;

//! The released form of the driver's port for tasks.
//!
//! The driver accepts it and the executor implements it. It is here so that neither depends on the other.

use std::sync::Arc;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::{Resources, TaskSpec};
use tokio::sync::oneshot;

/// Starts and stops tasks. Calls never block; results arrive as events.
pub trait Tasks: Send + Sync {
    fn start(&self, claim: ClaimId, spec: Arc<TaskSpec>);
    fn stop(&self, claim: ClaimId, grace_ms: u64);
    fn forget(&self, claim: ClaimId);

    /// Obtains a task's image, secrets and mounts without starting it. Returns the channel for the result, or `None` if
    /// there is nothing to obtain.
    fn prepare(&self, _job: ClaimId, _spec: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>> {
        None
    }

    /// Cancels a preparation, or releases its image.
    fn discard(&self, _job: ClaimId) {}

    /// Changes the CPU reservation and the limits of a task without restarting it.
    fn resize(&self, _claim: ClaimId, _cpu_millis: u64, _limits: Resources) {}

    /// Returns a channel that resolves once no proxy is connected to these ports of a task, or `None` if none can be.
    fn await_requests(&self, _claim: ClaimId, _ports: Vec<u16>) -> Option<oneshot::Receiver<()>> {
        None
    }
}

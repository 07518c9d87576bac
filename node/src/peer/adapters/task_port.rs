//! Implements the driver's port for tasks with the executor.

use std::sync::Arc;

use rialto_node_driver::ports::TaskPort;
use rialto_node_executor::{Command, Executor};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{Resources, TaskSpec};
use tokio::sync::oneshot;

/// The driver's port for tasks.
pub struct ExecutorPort(pub Arc<Executor>);

impl TaskPort for ExecutorPort {
    fn start(&self, claim: ClaimId, spec: Arc<TaskSpec>) {
        self.0.order(Command::Start { claim, spec });
    }

    fn stop(&self, claim: ClaimId, grace_ms: u64) {
        self.0.order(Command::Stop { claim, grace_ms });
    }

    fn forget(&self, claim: ClaimId) {
        self.0.order(Command::Forget { claim });
    }

    fn prepare(&self, job: ClaimId, spec: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>> {
        self.0.prepare_ahead(job, spec)
    }

    fn discard(&self, job: ClaimId) {
        self.0.discard_job(job);
    }

    fn resize(&self, claim: ClaimId, cpu_millis: u64, limits: Resources) {
        self.0.resize_task(claim, cpu_millis, &limits);
    }

    fn await_requests(&self, claim: ClaimId, ports: Vec<u16>) -> Option<oneshot::Receiver<()>> {
        self.0.watch_requests(claim, ports)
    }
}

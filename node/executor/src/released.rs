//! Implements the released port for tasks with the executor. The daemon has its own adapter for the current port.

use std::sync::Arc;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::{Resources, TaskSpec};
use rialto_node_base::released::Tasks;
use tokio::sync::oneshot;

use crate::{Command, Executor};

impl Tasks for Executor {
    fn start(&self, claim: ClaimId, spec: Arc<TaskSpec>) {
        self.order(Command::Start { claim, spec });
    }

    fn stop(&self, claim: ClaimId, grace_ms: u64) {
        self.order(Command::Stop { claim, grace_ms });
    }

    fn forget(&self, claim: ClaimId) {
        self.order(Command::Forget { claim });
    }

    fn prepare(&self, job: ClaimId, spec: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>> {
        self.prepare_ahead(job, spec)
    }

    fn discard(&self, job: ClaimId) {
        self.discard_job(job);
    }

    fn resize(&self, claim: ClaimId, cpu_millis: u64, limits: Resources) {
        self.resize_task(claim, cpu_millis, &limits);
    }

    fn await_requests(&self, claim: ClaimId, ports: Vec<u16>) -> Option<oneshot::Receiver<()>> {
        self.watch_requests(claim, ports)
    }
}

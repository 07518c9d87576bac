//! Runs a new task, and repeats a start that has failed through the machine's fault.

use std::sync::Arc;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::task::TaskReport;
use rialto_data::model::{Guard, TaskSpec};
use rialto_data::wire::MACHINE_FAULT;
use rialto_node_base::pool::Permit;
use rialto_node_task::dir::Exit;
use rialto_primitives::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::{Supervisor, wait_for_close};
use crate::daemon::messages::ExecutorEvent;
use crate::daemon::shim_client::ShimClient;
use crate::daemon::task_table::StopRequest;
use crate::start_fault::if_shortage;

/// How long after its first failure a start is repeated. The brain then gives the task back.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// The same for a run that the lock group has assigned to this claim for good, so that no other machine can take it.
const RETRY_ONCE_FOR: Duration = Duration::from_secs(600);
const PAUSES: Backoff = Backoff::from_ms(100, 2_000);

impl Supervisor {
    /// Runs a new task, from preparing its image to its exit.
    pub(super) async fn begin(
        self: Arc<Self>,
        claim: ClaimId,
        spec: Arc<TaskSpec>,
        mut stop_requests: watch::Receiver<StopRequest>,
    ) {
        let ordered = Instant::now();
        self.emit(ExecutorEvent::Task { claim, report: TaskReport::Starting }).await;

        let retry_for = if spec.guard == Some(Guard::Once) { RETRY_ONCE_FOR } else { RETRY_FOR };
        let mut pauses = PAUSES;
        let mut first_failure = None;
        loop {
            let launched = self.start_once(claim, &spec, ordered, &mut stop_requests).await;
            let _watch = self.parent_cgroups.watch();
            let (exit, mut shim) = match launched {
                Ok((mut shim, permit)) => {
                    (self.follow(claim, &mut shim, &mut stop_requests, Some(permit)).await, Some(shim))
                }
                Err(reason) => (Exit::failed(if_shortage(reason)), None),
            };

            // The mark also says that the task's program has not run.
            let fault = exit.reason.as_deref().and_then(|reason| reason.strip_prefix(MACHINE_FAULT));
            let may_retry = fault.is_some()
                && first_failure.get_or_insert_with(Instant::now).elapsed() < retry_for
                && stop_requests.borrow().stop_by.is_none();
            if !may_retry || !self.undo_start(claim, shim.as_mut()).await {
                return self.finish(claim, &exit, shim, &stop_requests).await;
            }

            if pauses.failures() == 0 {
                warn!(%claim, "cannot start a task; retrying: {}", fault.unwrap_or_default());
            }
            let _ = timeout(pauses.fail(), stop_requests.wait_for(|request| request.stop_by.is_some())).await;
        }
    }

    /// Prepares a task and starts its shim. After an error, no shim exists.
    async fn start_once(
        self: &Arc<Self>,
        claim: ClaimId,
        spec: &Arc<TaskSpec>,
        ordered: Instant,
        stop_requests: &mut watch::Receiver<StopRequest>,
    ) -> Result<(ShimClient, Permit), String> {
        let prepared = async {
            self.admit(claim, spec).await?;
            let (images, leases, secrets, permit) = self.prepare(spec).await?;
            Ok(((images, leases, secrets), self.attach_volumes(claim, spec, permit).await?))
        };
        let ready: Result<_, String> = tokio::select! {
            biased;
            _ = stop_requests.wait_for(|request| request.stop_by.is_some()) => Err("the task was stopped before it started".into()),
            ready = prepared => ready,
        };

        let (parts, permit) = ready?;
        Ok((self.launch(claim, spec.clone(), ordered, parts).await?, permit))
    }

    /// Removes what a failed start has left. Without a directory, the next daemon also starts the task again.
    async fn undo_start(&self, claim: ClaimId, shim: Option<&mut ShimClient>) -> bool {
        // The shim's cleanup must not reach the next start's cgroup and files.
        if let Some(shim) = shim
            && !wait_for_close(shim).await
        {
            return false;
        }

        let dir = self.dir(claim);
        matches!(self.runtime.spawn_blocking(move || dir.remove()).await, Ok(Ok(())))
    }

    /// Reports a task's end. Without a shim, the daemon must record it.
    async fn finish(
        self: &Arc<Self>,
        claim: ClaimId,
        exit: &Exit,
        shim: Option<ShimClient>,
        stop_requests: &watch::Receiver<StopRequest>,
    ) {
        if shim.is_none() {
            let dir = self.dir(claim);
            dir.clear();
            if let Err(error) = dir.create().and_then(|()| dir.write_exit(exit)) {
                warn!(%claim, %error, "cannot record the task's exit");
            }
        }

        self.end(claim, exit, stop_requests).await;
        if let Some(mut shim) = shim {
            wait_for_close(&mut shim).await;
        }
    }
}

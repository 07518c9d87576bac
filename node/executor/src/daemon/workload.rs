//! The API sockets of tasks that have a workload identity.
//!
//! Each such task has its own directory with one socket, which is mounted read-only in its container. Mounting the
//! directory lets a restarted daemon bind a new socket that the running container sees.

use std::future::ready;
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::{Mutex, PoisonError};

use rialto_data::base::ids::ClaimId;
use rialto_data::model::TaskSpec;
use rialto_node_task::dir::{API_SOCKET, Plan, Workload};
use rialto_node_task::mounts::{Mounted, Source};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::docker_socket;
use super::sessions::Sessions;
use super::task_table::Phase;
use crate::daemon::supervisor::Supervisor;

/// The directory of the socket in the container. The CLI also looks there by default.
const MOUNT_POINT: &str = "/run/rialto";
/// The environment variable that gives a task the path of its socket.
const VARIABLE: &str = "RIALTO_SOCKET";

/// The API that a task's socket serves.
#[derive(Clone, Copy, Debug)]
pub enum WorkloadApi {
    Rialto,
    /// Only the read-only Docker API.
    Docker,
}

/// A bound socket for the API to serve.
pub struct WorkloadSocket {
    pub api: WorkloadApi,
    pub listener: UnixListener,
    pub workload: Workload,
    /// Cancelled when the task has ended.
    pub ended: CancellationToken,
}

/// The queue of sockets on their way to the API. The number of tasks bounds it.
pub(super) struct SocketQueue {
    sender: mpsc::UnboundedSender<WorkloadSocket>,
    receiver: Mutex<Option<mpsc::UnboundedReceiver<WorkloadSocket>>>,
}

impl Default for SocketQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: Mutex::new(Some(receiver)) }
    }
}

impl Sessions {
    /// Returns the sockets of adopted tasks and of all later ones. Only the first call gets them.
    #[doc(hidden)]
    pub fn workload_sockets(&self) -> Option<mpsc::UnboundedReceiver<WorkloadSocket>> {
        self.0.sockets.receiver.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Supervisor {
    /// If a new task has a workload identity, binds its socket and adds the socket to its plan.
    pub(super) fn add_workload(&self, claim: ClaimId, spec: &TaskSpec, plan: &mut Plan) -> io::Result<()> {
        let Some(role) = spec.api else { return Ok(()) };
        let workload = Workload::of(spec, role);
        self.bind_workload(claim, workload.clone())?;
        let from = self.dir(claim).api();
        plan.mounts.push(Mounted { from, at: MOUNT_POINT.into(), read_only: true, fill: false, source: Source::Own });
        plan.environment.insert(VARIABLE.into(), format!("{MOUNT_POINT}/{API_SOCKET}"));
        plan.workload = Some(workload);
        Ok(())
    }

    /// Serves the sockets of an adopted task again.
    pub(super) fn restore_workload(&self, claim: ClaimId) {
        let Ok(plan) = self.dir(claim).read_plan() else { return };
        self.serve_docker_api(claim, &plan);
        if let Some(Err(error)) = plan.workload.map(|workload| self.bind_workload(claim, workload)) {
            warn!(%claim, %error, "cannot serve the task's API socket; restart the task");
        }
    }

    /// Serves the Docker API to a task whose plan has it. The task's shim must have been started.
    pub(super) fn serve_docker_api(&self, claim: ClaimId, plan: &Plan) {
        if let Some(workload) = plan.docker_api.clone() {
            self.hand_over(claim, WorkloadApi::Docker, workload, docker_socket::fetch(self.dir(claim)));
        }
    }

    fn bind_workload(&self, claim: ClaimId, workload: Workload) -> io::Result<()> {
        let listener = self.dir(claim).listen_api()?;
        self.hand_over(claim, WorkloadApi::Rialto, workload, ready(Ok(listener)));
        Ok(())
    }

    /// Passes a socket to the API, which serves it until the task ends.
    fn hand_over(
        &self,
        claim: ClaimId,
        api: WorkloadApi,
        workload: Workload,
        listener: impl Future<Output = io::Result<UnixListener>> + Send + 'static,
    ) {
        let Some(mut phase) = self.table.watch(claim) else { return };
        let sender = self.sockets.sender.clone();
        self.job(async move {
            let listener = match listener.await {
                Ok(listener) => listener,
                Err(error) => return warn!(%claim, %error, ?api, "cannot serve the task's socket"),
            };
            let ended = CancellationToken::new();
            let _guard = ended.clone().drop_guard();
            // The receiver is gone only when the peer is shutting down.
            let _ = sender.send(WorkloadSocket { api, listener, workload, ended });
            // An error means that the task was removed from the table.
            let _ = phase.wait_for(|phase| *phase == Phase::Ended).await;
        });
    }
}

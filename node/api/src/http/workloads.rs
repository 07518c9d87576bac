//! Serves the API to tasks that have a workload identity, and the Docker API to tasks that mount the Docker
//! socket. Each task has its own sockets.

use std::future::ready;
use std::sync::LazyLock;

use axum::Router;
use axum::http::Extensions;
use rialto_node_executor::{WorkloadApi, WorkloadSocket};
use rialto_protocol::model::access::Scope;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::auth::Transport;
use super::caller::{Credential, TASK_USER_PREFIX};
use super::listeners::{Service, serve};

/// Maximum number of open connections per task. Further ones wait in the socket's backlog.
const CONNECTIONS_MAX: usize = 64;

/// Serves each socket until its task ends or `closing` is cancelled.
pub async fn serve_workloads(
    router: Router,
    mut sockets: mpsc::UnboundedReceiver<WorkloadSocket>,
    closing: CancellationToken,
) {
    let serving = TaskTracker::new();
    let docker = LazyLock::new(|| crate::docker::only(router.clone()));
    while let Some(Some(socket)) = closing.run_until_cancelled(sockets.recv()).await {
        let router = match socket.api {
            WorkloadApi::Rialto => router.clone(),
            WorkloadApi::Docker => Router::clone(&docker),
        };
        serving.spawn(serve_workload(router, socket, closing.child_token()));
    }
    serving.close();
    serving.wait().await;
}

async fn serve_workload(router: Router, socket: WorkloadSocket, closing: CancellationToken) {
    let WorkloadSocket { listener, workload, ended, .. } = socket;
    let listener = match listener.set_nonblocking(true).and_then(|()| UnixListener::from_std(listener)) {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!(%error, task = workload.task, "cannot serve the task's API socket"),
    };
    let scope = Scope::new(workload.namespace, format!("{TASK_USER_PREFIX}{}", workload.task), workload.role);
    let mut extensions = Extensions::new();
    extensions.insert(Credential::of_task(scope, ended.clone()));
    let service = Service { router, extensions, connections_max: CONNECTIONS_MAX };
    let close_at_end = async {
        closing.run_until_cancelled(ended.cancelled()).await;
        closing.cancel();
    };
    // The transport grants nothing by itself.
    tokio::join!(serve(service, |_: &UnixStream| ready(Transport::Tcp), listener, closing.clone()), close_at_end);
}

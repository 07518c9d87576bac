//! The part of the executor that runs in the daemon.
//!
//! | Module | Purpose |
//! |---|---|
//! | `config`, `messages` | Settings, commands and events |
//! | `supervisor` | One job per task: prepares the image, starts the shim, follows it to the exit |
//! | `prepare` | Obtains a replacement's image, secrets and mounts ahead of its start |
//! | `block_volumes` | Waits for the mounts of block volumes |
//! | `task_table` | The phase, last report and stop request of each task |
//! | `shipped`, `written_file` | Mounts the content that ships with an app; the copy of a file that tasks write to |
//! | `fork_client` | Starts shims through the fork server |
//! | `parent_cgroups` | Removes the parents of the tasks' cgroups when no task needs them |
//! | `memory_guard` | Kills spare tasks when the machine's memory runs short |
//! | `resize` | Changes the limits of running tasks |
//! | `shim_client` | The client side of a shim's control socket |
//! | `adopt` | Takes over the tasks of an earlier run |
//! | `health`, `port_readiness` | Health checks, and readiness of tasks without a check |
//! | `listeners`, `ipv4_probe` | Whether clients reach a listener at its address; whether one on `::` accepts IPv4 |
//! | `open_requests`, `socket_table` | Waits for the requests of a stopping task; reads the sockets of a task |
//! | `deadlines` | Lease deadlines on their way to shims |
//! | `sessions`, `logs`, `stats` | Exec, attach and copy; logs; resource usage |
//! | `http_proxy`, `proxy_relay` | The machine's HTTP proxy in the sessions of git and builds |
//! | `docker_socket` | The socket of the read-only Docker API |
//! | `etc`, `name_files` | The files that tasks see in `/etc` |
//! | `workload` | The API sockets of tasks with a workload identity |
//! | `trials` | Test containers, which show what this machine can run |
//! | `null` | An executor that runs nothing |

mod adopt;
pub(super) mod block_volumes;
pub(super) mod config;
pub mod deadlines;
mod docker_socket;
mod etc;
mod fork_client;
mod health;
mod health_tls;
mod http_proxy;
mod ipv4_probe;
mod listeners;
pub mod logs;
mod memory_guard;
pub(super) mod messages;
mod name_files;
mod null;
mod open_requests;
mod parent_cgroups;
mod port_readiness;
mod prepare;
mod proxy_relay;
mod reservations;
mod resize;
pub(super) mod sessions;
mod shim_client;
mod shipped;
mod socket_table;
pub(super) mod stats;
mod supervisor;
mod task_table;
mod trials;
pub(super) mod workload;
mod written_file;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::{Resources, TaskSpec};
use rialto_node_images::{Fetch, Images};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use config::Config;
use logs::LogStore;
use messages::{Command, ExecutorEvent};
use sessions::Sessions;
use supervisor::Supervisor;

/// Runs tasks. Dropping it leaves the containers running, so that the next executor can adopt them.
pub struct Executor(Kind);

enum Kind {
    Container(Arc<Supervisor>),
    Null(mpsc::UnboundedSender<Command>),
}

impl Executor {
    /// Creates an executor that runs tasks in containers and adopts existing ones. Call it within a Tokio runtime.
    pub fn container(
        config: Config,
        images: Images,
        fetch: Arc<dyn Fetch>,
        reports: mpsc::Sender<ExecutorEvent>,
    ) -> io::Result<Self> {
        let supervisor = Arc::new(Supervisor::new(config, images, fetch, reports)?);
        adopt::adopt(&supervisor)?;
        Ok(Self(Kind::Container(supervisor)))
    }

    /// Creates an executor that only simulates tasks. Call it within a Tokio runtime.
    pub fn null(reports: mpsc::Sender<ExecutorEvent>) -> Self {
        // The market limits this machine's claims, which bounds the queue.
        let (commands, received) = mpsc::unbounded_channel();
        null::spawn(received, reports);
        Self(Kind::Null(commands))
    }

    /// Submits a command. It is executed in the background.
    pub fn order(&self, order: Command) {
        match &self.0 {
            Kind::Container(supervisor) => supervisor.order(order),
            // The null executor ends when its report receiver is dropped; commands no longer matter then.
            Kind::Null(commands) => drop(commands.send(order)),
        }
    }

    /// Starts a job that prepares a task, and returns the channel for its result. The null executor has nothing to
    /// prepare and returns `None`.
    #[doc(hidden)]
    pub fn prepare_ahead(&self, job: ClaimId, spec: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>> {
        match &self.0 {
            Kind::Container(supervisor) => Some(supervisor.prepare_ahead(job, spec)),
            Kind::Null(_) => None,
        }
    }

    /// Cancels a preparation job, or releases its image.
    #[doc(hidden)]
    pub fn discard_job(&self, job: ClaimId) {
        if let Kind::Container(supervisor) = &self.0 {
            supervisor.preparations.discard(job);
        }
    }

    /// Changes the CPU reservation and the limits of a task, as soon as it runs. The null executor ignores it.
    #[doc(hidden)]
    pub fn resize_task(&self, claim: ClaimId, cpu_millis: u64, limits: &Resources) {
        if let Kind::Container(supervisor) = &self.0 {
            supervisor.resize(claim, cpu_millis, limits);
        }
    }

    /// Watches a task until no proxy is connected to one of its `ports`. Returns `None` for the null executor.
    #[doc(hidden)]
    pub fn watch_requests(&self, claim: ClaimId, ports: Vec<u16>) -> Option<oneshot::Receiver<()>> {
        match &self.0 {
            Kind::Container(supervisor) => Some(open_requests::watch(supervisor, claim, ports)),
            Kind::Null(_) => None,
        }
    }

    /// Returns the task logs, or `None` for the null executor.
    pub fn logs(&self) -> Option<LogStore> {
        match &self.0 {
            Kind::Container(supervisor) => Some(supervisor.logs()),
            Kind::Null(_) => None,
        }
    }

    /// Returns the image store, or `None` for the null executor.
    pub fn images(&self) -> Option<&Images> {
        match &self.0 {
            Kind::Container(supervisor) => Some(&supervisor.images),
            Kind::Null(_) => None,
        }
    }

    /// Returns whether no task is starting or running.
    pub fn is_idle(&self) -> bool {
        match &self.0 {
            Kind::Container(supervisor) => supervisor.table.alive().is_empty(),
            Kind::Null(_) => true,
        }
    }

    /// Returns the handle for container sessions, or `None` for the null executor.
    pub fn sessions(&self) -> Option<Sessions> {
        match &self.0 {
            Kind::Container(supervisor) => Some(Sessions(supervisor.clone())),
            Kind::Null(_) => None,
        }
    }

    /// Stops every task and waits until the last container is gone.
    pub async fn stop_all(&self, grace_ms: u64) {
        if let Kind::Container(supervisor) = &self.0 {
            supervisor.stop_all(Instant::now() + Duration::from_millis(grace_ms)).await;
        }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        if let Kind::Container(supervisor) = &self.0 {
            supervisor.quit.cancel();
            supervisor.parent_cgroups.remove();
        }
    }
}

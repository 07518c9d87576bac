//! Keeps the system task in which `git` runs for the sources of one namespace.
//!
//! It has the fixed specification of a backup's task, which only waits. The namespace's network rules
//! therefore apply, it needs no permission for the image `host`, and the namespace's users cannot enter it. It stays
//! between polls, so a poll writes nothing to the ledger. The executor of its machine adds that machine's HTTP proxy to
//! each session.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use rialto_node_driver::handle::Handle;
use rialto_operations::sources::Source;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::Exec;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::backup_task::BackupTask;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_protocol::view::View;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::http::error::Problem;
use crate::program::{self, Chunks};
use crate::system_task::SystemTask;
use crate::{Context, Scoped};

const SERVICE: &str = BackupTask::GIT_SERVICE;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The task's files are in memory, so this also bounds the repositories that it fetches at once.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// The number of one namespace's sources that poll or deploy at once.
const TURNS: usize = 4;
/// The number of machines outside pools among which the task is placed.
const MACHINES_MAX: usize = 6;

/// A namespace's task. It starts when it is first needed, and ends when this is dropped.
pub struct GitTask {
    pub scoped: Scoped,
    turns: Arc<Semaphore>,
    current: Mutex<Option<Current>>,
}

struct Current {
    task: Arc<SystemTask>,
    /// The networks of the Git servers that are services of the namespace.
    networks: Vec<String>,
}

impl GitTask {
    pub fn new(context: &Arc<Context>, namespace: &str) -> Self {
        Self {
            scoped: Scoped::new(context, namespace),
            turns: Arc::new(Semaphore::new(TURNS)),
            current: Mutex::default(),
        }
    }

    pub async fn turn(&self) -> Result<OwnedSemaphorePermit, Problem> {
        self.turns.clone().acquire_owned().await.map_err(|_| Problem::going_down())
    }

    /// Runs a program. If the task is lost meanwhile, the next program gets a new one.
    pub fn run(self: &Arc<Self>, exec: Exec, input: Chunks) -> Chunks {
        let git = self.clone();
        let output = async move {
            let task = git.started().await?;
            let app = task.app.clone();
            Ok::<_, Problem>(
                program::run(task, exec, input).or_else(move |problem| git.clone().failed(app.clone(), problem)),
            )
        };
        stream::once(output).try_flatten().boxed()
    }

    async fn failed(self: Arc<Self>, app: String, problem: Problem) -> Result<Vec<u8>, Problem> {
        if problem.body().code == ErrorCode::Unreachable {
            self.current.lock().await.take_if(|current| current.task.app == app);
        }
        Err(problem)
    }

    /// Deletes a directory. It has gone with its task if that fails.
    pub async fn delete(self: Arc<Self>, directory: String) {
        let Some(task) = self.current.lock().await.as_ref().map(|current| current.task.clone()) else { return };
        let exec = Exec { command: vec!["rm".into(), "-rf".into(), directory], ..Exec::default() };
        let _ = timeout(START_TIMEOUT, program::run(task, exec, program::bytes([])).count()).await;
    }

    async fn started(&self) -> Result<Arc<SystemTask>, Problem> {
        let mut current = self.current.lock().await;
        let networks = self.scoped.read(networks).await?;
        if let Some(running) = current.as_ref().filter(|running| running.networks == networks)
            && running.task.is_up().await?
        {
            return Ok(running.task.clone());
        }
        // The next task may need its slot.
        *current = None;
        let mut task = SystemTask::new(&self.scoped, SystemKind::Git).await?;
        let mut spec = self.scoped.read(spec).await?;
        spec.services.values_mut().for_each(|service| service.networks.clone_from(&networks));
        let started = task.start(spec, None, START_TIMEOUT).await?;
        let machine = started.map_err(|why| {
            Problem::new(ErrorCode::Conflict, format!("cannot start the task of git: {}", why.reason))
        })?;
        // A drain would wait for the task.
        task.keep_alive(until_drain(self.scoped.handle.clone(), machine)).await?;
        Ok(current.insert(Current { task: Arc::new(task), networks }).task.clone())
    }
}

fn networks(view: View<'_>) -> Vec<String> {
    let sources = view.settings_in::<Source>(view.current_namespace());
    let all: BTreeSet<String> = sources.iter().flat_map(|source| source.value.spec.networks(view)).collect();
    all.into_iter().collect()
}

async fn until_drain(handle: Handle, machine: PeerId) {
    loop {
        let changed = handle.cluster_change();
        let is_draining = handle.watch_view(move |view| view.draining_machines().contains(&machine));
        if is_draining.await != Some(false) || !changed.await {
            return;
        }
    }
}

fn spec(view: View<'_>) -> AppSpec {
    let fixed = BackupTask::app(view.cluster_time(), "", SERVICE.into(), None);
    // A pool does not drain a machine with a job that has run for long.
    let pooled = view.pooled_machines();
    let lasting = view.open_machines().filter(|(peer, ..)| {
        !pooled.is_empty() && !pooled.contains(peer) && view.has_executor(peer) && view.can_run_host_tasks(peer)
    });
    let values: Vec<String> = lasting.take(MACHINES_MAX).map(|(peer, ..)| view.name_of(&peer)).collect();
    let constraints = if values.is_empty() { vec![] } else { vec![Constraint { label: None, equal: true, values }] };
    let services = fixed.services.into_values().map(|mut service| {
        service.limits.set(MEMORY_BYTES, MEMORY_BYTES_MAX);
        (SERVICE.to_owned(), ServiceSpec { constraints: constraints.clone(), ..service })
    });
    AppSpec { services: services.collect(), single_run: true }
}

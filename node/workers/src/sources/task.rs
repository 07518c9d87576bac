//! Keeps the system task in which `git` runs for the sources of one namespace.
//!
//! It has the fixed specification of a backup's task, which only waits. The namespace's network rules
//! therefore apply, it needs no permission for the image `host`, and the namespace's users cannot enter it. It stays
//! between polls, so a poll writes nothing to the ledger.

use std::sync::Arc;
use std::time::Duration;

use rialto_node_driver::handle::Handle;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, Frame, Open};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::backup_task::BackupTask;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::model::{AppSpec, Executor, ServiceSpec};
use rialto_protocol::view::View;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::http::error::Problem;
use crate::session_client::SessionClient;
use crate::system_task::SystemTask;
use crate::{Context, Scoped};

const SERVICE: &str = "git";
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The task's files are in memory, so this also bounds the repositories that it fetches at once.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// The number of one namespace's sources that poll or deploy at once.
const TURNS: usize = 4;
/// The number of machines outside pools among which the task is placed.
const MACHINES_MAX: usize = 6;
/// The end of a program's error output that is kept, in bytes.
const ERROR_BYTES_MAX: usize = 500;

/// A namespace's task. It starts when it is first needed, and ends when this is dropped.
pub struct GitTask {
    pub scoped: Scoped,
    turns: Arc<Semaphore>,
    current: Mutex<Option<Arc<SystemTask>>>,
}

/// The result of a program.
#[derive(Default)]
pub struct Ran {
    /// `None` if the output has exceeded its limit.
    pub code: Option<i32>,
    pub output: Vec<u8>,
    pub error: Vec<u8>,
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

    /// Runs a program that may be repeated. If the task is lost meanwhile, a new one runs it again.
    pub async fn run(&self, exec: &Exec, output_bytes_max: usize) -> Result<Ran, Problem> {
        let first = self.started(None).await?;
        if let Ok(ran) = run(&first, exec, output_bytes_max).await {
            return Ok(ran);
        }
        // The next task may need its slot.
        let failed = first.app.clone();
        drop(first);
        let second = self.started(Some(&failed)).await?;
        run(&second, exec, output_bytes_max).await
    }

    /// Returns a running task whose app is not the `failed` one.
    async fn started(&self, failed: Option<&str>) -> Result<Arc<SystemTask>, Problem> {
        let mut current = self.current.lock().await;
        if let Some(task) = current.take()
            && failed != Some(&task.app)
            && task.is_up().await?
        {
            return Ok(current.insert(task).clone());
        }
        let mut task = SystemTask::new(&self.scoped, SystemKind::Git).await?;
        let started = task.start(self.scoped.read(spec).await?, None, START_TIMEOUT).await?;
        let machine = started.map_err(|why| {
            Problem::new(ErrorCode::Conflict, format!("cannot start the task of git: {}", why.reason))
        })?;
        // A drain would wait for the task.
        task.keep_alive(until_drain(self.scoped.handle.clone(), machine)).await?;
        Ok(current.insert(Arc::new(task)).clone())
    }
}

async fn run(task: &SystemTask, exec: &Exec, output_bytes_max: usize) -> Result<Ran, Problem> {
    let session = async {
        let mut session = SessionClient::new(task.exec().await?);
        session.send(&Frame::Open(Open::Exec(exec.clone()))).await?;
        let mut ran = Ran::default();
        while ran.code.is_none() && ran.output.len() <= output_bytes_max {
            match session.receive().await? {
                Frame::Output(bytes) => ran.output.extend(bytes),
                Frame::ErrorOutput(bytes) => {
                    ran.error.extend(bytes);
                    ran.error.drain(..ran.error.len().saturating_sub(ERROR_BYTES_MAX));
                }
                Frame::Ended(code) => ran.code = Some(code),
                _ => {}
            }
        }
        Ok::<_, Problem>(ran)
    };
    tokio::select! {
        ran = session => ran,
        _ = task.lost() => Err(Problem::new(ErrorCode::Unreachable, "the machine of the task of git is down")),
    }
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
    let lasting = view.open_machines().filter(|(peer, machine, _)| {
        !pooled.is_empty() && !pooled.contains(peer) && !matches!(machine.executor, Executor::None(_))
    });
    let values: Vec<String> = lasting.take(MACHINES_MAX).map(|(peer, ..)| view.name_of(&peer)).collect();
    let constraints = if values.is_empty() { vec![] } else { vec![Constraint { label: None, equal: true, values }] };
    let services = fixed.services.into_values().map(|mut service| {
        service.limits.set(MEMORY_BYTES, MEMORY_BYTES_MAX);
        (SERVICE.to_owned(), ServiceSpec { constraints: constraints.clone(), ..service })
    });
    AppSpec { services: services.collect(), single_run: true }
}

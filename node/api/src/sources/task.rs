//! Keeps the task in which `git` runs for the sources of one namespace.
//!
//! It has the fixed specification of a backup's task, which only waits. The namespace's network rules and quotas
//! therefore apply, it needs no permission for the image `host`, and the namespace's users cannot enter it. It stays
//! between polls, so a poll writes nothing to the ledger.

use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, Frame, Open};
use rialto_protocol::base::ids::{ClaimId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::model::backup_task::BackupTask;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::{AppSpec, Executor, ServiceSpec};
use rialto_protocol::view::View;
use rialto_protocol::view::explain::Subject;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use crate::http::caller::Caller;
use crate::http::error::Problem;
use crate::http::forward::Duplex;
use crate::tasks::progress::has_ended;
use crate::tasks::session_client::SessionClient;
use crate::tasks::sessions::{open_attach, open_exec};
use crate::volume_backups::task::{keep_alive, new_change, remove};
use crate::{Api, Shared};

/// The author of the tasks in events. No user's name contains a space.
const USER: &str = "source poller";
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
    pub api: Shared,
    turns: Arc<Semaphore>,
    current: Mutex<Option<Arc<Started>>>,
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
    pub fn new(api: &Arc<Api>, namespace: &str) -> Self {
        let api = Shared::new(api.clone(), Arc::new(Caller::of_daemon(USER, namespace)));
        Self { api, turns: Arc::new(Semaphore::new(TURNS)), current: Mutex::default() }
    }

    pub async fn turn(&self) -> Result<OwnedSemaphorePermit, Problem> {
        self.turns.clone().acquire_owned().await.map_err(|_| Problem::going_down())
    }

    /// Runs a program that may be repeated. If the task is lost meanwhile, a new one runs it again.
    pub async fn run(&self, exec: &Exec, output_bytes_max: usize) -> Result<Ran, Problem> {
        let first = self.started(None).await?;
        match first.run(exec, output_bytes_max).await {
            Err(_) => self.started(Some(first)).await?.run(exec, output_bytes_max).await,
            ran => ran,
        }
    }

    /// Returns a running task that is not the `failed` one.
    async fn started(&self, failed: Option<Arc<Started>>) -> Result<Arc<Started>, Problem> {
        let mut current = self.current.lock().await;
        if let Some(task) = current.take().filter(|task| failed.is_none_or(|failed| !Arc::ptr_eq(task, &failed))) {
            let app = task.app.0.clone();
            let claims = self.api.read(move |view| view.claims(&app)).await?;
            if claims.iter().any(|claim| claim.reachable && claim.row.state == "running") {
                return Ok(current.insert(task).clone());
            }
        }
        Ok(current.insert(Arc::new(Started::new(&self.api).await?)).clone())
    }
}

/// The name of a task's app. Dropping it removes the app.
struct App(String, Shared);

impl Drop for App {
    fn drop(&mut self) {
        let (app, api) = (std::mem::take(&mut self.0), self.1.clone());
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { remove(&api, &app).await });
        }
    }
}

struct Started {
    app: App,
    claim: ClaimId,
    heartbeat: AbortHandle,
}

impl Started {
    async fn new(api: &Shared) -> Result<Self, Problem> {
        let (spec, abandoned) = api.read(|view| (spec(view), view.abandoned_backup_tasks())).await?;
        for app in abandoned {
            remove(api, &app).await;
        }
        let change = new_change();
        let app = App(format!("{SERVICE}-{}", &change.hex()[20..]), api.clone());
        api.request(Request::Deploy { change, author: api.user(), app: app.0.clone(), spec }).await?;
        let (deadline, mut watcher) = (Instant::now() + START_TIMEOUT, api.watch(&app.0).await?);
        let reason = loop {
            let seen = watcher.seen.clone();
            if let Some(claim) = seen.claims.iter().find(|claim| claim.row.state == "running") {
                let input = open_attach(api, &claim.claim.hex()).await?;
                let heartbeat = background::spawn(keep_until_drain(api.clone(), claim.owner, input)).abort_handle();
                return Ok(Self { app, claim: claim.claim, heartbeat });
            }
            let reason = seen.rows.iter().find_map(|row| row.reason.clone());
            if seen.claims.iter().any(|claim| has_ended(&claim.row)) {
                break reason.unwrap_or_else(|| "it ended at once".into());
            }
            match timeout_at(deadline, watcher.changed()).await {
                Ok(true) => {}
                Ok(false) => return Err(Problem::going_down()),
                Err(_) => break obstacle(api, &app.0).await.or(reason).unwrap_or_else(|| "it is still pending".into()),
            }
        };
        Err(Problem::new(ErrorCode::Conflict, format!("cannot start the task of git: {reason}")))
    }

    async fn run(&self, exec: &Exec, output_bytes_max: usize) -> Result<Ran, Problem> {
        let App(app, api) = &self.app;
        let session = async {
            let mut session = SessionClient::new(open_exec(api, &self.claim.hex()).await?);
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
        // A session with a machine that has died only falls silent.
        let lost = async {
            let mut watcher = api.watch(app).await?;
            while watcher.seen.claims.iter().any(|claim| claim.reachable) && watcher.changed().await {}
            Err::<Ran, _>(Problem::new(ErrorCode::Unreachable, "the machine of the task of git is down"))
        };
        tokio::select! {
            ran = session => ran,
            lost = lost => lost,
        }
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        self.heartbeat.abort();
    }
}

/// Keeps a task alive. A drain would wait for it, so it ends when its machine drains.
async fn keep_until_drain(api: Shared, machine: PeerId, input: Box<dyn Duplex>) {
    let drained = async {
        loop {
            let changed = api.handle.cluster_change();
            let is_draining =
                api.handle.watch(move |brain, now| brain.view(now).draining_machines().contains(&machine));
            if is_draining.await != Some(false) || !changed.await {
                return;
            }
        }
    };
    tokio::select! {
        _ = keep_alive(input) => {}
        () = drained => {}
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

/// The most common reason why the machines do not take a pending task.
async fn obstacle(api: &Shared, app: &str) -> Option<String> {
    let subject = Subject::of(app);
    let explained = api.read(move |view| view.explain(&subject).ok()).await.ok()??;
    explained.services.into_iter().flat_map(|service| service.machines).next().map(|reason| reason.text)
}

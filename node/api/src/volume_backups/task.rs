//! Starts the task in which restic runs, and runs programs in it through sessions.
//!
//! The task ends with this process, because its only work is to read the input that this process sends.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::restic::{BoxFuture, Credentials, Error, Event, Process, Restic, Runner, Target};
use rialto_node_base::background;
use rialto_node_task::backup_source::OfferedSource;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, FRAME_BYTES_MAX, Frame, Open};
use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::model::backup_task::BackupTask;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::volume::Bind;
use rialto_protocol::view::ClaimAt;
use rialto_protocol::view::explain::Subject;
use tokio::io::{AsyncWriteExt, WriteHalf, join, sink, split};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::sentence;
use crate::Shared;
use crate::http::caller::Caller;
use crate::http::error::Problem;
use crate::http::forward::Duplex;
use crate::tasks::progress::has_ended;
use crate::tasks::session_client::SessionClient;
use crate::tasks::sessions::{open_attach, open_exec};

/// The author of the tasks in events. No user's name contains a space.
const USER: &str = "backup service";
/// How long a task may take to start, and to end.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const END_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between the bytes that keep a task alive.
const HEARTBEAT: Duration = Duration::from_secs(20);
/// The number of frames that wait in each direction of a session.
const QUEUED_MAX: usize = 8;

/// The API as the daemon itself uses it in a namespace. Only an administrator may enter a backup task.
pub fn as_daemon(api: &Arc<crate::Api>, namespace: &str) -> Shared {
    Shared::new(api.clone(), Arc::new(Caller::of_daemon(USER, namespace)))
}

/// Reads and checks the secret of a target.
pub async fn credentials(api: &Shared, secret: &str, target: &Target) -> Result<Credentials, Problem> {
    let value = api.secrets.read(qualify(api.namespace(), secret)).await?.ok_or_else(|| {
        let problem = Problem::new(ErrorCode::NotFound, format!("the backup's secret {secret} is not set"));
        problem.hint(format!("set it with `{} secret set {secret} FILE`", cli_for(api.namespace())))
    })?;
    let checked = Credentials::parse(&value).and_then(|parsed| parsed.check(target).map(|()| parsed));
    let hint = || format!("correct it with `{} secret set {secret} FILE`", cli_for(api.namespace()));
    checked.map_err(|error| Problem::from(error).hint(hint()))
}

/// Where and how restic runs.
pub struct Plan<'a> {
    pub machine: (PeerId, String),
    pub repository: &'a Target,
    pub credentials: &'a Credentials,
    pub read_only: bool,
    /// Whether a repository's directory is created if it is absent.
    pub creates_directory: bool,
}

impl Plan<'_> {
    /// Starts a task that ends when the result is dropped. It sees `source` as [`BackupTask::DATA`]. `held` is dropped
    /// after the task has ended.
    pub async fn start(
        &self,
        api: &Shared,
        source: Option<&Path>,
        held: impl Any + Send + Sync,
    ) -> Result<Restic, Problem> {
        let (api, (peer, machine)) = (as_daemon(&api.api, api.namespace()), &self.machine);
        let (now, abandoned) = api.read(|view| (view.cluster_time(), view.abandoned_backup_tasks())).await?;
        for app in abandoned {
            remove(&api, &app).await;
        }
        let change = new_change();
        let app = format!("backup-{}", &change.hex()[20..]);
        let offer = source.map(|source| OfferedSource::new(&api.here.data, api.namespace(), &app, source)).transpose();
        let offer = offer.map_err(|error| self.failure(ErrorCode::Internal, &error.to_string()))?;
        let bind = self.repository.directory().map(|path| Bind {
            host: path.into(),
            path: String::new(),
            read_only: self.read_only,
            create: self.creates_directory,
        });
        // restic takes a lock for stale at once if it has this host name and its process is gone.
        let spec = BackupTask::app(now, machine, format!("rialto-{}", &peer.hex()[..16]), bind);
        let held: Option<Box<dyn Any + Send + Sync>> = Some(Box::new((offer, held)));
        let mut task = Task { api: api.clone(), app: app.clone(), claim: String::new(), heartbeat: None, held };
        api.request(Request::Deploy { change, author: api.user(), app, spec }).await?;
        let claim = self.started(&task).await?;
        if claim.owner != *peer {
            return Err(self.failure(ErrorCode::Conflict, "another machine has the same name"));
        }
        task.claim = claim.claim.hex();
        let input = open_attach(&api, &task.claim).await?;
        task.heartbeat = Some(background::spawn(keep_alive(input)).abort_handle());
        Ok(Restic::new(Arc::new(task), self.repository, self.credentials).await?)
    }

    async fn started(&self, task: &Task) -> Result<ClaimAt, Problem> {
        let (deadline, mut watcher) = (Instant::now() + START_TIMEOUT, task.api.watch(&task.app).await?);
        loop {
            let seen = watcher.seen.clone();
            if let Some(claim) = seen.claims.iter().find(|claim| claim.row.state == "running") {
                return Ok(claim.clone());
            }
            let reason = seen.rows.iter().find_map(|row| row.reason.as_deref());
            if seen.claims.iter().any(|claim| has_ended(&claim.row)) {
                return Err(self.failure(ErrorCode::Conflict, reason.unwrap_or("it ended at once")));
            }
            match timeout_at(deadline, watcher.changed()).await {
                Ok(true) => {}
                Ok(false) => return Err(Problem::going_down()),
                Err(_) => {
                    let explained = self.obstacle(task).await;
                    let reason = explained.as_deref().or(reason).unwrap_or("it is still pending");
                    return Err(self.failure(ErrorCode::TimedOut, reason));
                }
            }
        }
    }

    /// The reason why the machine does not take a pending task.
    async fn obstacle(&self, task: &Task) -> Option<String> {
        let subject = Subject::of(&task.app);
        let explained = task.api.read(move |view| view.explain(&subject).ok()).await.ok()??;
        let mut reasons = explained.services.into_iter().flat_map(|service| service.machines);
        reasons.find(|reason| reason.machines.contains(&self.machine.1)).map(|reason| reason.text)
    }

    fn failure(&self, code: ErrorCode, reason: &str) -> Problem {
        Problem::new(code, format!("cannot start the task of restic on {}: {reason}", self.machine.1))
    }
}

/// A backup task. Dropping it removes its app.
struct Task {
    api: Shared,
    app: String,
    claim: String,
    heartbeat: Option<AbortHandle>,
    held: Option<Box<dyn Any + Send + Sync>>,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.heartbeat.iter().for_each(AbortHandle::abort);
        let (api, app, held) = (self.api.clone(), std::mem::take(&mut self.app), self.held.take());
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let ended = async {
                remove(&api, &app).await;
                let Ok(mut watcher) = api.watch(&app).await else { return };
                let is_live = |claim: &ClaimAt| claim.reachable && !has_ended(&claim.row);
                while watcher.seen.claims.iter().any(is_live) && watcher.changed().await {}
            };
            let _ = timeout(END_TIMEOUT, ended).await;
            drop(held);
        });
    }
}

impl Runner for Task {
    fn location(&self, repository: &Target) -> String {
        repository.directory().map_or_else(|| repository.to_string(), |_| BackupTask::REPOSITORY.into())
    }

    fn write_file(&self, name: &'static str, content: Vec<u8>) -> BoxFuture<'_, Result<String, Error>> {
        Box::pin(async move {
            // The root of the image `host` is in memory.
            let path = format!("/tmp/{name}");
            let command = ["sh", "-c", r#"umask 077 && cat >"$0""#, &path].map(String::from).into();
            let Process { input, mut events } = self.spawn(command, Vec::new()).await?;
            let _ = input.send(content).await;
            drop(input);
            while let Ok(Some(event)) = timeout(START_TIMEOUT, events.recv()).await {
                if matches!(event, Event::Exited(0)) {
                    return Ok(path);
                }
            }
            Err(Error::other(format!("cannot write {path} in the task of restic")))
        })
    }

    fn spawn(&self, command: Vec<String>, environment: Vec<(String, String)>) -> BoxFuture<'_, Result<Process, Error>> {
        Box::pin(async move {
            let lost = |problem| Error::other(format!("the task of restic has ended: {}", sentence(&problem)));
            let (output, input) = split(open_exec(&self.api, &self.claim).await.map_err(lost)?);
            let environment = environment.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
            let open = Frame::Open(Open::Exec(Exec { command, environment, input: true, ..Exec::default() }));
            let ((sender, queued), (reporter, events)) = (mpsc::channel(QUEUED_MAX), mpsc::channel(QUEUED_MAX));
            background::spawn(async move {
                let feeding = async {
                    // The outcome explains a failure.
                    let _ = feed(open, queued, input).await;
                    std::future::pending::<()>().await;
                };
                // Closing the session hangs the program up. If it ignores that, it ends with the task.
                tokio::select! {
                    () = feeding => {}
                    () = report(SessionClient::new(Box::new(join(output, sink()))), &reporter) => {}
                    () = reporter.closed() => {}
                }
            });
            Ok(Process { input: sender, events })
        })
    }
}

async fn feed(
    open: Frame,
    mut queued: mpsc::Receiver<Vec<u8>>,
    mut session: WriteHalf<Box<dyn Duplex>>,
) -> std::io::Result<()> {
    session.write_all(&open.encode()).await?;
    session.flush().await?;
    while let Some(bytes) = queued.recv().await {
        for part in bytes.chunks(FRAME_BYTES_MAX) {
            session.write_all(&Frame::Input(part.to_vec()).encode()).await?;
        }
        session.flush().await?;
    }
    session.write_all(&Frame::InputEnd.encode()).await?;
    session.flush().await
}

async fn report(mut session: SessionClient, events: &mpsc::Sender<Event>) {
    loop {
        let event = match session.receive().await {
            Ok(Frame::Output(bytes)) if !bytes.is_empty() => Event::Output(bytes),
            Ok(Frame::ErrorOutput(bytes)) => Event::ErrorOutput(bytes),
            Ok(Frame::Ended(code)) => Event::Exited(code),
            Ok(_) => continue,
            Err(problem) => Event::Lost(sentence(&problem)),
        };
        let is_last = matches!(event, Event::Exited(_) | Event::Lost(_));
        if events.send(event).await.is_err() || is_last {
            return;
        }
    }
}

/// Feeds the input of a task, which ends without it.
pub async fn keep_alive(session: Box<dyn Duplex>) -> Result<(), Problem> {
    let mut session = SessionClient::new(session);
    session.send(&Frame::Open(Open::Attach { input: true, size: None })).await?;
    loop {
        session.send(&Frame::Input(b".".to_vec())).await?;
        sleep(HEARTBEAT).await;
    }
}

/// Removes the app of a task. If that fails, the task still ends, and retention removes the app later.
pub async fn remove(api: &Shared, app: &str) {
    if let Err(problem) =
        api.request(Request::Remove { change: new_change(), author: api.user(), app: app.into() }).await
    {
        tracing::debug!(app, error = %problem.body().message, "cannot remove a backup task");
    }
}

pub fn new_change() -> ChangeId {
    ChangeId(*uuid::Uuid::now_v7().as_bytes())
}

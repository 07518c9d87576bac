//! Starts the system task in which restic runs, and runs programs in it through sessions.
//!
//! The task ends with this process, because its only work is to read the input that this process sends.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::restic::{BoxFuture, Credentials, Error, Event, Process, Restic, Runner, Target};
use rialto_node_base::background;
use rialto_node_task::backup_source::{OfferedSource, Scratch};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, FRAME_BYTES_MAX, Frame, Open};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::backup_task::BackupTask;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::model::volume::Bind;
use tokio::io::{AsyncWriteExt, WriteHalf, join, sink, split};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::Scoped;
use crate::http::error::{Problem, sentence};
use crate::http::forward::Duplex;
use crate::session_client::SessionClient;
use crate::system_task::SystemTask;

/// How long a task may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of frames that wait in each direction of a session.
const QUEUED_MAX: usize = 8;

/// Reads and checks the secret of a target.
pub async fn credentials(scoped: &Scoped, secret: &str, target: &Target) -> Result<Credentials, Problem> {
    let value = scoped.secrets.read(qualify(scoped.namespace(), secret)).await?.ok_or_else(|| {
        let problem = Problem::new(ErrorCode::NotFound, format!("the backup's secret {secret} is not set"));
        problem.hint(format!("set it with `{} secret create {secret} FILE`", cli_for(scoped.namespace())))
    })?;
    let checked = Credentials::parse(&value).and_then(|parsed| parsed.check(target).map(|()| parsed));
    let hint = || format!("correct it with `{} secret create --replace {secret} FILE`", cli_for(scoped.namespace()));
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

/// A directory of this machine that a task sees as [`BackupTask::DATA`].
pub enum Data<'a> {
    ReadOnly(&'a Path),
    Writable(&'a Scratch),
}

impl Plan<'_> {
    /// Starts a task that ends when the result is dropped. `held` is dropped after the task has ended.
    pub async fn start(
        &self,
        scoped: &Scoped,
        data: Option<Data<'_>>,
        held: impl Any + Send + Sync,
    ) -> Result<Restic, Problem> {
        let (peer, machine) = &self.machine;
        let kind = if self.read_only { SystemKind::BackupReader } else { SystemKind::BackupWriter };
        let mut task = SystemTask::new(scoped, kind).await?;
        let offer = data.map(|data| match data {
            Data::ReadOnly(source) => OfferedSource::new(&scoped.data, scoped.namespace(), &task.app, source),
            Data::Writable(scratch) => scratch.offer(&scoped.data, scoped.namespace(), &task.app),
        });
        let offer = offer.transpose().map_err(|error| self.failure(ErrorCode::Internal, &error.to_string()))?;
        let bind = self.repository.directory().map(|path| Bind {
            host: path.into(),
            path: String::new(),
            read_only: self.read_only,
            create: self.creates_directory,
        });
        let now = scoped.read(|view| view.cluster_time()).await?;
        // restic takes a lock for stale at once if it has this host name and its process is gone.
        let spec = BackupTask::app(now, machine, format!("rialto-{}", &peer.hex()[..16]), bind);
        task.held.push(Box::new((offer, held)));
        match task.start(spec, Some(machine), START_TIMEOUT).await? {
            Ok(owner) if owner == *peer => {}
            Ok(_) => return Err(self.failure(ErrorCode::Conflict, "another machine has the same name")),
            Err(why) if why.has_ended => return Err(self.failure(ErrorCode::Conflict, &why.reason)),
            Err(why) => return Err(self.failure(ErrorCode::TimedOut, &why.reason)),
        }
        task.keep_alive(std::future::pending()).await?;
        Ok(Restic::new(Arc::new(task), self.repository, self.credentials).await?)
    }

    fn failure(&self, code: ErrorCode, reason: &str) -> Problem {
        Problem::new(code, format!("cannot start the task of restic on {}: {reason}", self.machine.1))
    }
}

impl Runner for SystemTask {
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
            let (output, input) = split(self.exec().await.map_err(lost)?);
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

//! Waits for the copy of a drill, and runs commands in it.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use rialto_node_workers::volume_backups::read::{self, Purpose};
use rialto_protocol::api::session::{Exec, Frame, Open};
use rialto_protocol::api::{ErrorCode, TaskRow};
use rialto_protocol::model::AppSpec;
use rialto_protocol::view::TaskFilter;
use rialto_recovery::api::{LATEST, RecoveryLine};
use rialto_recovery::readiness::{failed_job, obstacle};
use tokio::io::{empty, join, sink, split};
use tokio::time::{Instant, sleep, timeout};

use super::steps::conflict;
use super::{Audience, prefixed};
use crate::http::error::Problem;
use crate::tasks::progress::{Target, is_finished, is_running, is_up};
use crate::tasks::session_client::SessionClient;
use crate::tasks::sessions::open_exec;
use crate::{Shared, volume_backups};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the same tasks must stay healthy. A service without a health check counts as healthy until it crashes.
const STABLE_TIME: Duration = Duration::from_secs(3);
/// The shortest interval between two notes about what the copy waits for.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the load of a dump may take.
const LOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// How much of a command's output an error quotes, in bytes.
const QUOTED_BYTES_MAX: usize = 300;

/// The running copy of a drill.
pub struct Probe<'a> {
    pub api: &'a Shared,
    pub copy: &'a str,
    pub spec: &'a AppSpec,
    /// The services that must end.
    pub jobs: &'a [String],
    pub timeout: Duration,
    pub audience: &'a Audience,
}

impl Probe<'_> {
    async fn rows(&self) -> Result<Vec<TaskRow>, Problem> {
        let filter = TaskFilter { app: Some(self.copy.into()), all: true, ..TaskFilter::default() };
        self.api.read(move |view| view.tasks(&filter)).await
    }

    /// Whether the tasks of one service or of all are healthy, and their jobs have finished.
    fn is_healthy(&self, only: Option<&str>, rows: &[TaskRow]) -> bool {
        let target = |service: Option<&str>| Target::Tasks {
            app: self.copy.into(),
            service: service.map(Into::into),
            slot: None,
        };
        let has_finished = |name: &String| is_finished(&target(Some(name)), Some(self.spec), rows);
        is_running(&target(only), self.spec, rows) && (only.is_some() || self.jobs.iter().all(has_finished))
    }

    /// Waits for one service or for all. Returns the time since which it has been healthy.
    pub async fn until_healthy(&self, only: Option<&str>) -> Result<Instant, Problem> {
        let began = Instant::now();
        let mut healthy: Option<(BTreeSet<String>, Instant)> = None;
        let mut noted = (String::new(), began);
        let mut last_obstacle = None;
        loop {
            let rows = self.rows().await?;
            if let Some(failure) = failed_job(&rows) {
                return Err(conflict(failure));
            }
            let meant = rows.iter().filter(|row| is_up(row) && only.is_none_or(|service| service == row.service));
            let claims: BTreeSet<String> = meant.filter_map(|row| row.claim.clone()).collect();
            let since = healthy.take().filter(|(before, _)| *before == claims).map(|(_, since)| since);
            healthy = self.is_healthy(only, &rows).then(|| (claims, since.unwrap_or_else(Instant::now)));
            last_obstacle = obstacle(&rows).or(last_obstacle);
            match (&healthy, &last_obstacle) {
                (Some((_, since)), _) if since.elapsed() >= STABLE_TIME => return Ok(*since),
                (Some((_, since)), _) if *since < began + self.timeout => {}
                (_, reason) if began.elapsed() > self.timeout => {
                    let reason = reason.as_deref().unwrap_or("a job is still running");
                    let message = format!("the copy is not healthy after {} s: {reason}", self.timeout.as_secs());
                    return Err(Problem::new(ErrorCode::Conflict, message));
                }
                (None, Some(reason)) if *reason != noted.0 && noted.1.elapsed() > NOTE_INTERVAL => {
                    self.audience.note(format!("waiting: {reason}")).await;
                    noted = (reason.clone(), Instant::now());
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a command that must succeed.
    pub async fn run(&self, service: &str, command: &[String]) -> Result<(), Problem> {
        self.audience.note(format!("running the command in {service}")).await;
        let ran = self.exec(service, command, None, self.timeout).await;
        ran.map_err(|problem| prefixed(&format!("the command in {service} failed"), problem))
    }

    /// Passes the newest dump of a volume of the original to a command.
    pub async fn load(&self, service: &str, command: &[String], volume: &str) -> Result<(), Problem> {
        self.audience.note(format!("loading the dump of {volume} in {service}")).await;
        let loading = async {
            let repository = volume_backups::open_for_drill(self.api, volume, Purpose::Stream).await?;
            let dump = SessionClient::new(read::open_dump(repository, LATEST).await?);
            self.exec(service, command, Some(dump), LOAD_TIMEOUT).await
        };
        loading.await.map_err(|problem| prefixed(&format!("cannot load the dump of volume {volume}"), problem))
    }

    async fn exec(
        &self,
        service: &str,
        command: &[String],
        dump: Option<SessionClient>,
        limit: Duration,
    ) -> Result<(), Problem> {
        let task = self.rows().await?.into_iter().find(|row| row.service == service && is_up(row));
        let claim = task.and_then(|row| row.claim).ok_or_else(|| conflict("the service has no running task".into()))?;
        let (from, to) = split(open_exec(self.api, &claim).await?);
        let mut input = SessionClient::new(Box::new(join(empty(), to)));
        let exec = Exec { command: command.to_vec(), input: dump.is_some(), ..Exec::default() };
        input.send(&Frame::Open(Open::Exec(exec))).await?;
        let mut is_fed = dump.is_none();
        let feeding = async {
            if let Some(dump) = dump {
                is_fed = feed(dump, &mut input).await?;
            }
            pending::<Result<(), Problem>>().await
        };
        tokio::select! {
            Err(problem) = feeding => return Err(problem),
            ended = timeout(limit, self.show_output(SessionClient::new(Box::new(join(from, sink()))))) => {
                ended.map_err(|_| conflict(format!("it did not end within {} s", limit.as_secs())))??;
            }
        }
        if is_fed { Ok(()) } else { Err(conflict("the command ended before the dump did".into())) }
    }

    /// Passes a command's output to the client. Fails unless the command succeeds.
    async fn show_output(&self, mut session: SessionClient) -> Result<(), Problem> {
        let mut tail = Vec::new();
        loop {
            match session.receive().await? {
                Frame::Output(bytes) | Frame::ErrorOutput(bytes) if !bytes.is_empty() => {
                    self.audience.send(RecoveryLine::Output(String::from_utf8_lossy(&bytes).into_owned())).await;
                    tail.extend(bytes);
                    tail.drain(..tail.len().saturating_sub(QUOTED_BYTES_MAX));
                }
                Frame::Ended(0) => return Ok(()),
                Frame::Ended(code) => {
                    let words = String::from_utf8_lossy(&tail).trim().replace(char::is_control, " ");
                    let words = if words.is_empty() { words } else { format!(" ({words})") };
                    return Err(conflict(format!("it exited with code {code}{words}")));
                }
                _ => {}
            }
        }
    }
}

/// Passes a dump to a command's input. Returns `false` if the command stops reading, which its end then explains.
async fn feed(mut dump: SessionClient, input: &mut SessionClient) -> Result<bool, Problem> {
    dump.send(&Frame::Open(Open::Read { path: "/".into() })).await?;
    loop {
        let frame = match dump.receive().await? {
            Frame::Output(bytes) if !bytes.is_empty() => Frame::Input(bytes),
            Frame::Ended(_) => return Ok(input.send(&Frame::InputEnd).await.is_ok()),
            _ => continue,
        };
        if input.send(&frame).await.is_err() {
            return Ok(false);
        }
    }
}

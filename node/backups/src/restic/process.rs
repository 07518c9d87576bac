//! The interface to a running program, and the limits on waiting for restic.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::Target;
use super::error::{Context, Error, ErrorLog};

/// The result of a [`Runner`]'s method.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A place in which programs run.
pub trait Runner: Send + Sync {
    /// The name under which programs there reach a repository.
    fn location(&self, repository: &Target) -> String {
        repository.to_string()
    }

    /// Creates or replaces a file that only those programs can read and that is never on a disk. Returns its path.
    fn write_file(&self, name: &'static str, content: Vec<u8>) -> BoxFuture<'_, Result<String, Error>>;

    /// Starts a program. It gets `environment`, a `PATH`, and no variable of this process.
    fn spawn(&self, command: Vec<String>, environment: Vec<(String, String)>) -> BoxFuture<'_, Result<Process, Error>>;
}

/// A running program.
pub struct Process {
    /// Its standard input, which ends when this is dropped.
    pub input: mpsc::Sender<Vec<u8>>,
    /// Dropping this ends the program and its children.
    pub events: mpsc::Receiver<Event>,
}

/// Something that a program did. The last event is `Exited` or `Lost`.
#[derive(Debug)]
pub enum Event {
    Output(Vec<u8>),
    ErrorOutput(Vec<u8>),
    /// The exit code, or 128 + n after signal n.
    Exited(i32),
    /// The program can no longer be observed, for this reason.
    Lost(String),
}

/// How long restic may go without progress. Left alone, it retries a failing request for a quarter of an hour.
#[derive(Clone, Copy, Debug)]
pub(super) enum Patience {
    /// For a command that makes a few requests.
    Short,
    /// For a transfer, which should outlast a brief outage.
    Long,
    /// For a transfer that does not show its progress.
    Silent,
}

impl Patience {
    /// The longest wait, and the most retries of requests.
    fn limits(self) -> (Duration, u32) {
        match self {
            Patience::Short => (Duration::from_secs(60), 3),
            Patience::Long => (Duration::from_secs(3_600), 40),
            Patience::Silent => (Duration::from_secs(24 * 3_600), 40),
        }
    }
}

/// What a running restic did next.
pub(super) enum Step {
    Output(Vec<u8>),
    /// The error log has grown.
    Logged,
    Succeeded,
}

/// A restic process, with its error output so far.
pub(super) struct Running {
    events: mpsc::Receiver<Event>,
    patience: Patience,
    progressed: Instant,
    context: Arc<Context>,
    pub log: ErrorLog,
}

impl Running {
    pub fn new(events: mpsc::Receiver<Event>, patience: Patience, context: Arc<Context>) -> Self {
        Self { events, patience, progressed: Instant::now(), context, log: ErrorLog::default() }
    }

    /// Restarts the limits of its patience.
    pub fn note_progress(&mut self) {
        (self.progressed, self.log.retries) = (Instant::now(), 0);
    }

    /// Restarts the wait, because restic was waiting for its input.
    pub fn restart_wait(&mut self) {
        self.progressed = Instant::now();
    }

    /// Returns the next part of the standard output, or `None` after a successful exit.
    pub async fn output(&mut self) -> Result<Option<Vec<u8>>, Error> {
        loop {
            match self.step().await? {
                Step::Output(bytes) => return Ok(Some(bytes)),
                Step::Logged => {}
                Step::Succeeded => return Ok(None),
            }
        }
    }

    /// Waits for one event. It is safe to cancel.
    pub async fn step(&mut self) -> Result<Step, Error> {
        let (wait, retries_max) = self.patience.limits();
        let deadline = self.progressed + wait;
        // A restic that hangs keeps printing its status, so a ready event must not hide the deadline.
        let event = timeout_at(deadline, self.events.recv()).await.ok().filter(|_| Instant::now() < deadline);
        match event.ok_or_else(|| self.log.stalled(&self.context, wait))? {
            Some(Event::Output(bytes)) => Ok(Step::Output(bytes)),
            Some(Event::ErrorOutput(bytes)) => {
                self.log.push(&bytes, &self.context);
                let gives_up =
                    self.log.retries >= retries_max || self.log.retries > 0 && self.log.is_hopeless(&self.context);
                match gives_up || self.log.exit_code.is_some() {
                    true => Err(self.log.error(&self.context, self.log.exit_code)),
                    false => Ok(Step::Logged),
                }
            }
            Some(Event::Exited(0)) => Ok(Step::Succeeded),
            Some(Event::Exited(code)) => {
                self.log.push(b"\n", &self.context);
                Err(self.log.error(&self.context, Some(code)))
            }
            Some(Event::Lost(reason)) => Err(Error::other(format!("restic was interrupted: {reason}"))),
            None => Err(Error::other("restic was interrupted")),
        }
    }
}

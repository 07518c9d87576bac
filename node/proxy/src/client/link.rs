//! Carries the session with one process.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use rialto_node_process::child::{Child, MISSES_MAX, RESPONSE_TIMEOUT, unless_hung};
use rialto_node_process::launch::Program;
use rialto_node_runner::joined;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Question, Shared};
use crate::control::{Channel, Command, Listener, Notice, VERSION};
use crate::counters::Counters;
use crate::lock;
use crate::table::Table;

const COMMANDS_MAX: usize = 1_024;

/// The part of a process that several tasks use.
pub(super) struct Link {
    pub child: Child,
    commands: mpsc::Sender<(Command, Vec<Listener>)>,
    /// The last counters.
    pub counters: watch::Sender<Counters>,
    /// Cancelled when the process has exited, or its session has panicked.
    pub ended: CancellationToken,
}

/// A process with a session. Dropping it ends only the session.
pub(super) struct Process {
    pub link: Arc<Link>,
    /// Whether it runs another program file than the daemon.
    pub is_outdated: bool,
    pub since: Instant,
    /// It yields the cause of the process's end.
    session: AbortOnDropHandle<String>,
}

impl Link {
    /// Queues a command that may be lost.
    pub fn tell(&self, command: Command) {
        let _ = self.commands.try_send((command, Vec::new()));
    }

    /// Queues a command. It follows the newest table and certificates.
    pub async fn send(&self, command: Command, listeners: Vec<Listener>) {
        let _ = self.commands.send((command, listeners)).await;
    }

    /// Waits for new counters. Returns false if the process ends first.
    pub async fn count(&self) -> bool {
        let mut counters = self.counters.subscribe();
        self.send(Command::Count, Vec::new()).await;
        self.ended.run_until_cancelled(counters.changed()).await.is_some()
    }
}

impl Process {
    /// Starts a process, which has no listener yet.
    pub async fn start(shared: &Arc<Shared>) -> io::Result<Self> {
        let (child, stream) = Child::start(&shared.settings.program, "proxy", &shared.settings.dir).await?;
        Ok(Self::greet(shared, child, stream).await?.0)
    }

    /// Connects to the running processes, and returns each with its listeners.
    pub async fn adopt_all(shared: &Arc<Shared>) -> Vec<(Self, Vec<Listener>)> {
        let mut adopted = Vec::new();
        for (child, stream) in Child::adopt_all(&shared.settings.dir).await {
            match Self::greet(shared, child, stream).await {
                Ok(process) => adopted.push(process),
                Err(error) => tracing::warn!(%error, "cannot adopt the proxy"),
            }
        }
        adopted
    }

    /// Waits for the end, and returns its cause. A panic of the session becomes the caller's own.
    pub async fn ended(self) -> String {
        joined(self.session.await).unwrap_or_default()
    }

    /// Begins a session. It kills a process that does not greet.
    async fn greet(shared: &Arc<Shared>, child: Child, stream: UnixStream) -> io::Result<(Self, Vec<Listener>)> {
        let (commands, queued) = mpsc::channel(COMMANDS_MAX);
        let link = Arc::new(Link { child, commands, counters: Default::default(), ended: Default::default() });
        let session = Session { shared: shared.clone(), link: link.clone(), channel: Channel(stream) };
        let Some(Ok((Notice::Hello { version, program }, listeners))) = unless_hung(session.channel.receive()).await
        else {
            return Err(io::Error::other(session.end().await));
        };
        let is_outdated =
            version != VERSION || Program::at(&shared.settings.program).is_ok_and(|own| own.to_string() != program);
        let session = AbortOnDropHandle::new(tokio::spawn(session.run(queued, version)));
        Ok((Self { link, is_outdated, since: Instant::now(), session }, listeners))
    }
}

struct Session {
    shared: Arc<Shared>,
    link: Arc<Link>,
    channel: Channel,
}

impl Drop for Session {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.link.ended.cancel();
            self.shared.changed.notify_one();
        }
    }
}

impl Session {
    async fn run(self, commands: mpsc::Receiver<(Command, Vec<Listener>)>, version: u32) -> String {
        tokio::select! {
            _ = self.read() => {}
            _ = self.write(commands, version) => {}
            () = self.until_hung() => tracing::warn!(pid = self.link.child.pid, "the proxy does not respond; killing it"),
        }
        self.end().await
    }

    async fn write(&self, mut commands: mpsc::Receiver<(Command, Vec<Listener>)>, version: u32) -> io::Result<()> {
        let readable = |table: Arc<Table>| if version < 2 { Arc::new(table.for_version_1()) } else { table };
        let (mut table, mut certificates) = (self.shared.table.subscribe(), self.shared.certificates.subscribe());
        table.mark_changed();
        certificates.mark_changed();
        loop {
            let (command, listeners) = tokio::select! {
                biased;
                _ = certificates.changed() => (certificates.borrow_and_update().clone().map(Command::Certificates), vec![]),
                _ = table.changed() => (table.borrow_and_update().clone().map(readable).map(Command::Table), vec![]),
                Some((command, listeners)) = commands.recv() => (Some(command), listeners),
            };
            if let Some(command) = command {
                self.channel.send(&command, &listeners).await?;
            }
        }
    }

    async fn read(&self) -> io::Result<Infallible> {
        loop {
            match self.channel.receive().await?.0 {
                Notice::Counters(counters) => drop(self.link.counters.send_replace(counters)),
                Notice::Need { service } => drop(self.shared.needs.try_send(service)),
                Notice::Challenge { id, host } => {
                    let question = Question { host, id, answers: Vec::new(), link: self.link.clone() };
                    let _ = self.shared.questions.try_send(question);
                }
                Notice::Log { is_warning: true, text } => tracing::warn!("proxy: {text}"),
                Notice::Log { text, .. } => tracing::info!("proxy: {text}"),
                Notice::Hello { .. } => {}
            }
        }
    }

    async fn until_hung(&self) {
        let mut misses = 0;
        while misses < MISSES_MAX {
            sleep(RESPONSE_TIMEOUT).await;
            misses = if timeout(RESPONSE_TIMEOUT, self.link.count()).await.is_ok() { 0 } else { misses + 1 };
        }
    }

    /// Makes sure that the process has exited, and returns the cause.
    async fn end(self) -> String {
        let cause = self.link.child.end().await;
        self.link.ended.cancel();
        lock(&self.shared.totals).end(&self.link);
        self.shared.changed.notify_one();
        cause
    }
}

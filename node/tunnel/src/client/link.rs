//! Carries the session with one process.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rialto_node_process::child::{Child, MISSES_MAX, RESPONSE_TIMEOUT, unless_hung};
use rialto_node_process::framing::Outbox;
use rialto_node_process::launch::Program;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, sleep_until};

use super::Settings;
use crate::control::{Command, Inbox, Notice, Setup, VERSION};

/// The time in which the process forwards the peer's last packets before it is ended.
const FAREWELL: Duration = Duration::from_millis(100);

/// A process with a session. Dropping it ends only the session.
pub(super) struct Link {
    stream: UnixStream,
    inbox: Inbox,
    outbox: Outbox,
    child: Child,
    deadline: Instant,
    misses: u32,
}

impl Link {
    /// Starts a process. It exits if this session ends before [`Command::Start`].
    pub async fn start(Settings { dir, program, .. }: &Settings) -> io::Result<Self> {
        Child::start(program, "tunnel", dir).await.map(Self::new)
    }

    pub fn new((child, stream): (Child, UnixStream)) -> Self {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        Self { stream, inbox: Inbox::default(), outbox: Outbox::default(), child, deadline, misses: 0 }
    }

    /// Waits for the greeting. Returns the process's setup, and whether it runs another file than `program`.
    pub async fn greeting(&mut self, own: &Path) -> io::Result<(Option<Setup>, bool)> {
        let Some((Notice::Hello { version, program, setup }, _)) = self.exchange().await? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok((setup, version != VERSION || Program::at(own).is_ok_and(|own| own.to_string() != program)))
    }

    /// Whether all commands have left.
    pub fn is_idle(&self) -> bool {
        self.outbox.is_empty()
    }

    /// Queues a command for [`Link::exchange`].
    pub fn send(&mut self, command: &Command, descriptors: Vec<OwnedFd>) {
        self.outbox.push(command, descriptors);
    }

    /// Returns the next notice, or `None` when the last command has left. Fails if the process ends or hangs. It is
    /// cancel-safe.
    pub async fn exchange(&mut self) -> io::Result<Option<(Notice, Vec<OwnedFd>)>> {
        while self.misses < MISSES_MAX {
            let (stream, is_sending) = (&self.stream, !self.is_idle());
            tokio::select! {
                biased;
                sent = stream.async_io(Interest::WRITABLE, || self.outbox.flush(stream)), if is_sending => {
                    return sent.map(|()| None);
                }
                notice = stream.async_io(Interest::READABLE, || self.inbox.pull_json(stream)) => {
                    (self.deadline, self.misses) = (Instant::now() + RESPONSE_TIMEOUT, 0);
                    return notice.map(Some);
                }
                () = sleep_until(self.deadline) => {
                    (self.deadline, self.misses) = (Instant::now() + RESPONSE_TIMEOUT, self.misses + 1);
                }
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Skips notices until `pick` accepts one.
    pub async fn wait_for<T>(&mut self, pick: impl Fn(Notice, Vec<OwnedFd>) -> Option<T>) -> io::Result<T> {
        let picked = async {
            loop {
                if let Some(picked) = self.exchange().await?.and_then(|(notice, descriptors)| pick(notice, descriptors))
                {
                    return Ok(picked);
                }
            }
        };
        unless_hung(picked).await.ok_or(io::ErrorKind::TimedOut)?
    }

    /// Makes sure that the process has exited, and returns the cause.
    pub async fn end(self) -> String {
        let cause = self.child.end().await;
        if self.misses >= MISSES_MAX { "its process did not respond".into() } else { cause }
    }
}

pub(super) async fn end_all(dir: &Path) {
    for (child, _session) in Child::adopt_all(dir).await {
        sleep(FAREWELL).await;
        child.end().await;
    }
}

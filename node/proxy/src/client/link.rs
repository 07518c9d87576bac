//! Starts or adopts one process, and carries its session. Its control socket is `PID.sock` in the proxy's directory.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use tokio::io::AsyncReadExt;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Question, Shared};
use crate::control::{Channel, Command, Listener, Notice, VERSION};
use crate::counters::Counters;
use crate::lock;

/// The time in which a process must respond, and the pause between two checks of that.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A process that misses this many checks in a row is killed. One is not enough, because the machine may have been paused.
const MISSES_MAX: u32 = 2;
const COMMANDS_MAX: usize = 1_024;
/// How much of a dead process's standard error explains its end, in bytes.
const LAST_WORDS_MAX: u64 = 300;

/// The part of a process that several tasks use.
pub(super) struct Link {
    pidfd: AsyncFd<OwnedFd>,
    commands: mpsc::Sender<(Command, Vec<Listener>)>,
    /// The last counters.
    pub counters: watch::Sender<Counters>,
    /// Cancelled when the process has exited.
    pub ended: CancellationToken,
}

/// A process with a session. Dropping it ends only the session.
pub(super) struct Process {
    pub link: Arc<Link>,
    /// Whether it runs another program file than the daemon.
    pub is_outdated: bool,
    pub since: Instant,
    /// It yields the cause of the process's end.
    pub session: AbortOnDropHandle<String>,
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

    pub fn kill(&self) {
        let no_info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: the call accepts a null pointer, and takes only integers otherwise.
        unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.pidfd.as_raw_fd(), libc::SIGKILL, no_info, 0) };
    }
}

impl Process {
    /// Starts a process, which has no listener yet.
    pub async fn start(shared: &Arc<Shared>) -> io::Result<Self> {
        let (dir, program) = (&shared.settings.dir, &shared.settings.program);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let _ = fs::remove_file(dir.join("new.sock"));
        let (_dir, path) = short_path(dir, "new.sock")?;
        let listener = OwnedFd::from(UnixListener::bind(&path)?);
        // A process exits if this session ends before it has listeners, so a crash of the daemon leaves none without a name.
        let stream = UnixStream::connect(&path).await?;
        let mut command = tokio::process::Command::new(program);
        command.arg0("rialtod").arg("proxy").arg(dir).arg(identify(program)?).env_clear().current_dir("/");
        let child = command.stdin(listener).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        drop(command);
        let pid = child.id().ok_or(io::ErrorKind::NotFound)?;
        fs::rename(&path, dir.join(format!("{pid}.sock")))?;
        Ok(Self::greet(shared, pid, stream, Some(child)).await?.0)
    }

    /// Connects to the processes of earlier daemons, and returns each with its listeners.
    pub async fn adopt_all(shared: &Arc<Shared>) -> Vec<(Self, Vec<Listener>)> {
        let (dir, mut adopted) = (&shared.settings.dir, Vec::new());
        let names = fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| entry.file_name().into_string());
        for name in names.collect::<Vec<_>>() {
            let Some(pid) = name.strip_suffix(".sock").and_then(|pid| pid.parse().ok()) else { continue };
            let adopt = async {
                let (_dir, path) = short_path(dir, &name)?;
                Self::greet(shared, pid, UnixStream::connect(path).await?, None).await
            };
            match adopt.await {
                Ok(process) => adopted.push(process),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => drop(fs::remove_file(dir.join(name))),
                Err(error) => tracing::warn!(pid, %error, "cannot adopt the proxy"),
            }
        }
        adopted
    }

    /// Begins a session. It kills a process that does not greet.
    async fn greet(
        shared: &Arc<Shared>,
        pid: u32,
        stream: UnixStream,
        child: Option<Child>,
    ) -> io::Result<(Self, Vec<Listener>)> {
        // SAFETY: the call takes only integers.
        let pidfd = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
        // SAFETY: the descriptor was just created, and stays open while its only owner lives.
        let pidfd = unsafe { AsyncFd::register(OwnedFd::from_raw_fd(pidfd as i32)) }?;
        let (commands, queued) = mpsc::channel(COMMANDS_MAX);
        let link = Arc::new(Link { pidfd, commands, counters: Default::default(), ended: Default::default() });
        let session = Session { shared: shared.clone(), link: link.clone(), channel: Channel(stream), pid };
        let Ok(Ok((Notice::Hello { version, program }, listeners))) =
            timeout(RESPONSE_TIMEOUT, session.channel.receive()).await
        else {
            return Err(io::Error::other(session.end(child).await));
        };
        let is_outdated = version != VERSION || identify(&shared.settings.program).is_ok_and(|own| own != program);
        let session = AbortOnDropHandle::new(tokio::spawn(session.run(queued, child)));
        Ok((Self { link, is_outdated, since: Instant::now(), session }, listeners))
    }
}

struct Session {
    shared: Arc<Shared>,
    link: Arc<Link>,
    channel: Channel,
    pid: u32,
}

impl Session {
    async fn run(self, commands: mpsc::Receiver<(Command, Vec<Listener>)>, child: Option<Child>) -> String {
        tokio::select! {
            _ = self.read() => {}
            _ = self.write(commands) => {}
            () = self.until_hung() => tracing::warn!(self.pid, "the proxy does not respond; killing it"),
        }
        self.end(child).await
    }

    async fn write(&self, mut commands: mpsc::Receiver<(Command, Vec<Listener>)>) -> io::Result<()> {
        let (mut table, mut certificates) = (self.shared.table.subscribe(), self.shared.certificates.subscribe());
        table.mark_changed();
        certificates.mark_changed();
        loop {
            let (command, listeners) = tokio::select! {
                biased;
                _ = certificates.changed() => (certificates.borrow_and_update().clone().map(Command::Certificates), vec![]),
                _ = table.changed() => (table.borrow_and_update().clone().map(Command::Table), vec![]),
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
    async fn end(self, child: Option<Child>) -> String {
        self.link.kill();
        let _ = timeout(RESPONSE_TIMEOUT, self.link.pidfd.readable()).await;
        let _ = fs::remove_file(self.shared.settings.dir.join(format!("{}.sock", self.pid)));
        let cause = timeout(RESPONSE_TIMEOUT, last_words(child)).await.ok().flatten();
        self.link.ended.cancel();
        lock(&self.shared.totals).end(&self.link);
        self.shared.changed.notify_one();
        cause.unwrap_or_else(|| "its process ended".into())
    }
}

/// Explains the end of a child. The cause of an adopted process's end is unknown.
async fn last_words(child: Option<Child>) -> Option<String> {
    let (mut child, mut words) = (child?, Vec::new());
    child.stderr.take()?.take(LAST_WORDS_MAX).read_to_end(&mut words).await.ok()?;
    let (status, words) = (child.wait().await.ok()?, String::from_utf8_lossy(&words));
    Some(if words.is_empty() { format!("its process ended with {status}") } else { words.trim().replace('\n', " ") })
}

/// Identifies a program's file. An upgrade replaces that file.
fn identify(program: &Path) -> io::Result<String> {
    fs::metadata(program).map(|file| format!("{}-{}", file.dev(), file.ino()))
}

/// The path of a socket has at most 107 bytes, so this one is valid only while the returned directory is open.
fn short_path(dir: &Path, name: &str) -> io::Result<(fs::File, PathBuf)> {
    let dir = fs::File::open(dir)?;
    let path = format!("/proc/self/fd/{}/{name}", dir.as_raw_fd());
    Ok((dir, path.into()))
}

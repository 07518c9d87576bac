//! Starts or adopts one process, and carries its session. Its control socket is `PID.sock` in the tunnel's directory.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Settings;
use crate::control::{Command, Inbox, Notice, Outbox, Setup, VERSION};

/// The time in which a process must respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A process that misses this many timeouts in a row is hung. One is not enough, because the machine may have been paused.
const MISSES_MAX: u32 = 2;
/// The time in which the process forwards the peer's last packets before it is ended.
const FAREWELL: Duration = Duration::from_millis(100);
/// How much of a dead process's standard error explains its end, in bytes.
const LAST_WORDS_MAX: u64 = 300;

/// A process with a session. Dropping it ends only the session.
pub(super) struct Link {
    stream: UnixStream,
    inbox: Inbox,
    outbox: Outbox,
    pidfd: AsyncFd<OwnedFd>,
    socket: PathBuf,
    child: Option<Child>,
    deadline: Instant,
    misses: u32,
}

impl Link {
    /// Starts a process. It exits if this session ends before [`Command::Start`].
    pub async fn start(Settings { dir, program, .. }: &Settings) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let (_dir, path) = short_path(dir, "new.sock")?;
        let _ = fs::remove_file(&path);
        let listener = OwnedFd::from(UnixListener::bind(&path)?);
        let stream = UnixStream::connect(&path).await?;
        let mut command = tokio::process::Command::new(program);
        command.arg0("rialtod").arg("tunnel").arg(dir).arg(identify(program)?).env_clear().current_dir("/");
        let child = command.stdin(listener).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let pid = child.id().ok_or(io::ErrorKind::NotFound)?;
        let link = Self::new(dir, pid, stream, Some(child))?;
        fs::rename(&path, &link.socket)?;
        Ok(link)
    }

    /// Connects to the processes that run in a directory.
    pub async fn find_all(dir: &Path) -> Vec<Self> {
        let names = fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| entry.file_name().into_string());
        let mut links = Vec::new();
        for name in names.collect::<Vec<_>>() {
            let Some(pid) = name.strip_suffix(".sock").and_then(|pid| pid.parse().ok()) else { continue };
            let connect = async {
                let (_dir, path) = short_path(dir, &name)?;
                Self::new(dir, pid, UnixStream::connect(path).await?, None)
            };
            match connect.await {
                Ok(link) => links.push(link),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => drop(fs::remove_file(dir.join(name))),
                Err(error) => tracing::warn!(pid, %error, "cannot connect to the tunnel's process"),
            }
        }
        links
    }

    fn new(dir: &Path, pid: u32, stream: UnixStream, child: Option<Child>) -> io::Result<Self> {
        // SAFETY: the call takes only integers.
        let pidfd = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
        // SAFETY: the descriptor was just created, and stays open while its only owner lives.
        let pidfd = unsafe { AsyncFd::register(OwnedFd::from_raw_fd(pidfd as i32)) }?;
        let (socket, deadline) = (dir.join(format!("{pid}.sock")), Instant::now() + RESPONSE_TIMEOUT);
        Ok(Self {
            stream,
            inbox: Inbox::default(),
            outbox: Outbox::default(),
            pidfd,
            socket,
            child,
            deadline,
            misses: 0,
        })
    }

    /// Waits for the greeting. Returns the process's setup, and whether it runs another file than `program`.
    pub async fn greeting(&mut self, own: &Path) -> io::Result<(Option<Setup>, bool)> {
        let Some((Notice::Hello { version, program, setup }, _)) = self.exchange().await? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok((setup, version != VERSION || identify(own).is_ok_and(|own| own != program)))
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
                notice = stream.async_io(Interest::READABLE, || self.inbox.pull(stream)) => {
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
        timeout(MISSES_MAX * RESPONSE_TIMEOUT, picked).await?
    }

    /// Makes sure that the process has exited, and returns the cause.
    pub async fn end(self) -> String {
        let no_info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: the call accepts a null pointer, and takes only integers otherwise.
        unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.pidfd.as_raw_fd(), libc::SIGKILL, no_info, 0) };
        let _ = timeout(RESPONSE_TIMEOUT, self.pidfd.readable()).await;
        let _ = fs::remove_file(&self.socket);
        let cause = timeout(RESPONSE_TIMEOUT, last_words(self.child)).await.ok().flatten();
        let hang = (self.misses >= MISSES_MAX).then(|| "its process did not respond".into());
        hang.or(cause).unwrap_or_else(|| "its process ended".into())
    }
}

pub(super) async fn end_all(dir: &Path) {
    for link in Link::find_all(dir).await {
        sleep(FAREWELL).await;
        link.end().await;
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

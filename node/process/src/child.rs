//! Starts, adopts and ends a process whose control socket is `PID.sock` in its directory.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use nix::libc;
use tokio::io::AsyncReadExt;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::launch::{self, LAST_WORDS_MAX, Program};
use crate::pidfd::Pidfd;

/// The time in which a process must respond.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A process that misses this many timeouts in a row is hung. One is not enough, because the machine may have been paused.
pub const MISSES_MAX: u32 = 2;
/// The socket's name until the process has an ID.
const NEW_SOCKET: &str = "new.sock";

/// A process of this daemon or of an earlier one.
#[non_exhaustive]
pub struct Child {
    pub pid: i32,
    pidfd: AsyncFd<Pidfd>,
    socket: PathBuf,
    /// Absent if the process is adopted.
    spawned: Option<Mutex<tokio::process::Child>>,
}

impl Child {
    /// Starts `rialtod ROLE DIR PROGRAM`, and returns it with its first session. The process must exit if that session ends
    /// before it has work, so that a crash of the daemon leaves none without a name.
    pub async fn start(program: &Path, role: &str, dir: &Path) -> io::Result<(Self, UnixStream)> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut command = launch::command(program, role, dir, NEW_SOCKET)?;
        command.arg(Program::at(program)?.to_string()).stdout(Stdio::null()).stderr(Stdio::piped());
        let stream = launch::connect(dir, NEW_SOCKET).await?;
        let spawned = command.spawn()?;
        let mut child = Self::open(dir, spawned.id().ok_or(io::ErrorKind::NotFound)? as i32)?;
        child.spawned = Some(spawned.into());
        fs::rename(dir.join(NEW_SOCKET), &child.socket)?;
        Ok((child, stream))
    }

    /// Connects to the processes that run in a directory, and removes the sockets of ended ones.
    pub async fn adopt_all(dir: &Path) -> Vec<(Self, UnixStream)> {
        let names = fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| entry.file_name().into_string());
        let mut adopted = Vec::new();
        for name in names.collect::<Vec<_>>() {
            let Some(pid) = name.strip_suffix(".sock").and_then(|pid| pid.parse().ok()) else { continue };
            // A connection after the pidfd is open proves that the ID has not been reused.
            let child = Self::open(dir, pid);
            match launch::connect(dir, &name).await.and_then(|stream| Ok((child?, stream))) {
                Ok(found) => adopted.push(found),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => drop(fs::remove_file(dir.join(name))),
                Err(error) => tracing::warn!(pid, %error, "cannot adopt a process in {}", dir.display()),
            }
        }
        adopted
    }

    fn open(dir: &Path, pid: i32) -> io::Result<Self> {
        // SAFETY: the descriptor stays open while its only owner lives.
        let pidfd = unsafe { AsyncFd::register(Pidfd::of(pid)?) }?;
        Ok(Self { pid, pidfd, socket: dir.join(format!("{pid}.sock")), spawned: None })
    }

    pub fn kill(&self) {
        let _ = self.pidfd.get_ref().signal(libc::SIGKILL);
    }

    /// Makes sure that the process has exited, and returns the cause. That of an adopted process is unknown.
    pub async fn end(&self) -> String {
        self.kill();
        let _ = timeout(RESPONSE_TIMEOUT, self.pidfd.readable()).await;
        let _ = fs::remove_file(&self.socket);
        let cause = timeout(RESPONSE_TIMEOUT, self.cause()).await.ok().flatten();
        cause.unwrap_or_else(|| "its process ended".into())
    }

    async fn cause(&self) -> Option<String> {
        let mut spawned = self.spawned.as_ref()?.lock().await;
        let mut stderr = Vec::new();
        spawned.stderr.take()?.take(LAST_WORDS_MAX as u64).read_to_end(&mut stderr).await.ok()?;
        let status = spawned.wait().await.ok()?;
        let words = launch::last_words(&stderr);
        Some(if words.is_empty() { format!("its process ended with {status}") } else { words })
    }
}

/// Waits for a process's response. Returns `None` if the process is hung.
pub async fn unless_hung<T>(response: impl Future<Output = T>) -> Option<T> {
    let mut response = std::pin::pin!(response);
    for _ in 0..MISSES_MAX {
        if let Ok(response) = timeout(RESPONSE_TIMEOUT, &mut response).await {
            return Some(response);
        }
    }
    None
}

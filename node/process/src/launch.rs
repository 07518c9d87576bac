//! What every child gets from the daemon: its command line and its control socket.

use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::process::Command;

/// How much of a dead process's standard error explains its end, in bytes.
pub const LAST_WORDS_MAX: usize = 500;

/// Identifies the file of a program. An upgrade replaces that file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Program {
    device: u64,
    inode: u64,
}

impl Program {
    pub fn at(path: &Path) -> io::Result<Self> {
        fs::metadata(path).map(|file| Self { device: file.dev(), inode: file.ino() })
    }
}

impl fmt::Display for Program {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.device, self.inode)
    }
}

/// Prepares `rialtod ROLE DIR` without an environment. Its descriptor 0 listens at `socket` in `dir`, and replaces an
/// earlier socket of that name. Drop the command after the start, or the socket outlives the process.
pub fn command(program: &Path, role: &str, dir: &Path, socket: &str) -> io::Result<Command> {
    let (_dir, path) = short_path(dir, socket)?;
    let _ = fs::remove_file(&path);
    let mut command = Command::new(program);
    command.arg0("rialtod").arg(role).arg(dir).env_clear().current_dir("/");
    command.stdin(OwnedFd::from(UnixListener::bind(path)?));
    Ok(command)
}

/// Fails at once if no process has the socket, or if its queue is full.
pub async fn connect(dir: &Path, socket: &str) -> io::Result<UnixStream> {
    let (_dir, path) = short_path(dir, socket)?;
    UnixStream::connect(path).await
}

/// The path of a socket has at most 107 bytes, so this one is valid only while the returned directory is open.
pub fn short_path(dir: &Path, socket: &str) -> io::Result<(File, PathBuf)> {
    let dir = File::open(dir)?;
    let path = format!("/proc/self/fd/{}/{socket}", dir.as_raw_fd());
    Ok((dir, path.into()))
}

/// Makes one line of a dead process's standard error.
pub fn last_words(stderr: &[u8]) -> String {
    String::from_utf8_lossy(stderr).split_whitespace().collect::<Vec<_>>().join(" ")
}

//! Runs programs as children of this process, for repositories that an administrator has named.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rialto_node_base::background;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;

use super::error::Error;
use super::process::{BoxFuture, Event, Process, Runner};

/// The search path of tasks, and of children if this process has none.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The size of one read, and the number of them that wait in a queue.
const READ_BYTES: usize = 64 << 10;
const QUEUED_MAX: usize = 8;

/// A [`Runner`] with all privileges of this process. Each [`Restic`](super::Restic) needs one of its own.
#[derive(Default)]
pub struct OnHost {
    files: Mutex<BTreeMap<&'static str, File>>,
}

impl OnHost {
    fn write(&self, name: &'static str, content: &[u8]) -> io::Result<String> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let file = match files.remove(name) {
            Some(file) => file,
            None => memfd_create(name, MFdFlags::MFD_CLOEXEC)?.into(),
        };
        // ssh refuses a key that others can read.
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.set_len(0)?;
        file.write_all_at(content, 0)?;
        // ssh closes the descriptors that it inherits, so the path names this process.
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        files.insert(name, file);
        Ok(path)
    }
}

impl Runner for OnHost {
    fn write_file(&self, name: &'static str, content: Vec<u8>) -> BoxFuture<'_, Result<String, Error>> {
        let written = self.write(name, &content);
        Box::pin(async { written.map_err(|error| Error::other(format!("cannot create a file in memory: {error}"))) })
    }

    fn spawn(&self, command: Vec<String>, environment: Vec<(String, String)>) -> BoxFuture<'_, Result<Process, Error>> {
        Box::pin(async move {
            let (program, arguments) = command.split_first().ok_or_else(|| Error::other("the command is empty"))?;
            let path = std::env::var_os("PATH").unwrap_or_else(|| PATH.into());
            let mut command = Command::new(program);
            command.args(arguments).env_clear().env("PATH", path).envs(environment).process_group(0);
            let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
            let mut child = started.map_err(|error| Error::other(format!("cannot run {program}: {error}")))?;
            let ((input, queued), (sender, events)) = (mpsc::channel(QUEUED_MAX), mpsc::channel(QUEUED_MAX));
            background::spawn(feed(queued, child.stdin.take()));
            background::spawn(supervise(Group(child), sender));
            Ok(Process { input, events })
        })
    }
}

/// A child that leads a process group. Dropping it before its exit kills the group.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

async fn feed(mut queued: mpsc::Receiver<Vec<u8>>, stdin: Option<ChildStdin>) {
    let Some(mut stdin) = stdin else { return };
    while let Some(bytes) = queued.recv().await {
        if stdin.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn supervise(mut group: Group, events: mpsc::Sender<Event>) {
    let (stdout, stderr) = (group.0.stdout.take(), group.0.stderr.take());
    let exit = async {
        tokio::try_join!(forward(stdout, Event::Output, &events), forward(stderr, Event::ErrorOutput, &events))?;
        group.0.wait().await
    };
    let last = tokio::select! {
        () = events.closed() => return,
        exit = exit => match exit {
            Ok(status) => Event::Exited(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))),
            Err(error) => Event::Lost(error.to_string()),
        },
    };
    let _ = events.send(last).await;
}

async fn forward(
    stream: Option<impl AsyncRead + Unpin>,
    event: fn(Vec<u8>) -> Event,
    events: &mpsc::Sender<Event>,
) -> io::Result<()> {
    let (mut stream, mut buffer) = (stream.ok_or(io::ErrorKind::BrokenPipe)?, vec![0; READ_BYTES]);
    loop {
        match stream.read(&mut buffer).await? {
            0 => return Ok(()),
            count => events.send(event(buffer[..count].to_vec())).await.map_err(|_| io::ErrorKind::BrokenPipe)?,
        }
    }
}

//! Starts and ends the process of a copy, and deletes its files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rialto_data::model::copies::Fault;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::Pidfd;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_process::launch::{self, LAST_WORDS_MAX};
use rialto_storage::atomic_file::sync_parent;
use rialto_storage::unless_absent;
use tokio::process::Child;
use tracing::warn;

use super::Settings;
use crate::control::{self, EXIT_FULL, EXIT_MISSING, Request};
use crate::frontend;
use crate::layout::{Layout, SOCKET};
use crate::tasks::Tasks;

/// How long a process may take to flush and unmount its volume, and then to die of SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL: Duration = Duration::from_millis(10);

/// The cgroup of a copy's process.
pub(super) fn cgroup(settings: &Settings, layout: &Layout) -> String {
    format!("/{}/volume-{}", settings.cgroup.trim_matches('/'), layout.volume.hex())
}

/// Starts the process. Returns `None` while an earlier one holds the lock. It blocks.
///
/// The process gets its bound control socket as descriptor 0 and its lock as descriptor 1.
pub(super) fn start(settings: &Settings, layout: &Layout, size: u64) -> Result<Option<Child>, Fault> {
    if layout.mark().try_exists().unwrap_or(true) && !layout.dir().is_dir() {
        return Err(Fault::Missing);
    }
    let start = || {
        fs::DirBuilder::new().recursive(true).mode(0o711).create(layout.mount_point().with_file_name(""))?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(layout.dir())?;
        let Some(lock) = layout.lock()? else { return Ok(None) };
        let mut command = launch::command(&settings.program, "volume", &layout.dir(), SOCKET)?;
        command.args([settings.peer.hex(), size.to_string(), cgroup(settings, layout)]);
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path))).stdout(lock);
        command.stderr(File::create(layout.stderr()).map_or_else(|_| Stdio::null(), Stdio::from));
        command.spawn().map(Some)
    };
    start().map_err(|error: io::Error| match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Fault::DiskFull,
        _ => Fault::Failed(format!("cannot start the copy's process: {error}")),
    })
}

/// Explains the end of a process. The status of an adopted one is unknown.
pub(super) fn cause_of_death(layout: &Layout, status: Option<ExitStatus>) -> Fault {
    let mut words = [0; LAST_WORDS_MAX];
    let length = File::open(layout.stderr()).and_then(|file| file.read_at(&mut words, 0)).unwrap_or(0);
    let words = launch::last_words(&words[..length]);
    match status {
        Some(status) if status.code() == Some(EXIT_MISSING) => Fault::Missing,
        Some(status) if status.code() == Some(EXIT_FULL) => Fault::DiskFull,
        _ if !words.is_empty() => Fault::Failed(words),
        Some(status) => Fault::Failed(format!("the copy's process ended with {status}")),
        None => Fault::Failed("the copy's process ended".into()),
    }
}

/// Ends the process, if there is one, and removes what it leaves. It blocks.
pub(super) fn end(layout: &Layout) -> io::Result<()> {
    let ask = || {
        let (_dir, path) = launch::short_path(&layout.dir(), SOCKET)?;
        let mut stream = std::os::unix::net::UnixStream::connect(path)?;
        io::Write::write_all(&mut stream, &control::encode(&Request::Exit { if_unused: false }))
    };
    // Without a process, this fails.
    let _ = ask();
    if !clean_up(layout, EXIT_TIMEOUT)? {
        warn!(volume = %layout.volume.hex(), "the process of a copy did not exit; killing it");
        layout.process().and_then(|process| process.open()).as_ref().map(Pidfd::kill);
        if !clean_up(layout, EXIT_TIMEOUT)? {
            return Err(io::Error::other("the copy's process does not exit"));
        }
    }
    Ok(())
}

/// Waits for the process to exit, and then kills its tasks and removes its mounts. Returns false after the timeout.
pub(super) fn clean_up(layout: &Layout, timeout: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + timeout;
    let _lock = loop {
        match layout.lock() {
            Ok(Some(lock)) => break Some(lock),
            Ok(None) if Instant::now() >= deadline => return Ok(false),
            Ok(None) => std::thread::sleep(EXIT_POLL),
            Err(error) if error.kind() == io::ErrorKind::NotFound => break None,
            Err(error) => return Err(error),
        }
    };
    Tasks::of(layout).kill();
    clear_mounts(layout)?;
    Ok(true)
}

/// Unmounts the volume and its snapshots.
pub(super) fn clear_mounts(layout: &Layout) -> io::Result<()> {
    let snapshots = fs::read_dir(layout.mounts()).into_iter().flatten().flatten().map(|entry| entry.path());
    snapshots.chain([layout.mount_point()]).try_for_each(|at| frontend::clear(&at))
}

/// Asks the kernel for the cgroup of a running process, for callers without [`Settings`].
pub(super) fn current_cgroup(layout: &Layout) -> Option<String> {
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", layout.process()?.pid)).ok()?;
    let mut paths = cgroups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    paths.find(|path| path.ends_with(&format!("/volume-{}", layout.volume.hex()))).map(str::to_owned)
}

/// Removes the cgroup of a process that has exited. The kernel releases it shortly after the process's files.
pub(super) fn remove_cgroup(cgroup: &str) {
    let Ok(hierarchies) = Hierarchies::find() else { return };
    let deadline = Instant::now() + Duration::from_secs(2);
    while !hierarchies.remove(cgroup) && Instant::now() < deadline {
        std::thread::sleep(EXIT_POLL);
    }
    hierarchies.remove_parents(cgroup);
}

/// Deletes the files of a copy without a process. The mark goes last, so that the next daemon finds the remains.
pub(super) fn delete(layout: &Layout) -> io::Result<()> {
    let partial = layout.partial_dir();
    unless_absent(remove_tree(&partial))?;
    // A rename may need a block, which a full disk lacks.
    match fs::rename(layout.dir(), &partial) {
        Ok(()) => sync_parent(&partial).and_then(|()| remove_tree(&partial))?,
        Err(_) => unless_absent(remove_tree(&layout.dir()).and_then(|()| sync_parent(&partial)))?,
    }
    unless_absent(fs::remove_file(layout.mark()).and_then(|()| sync_parent(&layout.mark())))
}

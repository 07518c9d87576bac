//! The daemon's side of exec, attach and copy sessions, and its operations on volumes.
//!
//! The daemon starts `rialtod enter` and returns the connection to the caller. It does not interpret the traffic.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, LazyLock};

use rialto_data::base::ids::{ClaimId, TaskId, VolumeId};
use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_base::pool::Pool;
use rialto_node_network::namespace::Namespace;
use rialto_node_task::anonymous::AnonymousVolumes;
use rialto_node_task::control::CHECK_FLAG;
use rialto_node_task::volumes::{SNAPSHOT_FLAG, VOLUME_FLAG, VolumeStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, oneshot};

use super::http_proxy::SessionProxy;
use super::stats::{self, Usage};
use super::task_table::Phase;
use crate::daemon::supervisor::Supervisor;

/// Opens sessions with the tasks of this machine.
#[derive(Clone)]
pub struct Sessions(pub(super) Arc<Supervisor>);

impl Sessions {
    /// Starts a process that serves one exec or copy session in a container, and returns a connection to it.
    ///
    /// The process exits when the connection closes. Fails with `NotFound` if the task is not on this machine.
    pub async fn enter(&self, claim: ClaimId) -> io::Result<UnixStream> {
        self.check(claim)?;
        enter(&self.0, claim)
    }

    /// Like [`Sessions::enter`]. If `revoked` completes, closing the connection ends every process of the session.
    /// In the task of git or of a build, the session may get the machine's HTTP proxy.
    #[doc(hidden)]
    pub fn enter_revocable(
        &self,
        claim: ClaimId,
        revoked: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<UnixStream> {
        self.check(claim)?;
        let (notices, theirs) = std::os::unix::net::UnixStream::pair()?;
        notices.set_nonblocking(true)?;
        let mut notices = UnixStream::from_std(notices)?;
        let proxy = SessionProxy::open(self, claim)?;
        let dir = self.0.dir(claim);
        let stream = spawn_with(&self.0, &[dir.path().as_os_str()], &proxy.variables, OwnedFd::from(theirs).into())?;
        self.0.runtime.spawn(async move {
            // The process writes nothing, so the read ends when the process does.
            let is_revoked = tokio::select! {
                () = revoked => true,
                _ = notices.read_u8() => false,
            };
            if is_revoked {
                let _ = notices.write_u8(1).await;
            }
            drop(proxy);
        });
        Ok(stream)
    }

    /// Returns a connection to the standard streams of the container's first process.
    pub async fn attach(&self, claim: ClaimId) -> io::Result<UnixStream> {
        self.check(claim)?;
        let dir = self.0.dir(claim);
        let stream = spawn_blocking(move || dir.connect()).await.map_err(io::Error::other)??;
        stream.set_nonblocking(true)?;
        let stream = UnixStream::from_std(stream)?;
        super::shim_client::begin_attach(&stream).await?;
        Ok(stream)
    }

    /// Opens the network namespace of a running task.
    #[doc(hidden)]
    pub fn network(&self, claim: ClaimId) -> io::Result<Namespace> {
        self.check(claim)?;
        self.network_from_start(claim)
    }

    /// Like [`Sessions::network`], but also while the task starts. Its steps and its first lookups need name servers.
    #[doc(hidden)]
    pub fn network_from_start(&self, claim: ClaimId) -> io::Result<Namespace> {
        let shim = self.0.dir(claim).read_shim_info()?.shim;
        Namespace::of(shim).ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the task has ended"))
    }

    /// Starts a process that serves one copy from or to a volume, and returns a connection to it.
    ///
    /// `name` is the volume's name. `user` is the task that uses the volume, if any.
    pub fn copy_volume(&self, id: VolumeId, name: &str, user: Option<&str>) -> io::Result<UnixStream> {
        self.copy_volume_within(id, name, user, None)
    }

    /// Like [`Sessions::copy_volume`]. A restore fails if it would grow the volume by more than `room` bytes.
    #[doc(hidden)]
    pub fn copy_volume_within(
        &self,
        id: VolumeId,
        name: &str,
        user: Option<&str>,
        room: Option<u64>,
    ) -> io::Result<UnixStream> {
        // A block volume's size is its limit, and counts already.
        let room = room.filter(|_| !self.0.volumes.is_block(id)).map(|bytes| bytes.to_string()).unwrap_or_default();
        // A volume that no task has used yet has no directory, so create it.
        let dir = self.0.volumes.around(id, name)?;
        spawn(&self.0, &[VOLUME_FLAG.as_ref(), dir.as_os_str(), user.unwrap_or_default().as_ref(), room.as_ref()])
    }

    /// Like [`Sessions::copy_volume`], for the restore of an unused block volume. It may delete the present data to make
    /// room, because the snapshot with this number has that data.
    #[doc(hidden)]
    pub fn overwrite_volume(&self, id: VolumeId, name: &str, snapshot: u64) -> io::Result<UnixStream> {
        let dir = self.0.volumes.around(id, name)?;
        let snapshot = snapshot.to_string();
        spawn(&self.0, &[VOLUME_FLAG.as_ref(), dir.as_os_str(), "".as_ref(), "".as_ref(), snapshot.as_ref()])
    }

    /// Starts a process that serves one read of an open snapshot, and returns a connection to it.
    #[doc(hidden)]
    pub fn copy_snapshot(&self, root: &std::path::Path) -> io::Result<UnixStream> {
        spawn(&self.0, &[SNAPSHOT_FLAG.as_ref(), root.as_os_str()])
    }

    /// The stores of the named and the anonymous volumes.
    #[doc(hidden)]
    pub fn volume_stores(&self) -> (VolumeStore, AnonymousVolumes) {
        (self.0.volumes.clone(), self.0.anonymous.clone())
    }

    /// Completes when a start may have created a volume or found one missing. Only one caller may wait.
    #[doc(hidden)]
    pub async fn volumes_used(&self) {
        self.0.volumes_used.notified().await;
    }

    /// Keeps the anonymous volumes of a task that an older version has started, under the name of `owner`. This blocks.
    #[doc(hidden)]
    pub fn keep_anonymous_volumes(&self, claim: ClaimId, owner: &TaskId) -> io::Result<()> {
        self.0.anonymous.take_over(owner, &self.0.dir(claim))
    }

    /// Sets or clears a volume's deletion mark. If the daemon stops during the deletion, its next run finds the mark.
    pub async fn mark_volume(&self, id: VolumeId, leaving: bool) -> io::Result<()> {
        let store = self.0.volumes.clone();
        spawn_blocking(move || store.mark(id, leaving)).await.map_err(io::Error::other)?
    }

    /// Deletes the data of a removed volume. This may take long, and it continues if the future is dropped.
    pub async fn remove_volume(&self, id: VolumeId) -> io::Result<()> {
        // Leave the other blocking threads to starting tasks.
        static DELETING: LazyLock<Pool> = LazyLock::new(|| Pool::new(2));
        let store = self.0.volumes.clone();
        let (sender, receiver) = oneshot::channel();
        background::spawn(async move {
            let named = store.clone();
            let namespace = spawn_blocking(move || named.namespace_of(id)).await.unwrap_or_default();
            let permit = DELETING.take(&namespace).await;
            spawn_blocking(move || {
                let _permit = permit;
                if let Err(Err(error)) = sender.send(store.remove(id)) {
                    tracing::warn!(%error, "cannot delete the data of a volume");
                }
            });
        });
        receiver.await.map_err(io::Error::other)?
    }

    /// Completes the volume deletions and cleanups that earlier runs left unfinished.
    ///
    /// The work runs on a detached thread, and shutdown does not wait for it. `known` returns the existing volumes, or
    /// `None` if they cannot be determined.
    pub fn sweep_volumes<K>(&self, known: impl FnOnce() -> K + Send + 'static)
    where
        K: Future<Output = Option<BTreeSet<VolumeId>>>,
    {
        let (store, runtime) = (self.0.volumes.clone(), self.0.runtime.clone());
        std::thread::spawn(move || {
            if let Err(error) = store.sweep(|| runtime.block_on(known())) {
                tracing::warn!(%error, "cannot delete leftover volume data");
            }
        });
    }

    /// Returns a volume's size in bytes, its number of files and its path.
    pub async fn measure_volume(&self, id: VolumeId) -> io::Result<(u64, u64, PathBuf)> {
        // Limit concurrency: a client may give up and retry while a scan is still running. The API divides these
        // scans among the namespaces.
        static MEASURING: Semaphore = Semaphore::const_new(6);
        let permit = MEASURING.acquire().await.map_err(io::Error::other)?;
        let store = self.0.volumes.clone();
        let measured = spawn_blocking(move || {
            let _permit = permit;
            store.require(id, &id.hex())?;
            let path = store.data(id);
            let (bytes, files) = if path.is_dir() { store.measure(id)? } else { (0, 0) };
            Ok((bytes, files, path))
        });
        measured.await.map_err(io::Error::other)?
    }

    /// Returns the resource usage of all running tasks.
    pub async fn usage(&self) -> Vec<Usage> {
        let supervisor = self.0.clone();
        spawn_blocking(move || stats::read_all(&supervisor)).await.unwrap_or_default()
    }

    /// Returns the resource usage of those of these tasks that are running.
    #[doc(hidden)]
    pub async fn usage_of(&self, claims: BTreeSet<ClaimId>) -> Vec<Usage> {
        let supervisor = self.0.clone();
        spawn_blocking(move || stats::read_some(&supervisor, claims)).await.unwrap_or_default()
    }

    fn check(&self, claim: ClaimId) -> io::Result<()> {
        match self.0.table.phase(claim) {
            Some(Phase::Live) => Ok(()),
            Some(Phase::Starting) => Err(io::Error::new(io::ErrorKind::NotConnected, "the task has not started yet")),
            Some(Phase::Ended) => Err(io::Error::new(io::ErrorKind::NotConnected, "the task has ended")),
            None => Err(io::Error::new(io::ErrorKind::NotFound, "this machine has no such task")),
        }
    }
}

/// Starts `rialtod enter` for a task. The process inherits its end of the connection.
pub(super) fn enter(supervisor: &Supervisor, claim: ClaimId) -> io::Result<UnixStream> {
    spawn(supervisor, &[supervisor.dir(claim).path().as_os_str()])
}

/// Like [`enter`], but closing the connection kills the command and all its descendants.
pub(super) fn enter_for_check(supervisor: &Supervisor, claim: ClaimId) -> io::Result<UnixStream> {
    spawn(supervisor, &[supervisor.dir(claim).path().as_os_str(), CHECK_FLAG.as_ref()])
}

fn spawn(supervisor: &Supervisor, arguments: &[&OsStr]) -> io::Result<UnixStream> {
    spawn_with(supervisor, arguments, &[], Stdio::null())
}

/// The process reads the notice of a revocation from `notices`.
fn spawn_with(
    supervisor: &Supervisor,
    arguments: &[&OsStr],
    variables: &[(&str, String)],
    notices: Stdio,
) -> io::Result<UnixStream> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut process = tokio::process::Command::new(&supervisor.config.shim)
        .arg0("rialto-enter")
        .arg("enter")
        .args(arguments)
        .env_clear()
        .envs(variables.iter().cloned())
        .current_dir("/")
        .stdin(OwnedFd::from(theirs))
        .stdout(notices)
        .stderr(Stdio::null())
        .spawn()?;
    supervisor.runtime.spawn(async move { process.wait().await });
    UnixStream::from_std(ours)
}

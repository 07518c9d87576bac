//! Copies a volume to another machine in passes. Each pass sends only what changed since the one before.
//!
//! The sender walks the tree and remembers a hash of every block that it has sent. The receiver keeps no state between
//! passes. It checks each block that arrives against its hash. For a file that may have changed, it also reads the other
//! blocks back from its copy and checks those.
//!
//! | Module | Purpose |
//! |---|---|
//! | `format` | The steps that describe a tree, and their batches |
//! | `link` | Carries batches over a stream, with heartbeats in both directions |
//! | `send`, `send_file` | Reads the source's tree, which a task may change meanwhile |
//! | `receive` | Applies the steps to the target's copy |
//! | `local` | Connects the two sides directly, for a snapshot |
//! | `entry` | Opens directory entries without following links, and reads and sets their metadata |

mod entry;
mod format;
mod link;
mod local;
mod receive;
mod send;
mod send_file;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use nix::fcntl::Flock;
use rialto_data::base::ids::VolumeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

pub(crate) use self::local::LocalCopy;
use crate::mounts;
use crate::volumes::{DATA, VolumeStore, lock_restore};

/// Runs blocking work on its own thread. Unlike a blocking task, it does not delay the daemon's shutdown.
pub async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("rialto-transfer".into()).spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)?
}

/// A local volume that is being moved. No restore can replace its content while this value exists.
pub struct Source {
    dir: std::path::PathBuf,
    sent: send::Sent,
    /// The volume's disk usage in bytes, as of the last measurement.
    pub bytes: u64,
    _lock: Flock<File>,
}

impl Source {
    /// Locks and measures a volume. This blocks.
    pub fn open(store: &VolumeStore, id: VolumeId, name: &str) -> io::Result<Self> {
        store.require(id, name)?;
        let dir = store.around(id, name)?;
        let lock = lock_restore(&dir)?.ok_or_else(|| io::Error::other("a restore or another move is in progress"))?;
        let (bytes, _) = store.measure(id)?;
        Ok(Self { dir, sent: send::Sent::new(bytes), bytes, _lock: lock })
    }

    /// Sends one pass, and adds the bytes that it reads to `read`. After an error, the copy must be discarded.
    pub async fn send(
        mut self,
        stream: impl AsyncRead + AsyncWrite,
        is_last: bool,
        read: Arc<AtomicU64>,
    ) -> io::Result<Self> {
        let (batches, queue) = link::channel();
        let walk = on_thread(move || {
            let in_use = || io::Error::other("a process still uses the volume");
            let _unused = is_last.then(|| mounts::alone(&self.dir)?.ok_or_else(in_use)).transpose()?;
            self.bytes = send::pass(&self.dir.join(DATA), &mut self.sent, is_last, &batches, &read)?;
            Ok(self)
        });
        // If the link fails, the walk ends at its next batch.
        tokio::try_join!(walk, link::send(stream, queue)).map(|(source, ())| source)
    }
}

/// Receives one pass into the copy with this ID, and reports the result to the sender. A failure deletes the copy.
pub async fn receive(store: VolumeStore, id: VolumeId, name: String, stream: impl AsyncRead + AsyncWrite) {
    let (batches, queue) = link::channel();
    link::receive(stream, batches, on_thread(move || receive::pass(&store, id, &name, queue))).await;
}

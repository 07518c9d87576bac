//! Stores the snapshots of plain volumes, each in `DATA/volumes/ID/snapshots/LABEL.BYTES`.
//!
//! A snapshot's directory is laid out like a volume's: it has `data`, and a `lock` that its readers share. It gets its
//! name only once it is complete and durable, and loses it before it is deleted. A reader also keeps its snapshot
//! through the deletion of the volume, and the last one completes that deletion.

mod exchange;
mod replaced;
mod taking;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rialto_data::base::ids::VolumeId;
use rialto_data::model::snapshots::{Origin, Snapshot};
use rialto_node_base::reserve;

pub(crate) use self::replaced::has_reserved;
pub use self::replaced::{Reservation, keep_replaced, settle_replaced};
use crate::mounts::{self, Held, clear};
use crate::volumes::{DATA, GOING, VolumeStore};

const SNAPSHOTS: &str = "snapshots";
/// The start of the name of a snapshot that is not complete.
const DRAFT: &str = "new-";

/// How much of a copy is done, in bytes. Each pass of a snapshot starts again at 0.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// Sets the expected total.
    pub fn expect(&self, bytes: u64) {
        self.total.store(bytes, Ordering::Relaxed);
    }

    pub fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The bytes that are done, and their total. The total is an estimate, and never the smaller one.
    pub fn read(&self) -> (u64, u64) {
        let done = self.done.load(Ordering::Relaxed);
        (done, self.total.load(Ordering::Relaxed).max(done))
    }
}

/// The error for a snapshot that would exceed a disk limit.
pub fn no_room() -> io::Error {
    let message = "it does not fit under the namespace's disk limit; delete snapshots, volumes or images, or have the \
                   limit raised";
    io::Error::new(io::ErrorKind::QuotaExceeded, message)
}

/// The error for an unknown ID.
pub fn no_such_snapshot(id: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("snapshot {} not found", id.escape_default()))
}

/// Keeps the files of a snapshot.
#[derive(Debug)]
pub struct SnapshotReader {
    dir: PathBuf,
    /// Where the volume's directory is if it was removed meanwhile.
    going: PathBuf,
    lock: Option<Held>,
}

impl SnapshotReader {
    /// The directory that contains `data`.
    pub fn path(&self) -> &Path {
        &self.dir
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.lock = None;
        if self.going.exists() {
            let going = self.going.clone();
            // After a failure, the next start deletes the rest.
            let _ = std::thread::Builder::new().name("rialto-delete".into()).spawn(move || remove_volume(&going));
        }
    }
}

fn entries(volume: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(volume.join(SNAPSHOTS)).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
}

/// The complete snapshots in a volume's directory.
fn complete(volume: &Path) -> impl Iterator<Item = (Snapshot, PathBuf)> + use<> {
    entries(volume).filter_map(|(name, dir)| {
        let (label, bytes) = name.rsplit_once('.')?;
        Some((Snapshot::from_label(label, bytes.parse().ok()?)?, dir))
    })
}

fn is_in_use(snapshot: &Path) -> bool {
    matches!(mounts::alone(snapshot), Ok(None))
}

/// The disk space of the snapshots in a volume's directory, without those of backups and restores.
pub(crate) fn lasting_bytes(volume: &Path) -> u64 {
    let lasting = complete(volume).filter(|(snapshot, _)| !matches!(snapshot.origin, Origin::Backup | Origin::Restore));
    lasting.fold(0, |sum, (snapshot, _)| sum.saturating_add(snapshot.bytes))
}

/// Deletes the snapshots that a crash has left incomplete or half deleted, except for the reserved ones.
pub(crate) fn settle(volume: &Path) -> io::Result<()> {
    let partial = entries(volume).filter(|(name, _)| name.starts_with(DRAFT) || name.starts_with(GOING));
    let mut abandoned = partial.filter(|(name, dir)| replaced::reserved_name(name).is_none() && !is_in_use(dir));
    abandoned.try_for_each(|(_, dir)| clear(&dir))
}

/// Deletes the renamed directory of a removed volume, except for the snapshots that are in use.
pub(crate) fn remove_volume(going: &Path) -> io::Result<()> {
    let (used, unused): (Vec<_>, Vec<_>) = entries(going).map(|(_, dir)| dir).partition(|dir| is_in_use(dir));
    if used.is_empty() {
        return clear(going);
    }
    unused.into_iter().chain([going.join(DATA)]).try_for_each(|dir| clear(&dir))
}

impl VolumeStore {
    /// The snapshots of a volume, oldest first.
    pub fn snapshots(&self, volume: VolumeId) -> Vec<Snapshot> {
        let mut all: Vec<Snapshot> = complete(&self.dir(volume)).map(|(snapshot, _)| snapshot).collect();
        all.sort_by(|one, other| (one.taken_at, &one.id).cmp(&(other.taken_at, &other.id)));
        all
    }

    fn find_snapshot(&self, volume: VolumeId, id: &str) -> io::Result<(Snapshot, PathBuf)> {
        complete(&self.dir(volume)).find(|(snapshot, _)| snapshot.id == id).ok_or_else(|| no_such_snapshot(id))
    }

    fn reader(&self, volume: VolumeId, dir: PathBuf) -> io::Result<SnapshotReader> {
        Ok(SnapshotReader { lock: Some(mounts::reading(&dir)?), dir, going: self.going(volume) })
    }

    /// Locks a snapshot against deletion.
    pub fn open_snapshot(&self, volume: VolumeId, id: &str) -> io::Result<(Snapshot, SnapshotReader)> {
        let (snapshot, dir) = self.find_snapshot(volume, id)?;
        match self.reader(volume, dir) {
            Ok(reader) if reader.dir.exists() => exchange::require_unspent(&reader.dir).map(|()| (snapshot, reader)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            // A deletion came first.
            _ => Err(no_such_snapshot(id)),
        }
    }

    /// Deletes a snapshot that is not in use. It calls `unlisted` before it frees the space, which may take long.
    pub fn delete_snapshot(&self, volume: VolumeId, id: &str, unlisted: impl FnOnce()) -> io::Result<()> {
        let (_, dir) = self.find_snapshot(volume, id)?;
        let busy = || io::Error::new(io::ErrorKind::ResourceBusy, "a restore or a backup is reading it");
        let (lock, going) = (mounts::alone(&dir)?.ok_or_else(busy)?, dir.with_file_name(format!("{GOING}{id}")));
        reserve::for_deletion(&self.0, || fs::rename(&dir, &going))?;
        drop(lock);
        // After a power loss, a snapshot that lacks files must not have its name.
        reserve::for_deletion(&self.0, || File::open(self.dir(volume).join(SNAPSHOTS))?.sync_all())?;
        unlisted();
        reserve::for_deletion(&self.0, || clear(&going))
    }
}

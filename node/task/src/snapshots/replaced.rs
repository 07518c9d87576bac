//! Turns the data that a restore replaces into a snapshot, without copying it.
//!
//! The daemon decides whether the data stays, and reserves the snapshot as an empty draft. The process that restores the
//! volume then moves the old directory into that draft instead of deleting it.
//!
//! # Invariants
//!
//! - Data that is replaced after a reservation becomes a snapshot, even if the daemon, that process or the machine stops
//!   in between. So only the holder of the volume's restore lock deletes a reserved draft.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_data::base::ids::VolumeId;
use rialto_data::model::snapshots::Snapshot;

use super::{DRAFT, SNAPSHOTS, SnapshotReader, entries, is_in_use};
use crate::mounts::clear;
use crate::presence::identity;
use crate::volumes::{DATA, RESTORING, VolumeStore, lock_restore};

/// Follows [`DRAFT`] in the name of a reserved snapshot. Its final name comes next.
const RESERVED: &str = "replaced-";
/// The file in a reserved snapshot that identifies the old directory. After a crash, it tells that one from the new one.
const AWAITED: &str = "awaited";
/// How often and how long the daemon waits for a restore that has outlived its last run.
const WAIT_TRIES: u32 = 600;
const WAIT_PAUSE: Duration = Duration::from_millis(100);

/// A snapshot that the next restore of its volume fills. Dropping this withdraws it, unless that restore has begun.
#[derive(Debug)]
pub struct Reservation {
    draft: SnapshotReader,
    volume: PathBuf,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.draft.path().exists()
            && let Ok(Some(_lock)) = lock_restore(&self.volume)
        {
            // After a failure, the next start deletes the rest.
            let _ = settle_replaced(&self.volume).and_then(|()| clear(self.draft.path()));
        }
    }
}

impl VolumeStore {
    /// Reserves `snapshot` for the present data of a plain volume.
    pub fn reserve_snapshot(&self, volume: VolumeId, snapshot: &Snapshot) -> io::Result<Reservation> {
        let name = format!("{DRAFT}{RESERVED}{}.{}", snapshot.label(), snapshot.bytes);
        let draft = self.begin_draft(volume, &self.dir(volume).join(SNAPSHOTS).join(name))?;
        let reservation = Reservation { draft, volume: self.dir(volume) };

        // The restore syncs the file system before its swap.
        if let Ok(old) = identity(&self.data(volume)) {
            fs::write(reservation.draft.path().join(AWAITED), old)?;
        }
        Ok(reservation)
    }

    /// Waits until the volume's snapshots show whether an interrupted restore has replaced its data. This blocks.
    pub fn await_replaced(&self, volume: VolumeId) -> io::Result<()> {
        let dir = self.dir(volume);
        for _ in 0..WAIT_TRIES {
            if !has_reserved(&dir) {
                return Ok(());
            }
            if let Some(_lock) = lock_restore(&dir)? {
                return settle_replaced(&dir);
            }
            std::thread::sleep(WAIT_PAUSE);
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "an earlier restore still writes to it"))
    }
}

/// A reserved snapshot on the disk.
struct Reserved {
    draft: PathBuf,
    complete: PathBuf,
}

impl Reserved {
    fn awaits(&self, dir: &Path) -> bool {
        let awaited = fs::read_to_string(self.draft.join(AWAITED));
        matches!((awaited, identity(dir)), (Ok(awaited), Ok(found)) if awaited == found)
    }

    fn finish(&self, volume: &Path) -> io::Result<()> {
        File::open(&self.draft)?.sync_all()?;
        fs::rename(&self.draft, &self.complete)?;
        File::open(volume.join(SNAPSHOTS))?.sync_all()
    }
}

/// The final name of a snapshot, if this is the name of a reserved one.
pub(super) fn reserved_name(name: &str) -> Option<&str> {
    name.strip_prefix(DRAFT)?.strip_prefix(RESERVED)
}

fn reserved(volume: &Path) -> Vec<Reserved> {
    let found = entries(volume).filter_map(|(name, draft)| {
        let complete = draft.with_file_name(reserved_name(&name)?);
        Some(Reserved { draft, complete })
    });
    found.collect()
}

pub(crate) fn has_reserved(volume: &Path) -> bool {
    !reserved(volume).is_empty()
}

/// Moves the directory `old` into the snapshot that is reserved in the directory of a volume. Without one, it stays.
pub fn keep_replaced(volume: &Path, old: &Path) -> io::Result<()> {
    // A draft is not in use if its daemon has stopped during this restore.
    let chosen = reserved(volume).into_iter().max_by_key(|snapshot| is_in_use(&snapshot.draft));
    let Some(snapshot) = chosen else { return Ok(()) };
    fs::rename(old, snapshot.draft.join(DATA))?;
    snapshot.finish(volume)
}

/// Completes the snapshot of a restore that was interrupted after its swap, and deletes the abandoned reservations. The
/// caller must hold the restore lock, and call this before it deletes [`RESTORING`].
pub fn settle_replaced(volume: &Path) -> io::Result<()> {
    let staging = volume.join(RESTORING);
    for snapshot in reserved(volume) {
        let data = snapshot.draft.join(DATA);
        if snapshot.awaits(&staging) {
            fs::rename(&staging, &data)?;
        }

        if snapshot.awaits(&data) {
            snapshot.finish(volume)?;
        } else if !is_in_use(&snapshot.draft) {
            clear(&snapshot.draft)?;
        }
    }
    Ok(())
}

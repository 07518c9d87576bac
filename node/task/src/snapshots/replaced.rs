//! Turns the data that a restore replaces into a snapshot, without copying it.
//!
//! The daemon decides whether the data stays, and reserves the snapshot as an empty draft. The process that restores the
//! volume then moves the old directory into that draft instead of deleting it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rialto_data::base::ids::VolumeId;
use rialto_data::model::snapshots::Snapshot;

use super::{DRAFT, SNAPSHOTS, SnapshotReader, entries, is_in_use};
use crate::mounts::clear;
use crate::volumes::{DATA, VolumeStore};

/// Follows [`DRAFT`] in the name of a reserved snapshot. Its final name comes next.
const RESERVED: &str = "replaced-";

/// A snapshot that the next restore of its volume fills. Dropping this withdraws it, unless that has happened.
#[derive(Debug)]
pub struct Reservation(SnapshotReader);

impl Drop for Reservation {
    fn drop(&mut self) {
        // After a failure, the next start deletes the rest.
        let _ = clear(self.0.path());
    }
}

impl VolumeStore {
    /// Reserves `snapshot` for the present data of a plain volume.
    pub fn reserve_snapshot(&self, volume: VolumeId, snapshot: &Snapshot) -> io::Result<Reservation> {
        let name = format!("{DRAFT}{RESERVED}{}.{}", snapshot.label(), snapshot.bytes);
        self.begin_draft(volume, &self.dir(volume).join(SNAPSHOTS).join(name)).map(Reservation)
    }
}

/// Moves the directory `old` into the snapshot that is reserved in the directory of a volume. Without one, it stays.
pub fn keep_replaced(volume: &Path, old: &Path) -> io::Result<()> {
    let reserved = entries(volume).filter(|(_, dir)| is_in_use(dir)).find_map(|(name, dir)| {
        let name = name.strip_prefix(DRAFT)?.strip_prefix(RESERVED)?;
        Some((dir.with_file_name(name), dir))
    });
    let Some((complete, draft)) = reserved else { return Ok(()) };
    fs::rename(old, draft.join(DATA))?;
    File::open(&draft)?.sync_all()?;
    fs::rename(draft, complete)?;
    File::open(volume.join(SNAPSHOTS))?.sync_all()
}

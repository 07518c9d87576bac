//! Returns a plain volume to a snapshot by exchanging their directories, so that it works on a full disk.
//!
//! The snapshot is then *spent*: it has the data that the volume had, and can only be deleted. Until its deletion it is
//! the proof of the exchange, so the caller deletes it only after it has recorded the return.
//!
//! # Invariants
//!
//! - Before the exchange, a durable mark in the snapshot identifies the directory with the snapshot's own data. Only
//!   the place of that directory decides what a repetition does.
//! - Nothing here deletes either directory, and nothing reads a spent snapshot.

use std::fs;
use std::io;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use rialto_data::base::ids::VolumeId;
use rialto_node_base::reserve;
use rialto_storage::atomic_file::{self, Durability, sync_parent};

use super::settle_replaced;
use crate::mounts::{self, clear};
use crate::presence::{accept, identity, lock_marks};
use crate::volumes::{DATA, RESTORING, VolumeStore, lock_restore};

/// The mark in a snapshot's directory.
const OWN_DATA: &str = "own-data";

impl VolumeStore {
    /// Makes the data of a snapshot that of its unused volume, and spends the snapshot. A repetition changes nothing.
    pub fn put_back(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let (_, snapshot) = self.find_snapshot(volume, id)?;
        let dir = self.dir(volume);
        exclusively(&dir, &snapshot, || {
            // The remains of an interrupted restore may be what fills the disk.
            settle_replaced(&dir)?;
            clear(&dir.join(RESTORING))?;

            let own = mark(&snapshot)?;
            gather(&own, &snapshot, &dir, &dir)
        })
    }

    /// Reverses [`Self::put_back`], so that the snapshot has its own data again. Does nothing if it is not spent, or if
    /// it does not exist. No task may have used the volume in between.
    pub fn set_aside(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let Ok((_, snapshot)) = self.find_snapshot(volume, id) else { return Ok(()) };
        let Some(own) = read_mark(&snapshot)? else { return Ok(()) };
        let dir = self.dir(volume);
        exclusively(&dir, &snapshot, || {
            gather(&own, &dir, &snapshot, &dir)?;
            clear(&snapshot.join(OWN_DATA))
        })
    }
}

/// Fails if a snapshot does not have its own data. The caller must hold the snapshot's lock.
pub(super) fn require_unspent(snapshot: &Path) -> io::Result<()> {
    match read_mark(snapshot)? {
        Some(own) if !has(snapshot, &own) => {
            Err(io::Error::new(io::ErrorKind::NotFound, "a restore has moved its data back into the volume"))
        }
        _ => Ok(()),
    }
}

/// Runs `work` while nothing else uses a volume and one of its snapshots. It may draw on the disk's reserve, because the
/// deletion of the spent snapshot depends on it.
fn exclusively(volume: &Path, snapshot: &Path, work: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let busy = |reason: &'static str| io::Error::new(io::ErrorKind::ResourceBusy, reason);
    reserve::for_deletion(volume, || {
        let _restoring = lock_restore(volume)?.ok_or_else(|| busy("a move or another restore uses the volume"))?;
        let _unused = mounts::alone(volume)?.ok_or_else(|| busy("a task uses the volume"))?;
        let _unread = mounts::alone(snapshot)?.ok_or_else(|| busy("a restore or a backup is reading the snapshot"))?;
        work()
    })
}

fn read_mark(snapshot: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(snapshot.join(OWN_DATA)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Returns the identity of the directory with a snapshot's own data, once the mark has it durably.
fn mark(snapshot: &Path) -> io::Result<String> {
    let path = snapshot.join(OWN_DATA);
    if let Some(own) = read_mark(snapshot)? {
        // An earlier attempt may have ended before its sync.
        sync_parent(&path)?;
        return Ok(own);
    }

    let own = identity(&snapshot.join(DATA))?;
    atomic_file::replace(&path, &path.with_extension("new"), own.as_bytes(), Durability::Durable)?;
    Ok(own)
}

/// Whether the `data` of a volume or a snapshot is the directory with the identity `own`.
fn has(holder: &Path, own: &str) -> bool {
    identity(&holder.join(DATA)).is_ok_and(|found| found == own)
}

/// Makes the directory with the identity `own` the `data` of `to`. One of `from` and `to` is `volume`.
fn gather(own: &str, from: &Path, to: &Path, volume: &Path) -> io::Result<()> {
    let source = from.join(DATA);
    let target = to.join(DATA);
    if has(from, own) {
        // The volume must not count as missing if it gets an empty directory. A scan writes the same stamp.
        let _marking = lock_marks();
        let incoming = if to == volume { &source } else { &target };
        if fs::exists(incoming)? {
            accept(volume, incoming)?;
        }

        let flags = if fs::exists(&target)? { RenameFlags::RENAME_EXCHANGE } else { RenameFlags::empty() };
        renameat2(AT_FDCWD, &source, AT_FDCWD, &target, flags)?;
    }

    if !has(to, own) {
        return Err(io::Error::other("neither the snapshot nor the volume has the directory with the earlier data"));
    }
    sync_parent(&source)?;
    sync_parent(&target)
}

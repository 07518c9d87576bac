//! Watches a restore that has deleted the volume's data to make room; see [`rialto_node_base::vacated`].

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use rialto_node_base::vacated::snapshot_of;

/// The lock file that a running restore holds in the volume's root.
pub(super) const RESTORE_LOCK: &str = "restore.lock";

/// A volume without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Vacated {
    /// The snapshot that has the data.
    pub snapshot: u64,
    /// Whether the restore has ended, so that no new data will come.
    pub is_abandoned: bool,
}

pub(super) fn inspect(root: &Path) -> io::Result<Option<Vacated>> {
    // Taking the lock at other times could make a starting restore fail.
    if snapshot_of(root)?.is_none() {
        return Ok(None);
    }

    let lock = File::open(root.join(RESTORE_LOCK))?;
    let is_abandoned = match lock.try_lock() {
        Ok(()) => true,
        Err(TryLockError::WouldBlock) => false,
        Err(TryLockError::Error(error)) => return Err(error),
    };

    // The restore may have committed before it released its lock.
    Ok(snapshot_of(root)?.map(|snapshot| Vacated { snapshot, is_abandoned }))
}

pub(super) fn busy() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "a restore is replacing the volume's data")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rialto_node_base::vacated::vacate;

    use super::*;

    #[test]
    fn a_restore_is_abandoned_if_it_releases_its_lock_without_a_commit() {
        let volume = tempfile::tempdir().unwrap();
        let root = volume.path();
        fs::create_dir(root.join("data")).unwrap();
        let lock = File::create(root.join(RESTORE_LOCK)).unwrap();
        lock.lock().unwrap();
        assert_eq!(inspect(root).unwrap(), None);

        vacate(root, 3).unwrap();
        assert_eq!(inspect(root).unwrap(), Some(Vacated { snapshot: 3, is_abandoned: false }));
        lock.unlock().unwrap();
        assert_eq!(inspect(root).unwrap(), Some(Vacated { snapshot: 3, is_abandoned: true }));

        fs::create_dir(root.join("data")).unwrap();
        assert_eq!(inspect(root).unwrap(), None);
    }
}

//! Keeps some disk space in reserve, because deleting needs space too: for a mark, a rename or a write to the ledger.
//!
//! A reserve is a directory of preallocated files. They are freed one at a time, and only after an operation has failed
//! for lack of space. A task that keeps writing takes at once whatever is free, so a reserve that was freed in advance
//! would be lost. Each file also holds an inode.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use crate::host::{device, has_room};

/// The name of the directory.
pub const RESERVE: &str = "rialto-reserve";
/// The directories in the data directory that get a reserve of their own if they are separate file systems.
const MOUNT_POINTS: [&str; 3] = ["volumes", "executor", "executor/images"];
/// The number of files in a complete reserve.
const FILES: u32 = 32;
/// Each file has this size, or this fraction of the disk if that is less.
const FILE_BYTES_MAX: u64 = 512 << 10;
const FILE_PART_MAX: u64 = 1_024;

/// What the freed space is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// It may use the whole reserve.
    Deletion,
    /// Any other write of the peer. It may use half of the reserve.
    Other,
}

/// Completes the reserves of a data directory, as far as that leaves their disks with room for tasks.
pub fn replenish(data: &Path) {
    let is_mount_point = |dir: &Path| device(dir).is_some_and(|own| Some(own) != dir.parent().and_then(device));
    let separate = MOUNT_POINTS.iter().map(|name| data.join(name)).filter(|dir| is_mount_point(dir));
    for dir in std::iter::once(data.to_owned()).chain(separate) {
        if let Err(error) = fill(&dir) {
            tracing::debug!(%error, dir = %dir.display(), "cannot complete the reserve of disk space");
        }
    }
}

fn fill(dir: &Path) -> io::Result<()> {
    let reserve = dir.join(RESERVE);
    let file = |number: u32| reserve.join(number.to_string());
    // The files are created in ascending order and freed in descending order.
    if file(FILES - 1).exists() {
        return Ok(());
    }
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let bytes = (disk.blocks().saturating_mul(disk.fragment_size()) / FILE_PART_MAX).clamp(1, FILE_BYTES_MAX);
    for path in (0..FILES).map(file).filter(|path| !path.exists()).take_while(|_| has_room(dir, bytes)) {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&reserve)?;
        if let Err(errno) = nix::fcntl::posix_fallocate(&File::create(&path)?, 0, bytes as _) {
            fs::remove_file(&path)?;
            return Err(errno.into());
        }
    }
    Ok(())
}

/// Frees one file of the reserve on the file system of `path`. Returns `false` if none is left for this purpose.
pub fn draw(path: &Path, purpose: Purpose) -> bool {
    let Some(own) = path.ancestors().find_map(device) else { return false };
    let is_reserve = |dir: &Path| fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir() && found.dev() == own);
    let Some(reserve) = path.ancestors().map(|dir| dir.join(RESERVE)).find(|dir| is_reserve(dir)) else { return false };
    let kept = if purpose == Purpose::Deletion { 0 } else { FILES / 2 };
    (kept..FILES).rev().any(|number| fs::remove_file(reserve.join(number.to_string())).is_ok())
}

/// Whether an operation failed for lack of disk space.
pub fn lacks_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Runs a step of a deletion below `dir`. While it lacks space, draws on the reserve and runs it again.
pub fn for_deletion<T>(dir: &Path, mut step: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match step() {
            Err(error) if lacks_space(&error) && draw(dir, Purpose::Deletion) => {}
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files_in(data: &Path) -> usize {
        fs::read_dir(data.join(RESERVE)).unwrap().count()
    }

    #[test]
    fn half_of_the_reserve_is_only_for_deletions() {
        let data = tempfile::tempdir().unwrap();
        let ledger = data.path().join("ledger.redb");
        replenish(data.path());
        assert!(fs::metadata(data.path().join(RESERVE).join("0")).unwrap().blocks() > 0);
        let drawn = |purpose| std::iter::repeat_with(|| draw(&ledger, purpose)).take_while(|drew| *drew).count();
        assert_eq!([drawn(Purpose::Other), drawn(Purpose::Deletion), files_in(data.path())], [16, 16, 0]);
        replenish(data.path());
        assert_eq!(files_in(data.path()), 32);
    }

    #[test]
    fn a_deletion_draws_only_what_it_needs() {
        let data = tempfile::tempdir().unwrap();
        let (volumes, full) = (data.path().join("volumes"), || io::Error::from(io::ErrorKind::StorageFull));
        replenish(data.path());
        for_deletion(&volumes, || if files_in(data.path()) > 29 { Err(full()) } else { Ok(()) }).unwrap();
        assert!(for_deletion(&volumes, || Err::<(), _>(io::ErrorKind::NotFound.into())).is_err());
        assert_eq!(files_in(data.path()), 29);
        assert!(for_deletion(&volumes, || Err::<(), _>(full())).is_err(), "the retries end with the reserve");
    }
}

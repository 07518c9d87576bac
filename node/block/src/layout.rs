//! Where a copy's files are.
//!
//! | Path in the data directory | Purpose |
//! |---|---|
//! | `volumes/ID` | The mount point on the primary |
//! | `volumes/copies/ID` | The store's files, and those below |
//! | `…/identity` | The copy's TLS certificate and key |
//! | `…/lock` | Held by the copy's process |
//! | `…/process` | A symlink whose text identifies that process. It needs no block of a full disk |
//! | `…/control.sock` | Its control socket |
//! | `…/stderr` | Its last words |
//! | `…/tasks` | One empty file for the cgroup of each task that uses the volume |
//! | `…/only-data` | A symlink whose text is the number of a snapshot, while a restore has deleted the volume's data |
//! | `…/mounts` | The mount points of its snapshots |
//! | `…/export` | The mount point of `rialtod export-copy` |
//! | `volumes/superseded` | The copies that a forced promotion has set aside |
//! | `copy-marks/ID` | Says that this machine has had the copy. It is not on the volumes' disk |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rialto_data::base::ids::VolumeId;
use rialto_node_base::sys::process::Process;
use rialto_storage::unless_absent;

const COPIES: &str = "volumes/copies";
const MARKS: &str = "copy-marks";
const ONLY_DATA: &str = "only-data";
pub(crate) const SOCKET: &str = "control.sock";

/// The paths of one copy.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    data: PathBuf,
    pub volume: VolumeId,
}

impl Layout {
    pub fn new(data: &Path, volume: VolumeId) -> Self {
        Self { data: data.to_owned(), volume }
    }

    /// The inverse of [`Self::dir`].
    pub fn of_dir(dir: &Path) -> Option<Self> {
        let layout = Self::new(dir.ancestors().nth(3)?, VolumeId::from_hex(dir.file_name()?.to_str()?)?);
        (layout.dir() == dir).then_some(layout)
    }

    /// The copies that have a directory or a mark.
    pub fn all(data: &Path) -> Vec<Self> {
        let entries = [COPIES, MARKS].into_iter().flat_map(|dir| fs::read_dir(data.join(dir))).flatten().flatten();
        let volumes: BTreeSet<VolumeId> =
            entries.filter_map(|entry| VolumeId::from_hex(entry.file_name().to_str()?)).collect();
        volumes.into_iter().map(|volume| Self::new(data, volume)).collect()
    }

    pub fn dir(&self) -> PathBuf {
        self.data.join(COPIES).join(self.volume.hex())
    }

    /// The name of the directory while it is deleted, so that a crash leaves no partial copy.
    pub fn partial_dir(&self) -> PathBuf {
        self.dir().with_extension("partial")
    }

    pub fn mark(&self) -> PathBuf {
        self.data.join(MARKS).join(self.volume.hex())
    }

    pub fn mount_point(&self) -> PathBuf {
        self.data.join("volumes").join(self.volume.hex())
    }

    pub fn stderr(&self) -> PathBuf {
        self.dir().join("stderr")
    }

    pub fn tasks(&self) -> PathBuf {
        self.dir().join("tasks")
    }

    pub fn mounts(&self) -> PathBuf {
        self.dir().join("mounts")
    }

    /// The snapshot that had the volume's only data when this copy last had the volume mounted.
    pub fn only_data(&self) -> Option<u64> {
        fs::read_link(self.dir().join(ONLY_DATA)).ok()?.to_str()?.parse().ok()
    }

    pub fn set_only_data(&self, snapshot: Option<u64>) -> io::Result<()> {
        let link = self.dir().join(ONLY_DATA);
        unless_absent(fs::remove_file(&link))?;
        if let Some(snapshot) = snapshot {
            std::os::unix::fs::symlink(snapshot.to_string(), &link)?;
        }
        File::open(self.dir())?.sync_all()
    }

    /// Takes the lock of the copy's process. Returns `None` while a process has it.
    pub fn lock(&self) -> io::Result<Option<File>> {
        let file = File::options().create(true).append(true).open(self.dir().join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// Names the calling process as the holder of the lock.
    pub fn set_process(&self) -> io::Result<()> {
        let me = Process::of(std::process::id() as i32).ok_or_else(|| io::Error::other("/proc is not mounted"))?;
        let link = self.dir().join("process");
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(format!("{} {}", me.pid, me.start_time), link)
    }

    /// The last process that has held the lock.
    pub fn process(&self) -> Option<Process> {
        let text = fs::read_link(self.dir().join("process")).ok()?;
        let (pid, start_time) = text.to_str()?.split_once(' ')?;
        Some(Process { pid: pid.parse().ok()?, start_time: start_time.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_with_the_only_data_is_remembered() {
        let data = tempfile::tempdir().unwrap();
        let layout = Layout::new(data.path(), VolumeId([7; 16]));
        fs::create_dir_all(layout.dir()).unwrap();
        for snapshot in [None, Some(3), Some(4), None] {
            layout.set_only_data(snapshot).unwrap();
            assert_eq!(layout.only_data(), snapshot);
        }
    }
}

//! The data directory and the lock that gives one process exclusive use of it.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rialto_storage::state_file;

use super::integrity::{DAMAGED_FILE, FORMAT_FILE};

/// Locked while a peer uses the directory. Contains the peer's process id.
const LOCK_FILE: &str = "lock";
/// Exists once the identity is retired. Contains the reason.
const RETIRED_FILE: &str = "retired";
/// Exists while a cluster's files are being archived. Contains the archive's name.
const ARCHIVING_FILE: &str = "giving-up";
/// The files that belong to one cluster membership. They are archived together.
const MEMBERSHIP_FILES: [&str; 12] = [
    FORMAT_FILE,
    "identity.key",
    "cluster.cbor",
    "ledger.redb",
    "ledger.wal",
    rialto_locks_service::FILE,
    "peers.json",
    "peers.cbor",
    "audit",
    "history",
    rialto_node_samples::DIRECTORY,
    super::task_range::FILE,
];

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data directory {0}: {1}")]
    Io(PathBuf, io::Error),
    #[error("data directory {0} is in use by another rialtod (process {1}); choose another directory with --data DIR")]
    Taken(PathBuf, i32),
    #[error(
        "the identity in data directory {0} was retired ({1}); move the directory away and join as a new \
             machine with --join"
    )]
    Retired(PathBuf, String),
}

/// A data directory that this process has locked. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if needed and locks it. An empty directory gets mode 0700; one that contains files keeps
    /// its mode.
    pub fn take(path: &Path) -> Result<Self, DataDirError> {
        let failed = |error| DataDirError::Io(path.into(), error);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
        if fs::read_dir(path).is_ok_and(|mut files| files.next().is_none()) {
            // Ignore failure: another user's directory, or a file system without permissions, is still usable.
            let _ = fs::set_permissions(path, Permissions::from_mode(0o700));
        }
        let lock = open_lock(path).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => (),
            Err(TryLockError::WouldBlock) => {
                return Err(DataDirError::Taken(path.into(), owner(path).map_err(failed)?));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        // A fixed-width overwrite needs no new space on a full disk. If it fails anyway, the lock still holds, but the
        // file must be emptied so that an old process id is not mistaken for this one.
        let pid = state_file::with_checksum(format!("{:<10}\n", std::process::id()).into_bytes());
        lock.write_all_at(&pid, 0).or_else(|_| lock.set_len(0)).map_err(failed)?;
        let dir = Self { path: path.into(), _lock: lock };
        // The existence of these files matters, so a damaged text must not hide one.
        if let Ok(name) = fs::read(dir.file(ARCHIVING_FILE)) {
            // Finish an archive operation that a crash interrupted.
            dir.put_aside(&name.into_iter().filter(u8::is_ascii_alphanumeric).map(char::from).collect::<String>())?;
        }
        match fs::read(dir.file(RETIRED_FILE)) {
            Ok(reason) => Err(DataDirError::Retired(path.into(), String::from_utf8_lossy(&reason).trim().into())),
            Err(_) => Ok(dir),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of a file in the directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Whether the last start failed because a file is damaged.
    pub fn is_damaged(&self) -> bool {
        self.file(DAMAGED_FILE).exists()
    }

    /// Removes the lock group's log after a crash that interrupted the creation of a cluster.
    pub fn forget_locks(&self) -> Result<(), DataDirError> {
        match fs::remove_file(self.file(rialto_locks_service::FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DataDirError::Io(self.path.clone(), error)),
            _ => Ok(()),
        }
    }

    /// Marks the identity as retired, so that it never writes again.
    pub fn retire(&self, reason: &str) {
        if let Err(error) = fs::write(self.file(RETIRED_FILE), reason) {
            tracing::error!(%error, "cannot record the retired identity in the data directory");
        }
    }

    /// Archives the identity, ledger, lock log, audit log, history, samples and peer addresses, so that the machine can
    /// join another cluster. Returns the archive's path. Images and logs stay. If this is interrupted, the next
    /// [`DataDir::take`] finishes it.
    pub fn put_aside(&self, name: &str) -> Result<PathBuf, DataDirError> {
        let aside = archive_in(&self.path, name);
        let move_all = || {
            fs::write(self.file(ARCHIVING_FILE), name)?;
            File::open(self.file(ARCHIVING_FILE))?.sync_all()?;
            fs::create_dir_all(&aside)?;
            fs::set_permissions(&aside, Permissions::from_mode(0o700))?;
            for file in MEMBERSHIP_FILES {
                match fs::rename(self.file(file), aside.join(file)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => (),
                }
            }
            File::open(&self.path)?.sync_all()?;
            fs::remove_file(self.file(ARCHIVING_FILE))
        };
        move_all().map_err(|error| DataDirError::Io(self.path.clone(), error))?;
        Ok(aside)
    }
}

/// Where [`DataDir::put_aside`] puts the files of a cluster.
pub(super) fn archive_in(data: &Path, name: &str) -> PathBuf {
    data.join(format!("given-up-{name}"))
}

/// Whether a peer has ever used the directory. Unlike [`DataDir::take`], this creates nothing in an empty mount point.
#[doc(hidden)]
pub fn was_used(path: &Path) -> io::Result<bool> {
    Ok(path.join(LOCK_FILE).try_exists()? || path.join("executor").try_exists()?)
}

/// Blocks until no process holds the directory's lock.
pub fn wait_until_free(path: &Path) -> io::Result<()> {
    open_lock(path)?.lock()
}

fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path.join(LOCK_FILE))
}

/// Reads the process id from a directory's lock file. Returns 0 if the owner has not written it. The id has a checksum,
/// because `rialtod --stop-tasks` sends a signal to that process.
fn owner(path: &Path) -> io::Result<i32> {
    let text = state_file::read_or_legacy(&path.join(LOCK_FILE))?;
    Ok(String::from_utf8_lossy(&text).trim().parse().unwrap_or(0))
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{DataDir as Folder, DataDirError as FolderError};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_data_directory_becomes_private() {
        for (file, mode) in [(None, 0o700), (Some("of-others"), 0o755)] {
            let found = tempfile::tempdir().unwrap();
            file.into_iter().for_each(|name| fs::write(found.path().join(name), "").unwrap());
            fs::set_permissions(found.path(), Permissions::from_mode(0o755)).unwrap();
            let dir = DataDir::take(found.path()).unwrap();
            assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, mode, "{file:?}");
        }
    }

    #[test]
    fn data_directory_is_exclusive_to_one_peer() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("a/b");
        let dir = DataDir::take(&path).unwrap();
        let taken = DataDir::take(&path).unwrap_err();
        assert!(matches!(taken, DataDirError::Taken(_, pid) if pid == std::process::id() as i32), "{taken}");

        fs::write(dir.file("identity.key"), "k").unwrap();
        fs::write(dir.file("locks.redb"), "l").unwrap();
        fs::write(dir.file("images"), "i").unwrap();
        let aside = dir.put_aside("abc").unwrap();
        assert!(aside.join("identity.key").exists() && !dir.file("identity.key").exists());
        assert!(aside.join("locks.redb").exists() && !dir.file("locks.redb").exists());
        assert!(dir.file("images").exists());

        // Simulate a crash halfway through archiving.
        fs::write(dir.file("ledger.redb"), "r").unwrap();
        fs::write(dir.file(ARCHIVING_FILE), "abc").unwrap();
        drop(dir);
        // An old process id, which must be overwritten completely.
        fs::write(path.join(LOCK_FILE), "4194304\n").unwrap();
        let dir = DataDir::take(&path).unwrap();
        assert_eq!(owner(&path).unwrap(), std::process::id() as i32);
        let mut flipped = fs::read(path.join(LOCK_FILE)).unwrap();
        flipped[0] ^= 1;
        fs::write(path.join(LOCK_FILE), flipped).unwrap();
        assert_eq!(owner(&path).unwrap(), std::process::id() as i32, "a flipped bit names no other process");
        assert!(aside.join("ledger.redb").exists() && !dir.file("ledger.redb").exists());
        assert!(!dir.file(ARCHIVING_FILE).exists());

        dir.retire("its records were written by a later life");
        drop(dir);
        let retired = DataDir::take(&path).unwrap_err();
        assert!(retired.to_string().contains("a later life"), "{retired}");
        fs::write(path.join(RETIRED_FILE), [0xff]).unwrap();
        assert!(matches!(DataDir::take(&path), Err(DataDirError::Retired(..))), "a damaged reason retires it too");
    }
}

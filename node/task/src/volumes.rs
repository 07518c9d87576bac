//! Stores this machine's named volumes, each in `DATA/volumes/ID`.
//!
//! | Entry | Purpose |
//! |---|---|
//! | `data` | The content that tasks see |
//! | `name` | The volume's name, for administrators |
//! | `stamp` | Identifies `data`; see [`presence`](crate::presence) |
//! | `lock`, `starting`, `restore.lock` | Locks for using, preparing and restoring or moving the volume |
//! | `filling`, `restoring` | New content that replaces `data` once it is complete |
//! | `vacated-N` | Stands in for the `data` that the restore of a block volume has deleted to make room |
//! | `arriving` | The incomplete copy of a volume that is moving to this machine. It becomes `data` |
//! | `snapshots` | The snapshots of a plain volume |
//! | `leaving` | Marks a deletion in progress |
//!
//! Cleanup deletes a volume's data only if it has the `leaving` mark and the ledger no longer has the volume.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use rialto_data::base::ids::VolumeId;
use rialto_data::model::namespace::{cli_for, namespace_fault, unqualify};
use rialto_data::model::volume::whole_name_fault;
use rialto_node_base::reserve;
use rialto_node_base::sys::tree_size::tree_size;

use super::block;
use super::mounts::clear;
use super::presence::lock_marks;
use super::snapshots;

/// The `rialtod enter` flag that replaces the task directory. The volume's directory, the task that uses it, the
/// bytes by which a restore may grow it, and the number of a block volume's snapshot with the present data follow. The
/// last three may be empty.
pub const VOLUME_FLAG: &str = "--volume";
/// Like [`VOLUME_FLAG`], for a session that can only read. The snapshot's directory follows.
pub const SNAPSHOT_FLAG: &str = "--snapshot";
/// The store's directory in the data directory.
pub(crate) const VOLUMES: &str = "volumes";
/// A directory gets this prefix before it is deleted, so that a crash cannot leave a partial volume.
pub(crate) const GOING: &str = "going-";
/// The deletion mark. It is written first; then the ledger record is removed, and then the directory.
pub(crate) const LEAVING: &str = "leaving";
/// The directory that tasks see.
pub const DATA: &str = "data";
/// Holds the new content during a restore, and the old content after the swap.
pub const RESTORING: &str = "restoring";
/// Holds the copy of a volume until its move has verified it.
pub const ARRIVING: &str = "arriving";
/// How often and how long a deletion waits for a move's last pass to end. A broken link ends that within a minute.
const DISCARD_TRIES: u32 = 600;
const DISCARD_PAUSE: Duration = Duration::from_millis(100);

/// The directory `DATA/volumes`.
#[derive(Clone, Debug)]
pub struct VolumeStore(pub(crate) PathBuf);

impl VolumeStore {
    /// Opens the store, creating its directory if necessary.
    pub fn open(data: &Path) -> io::Result<Self> {
        let dir = data.join(VOLUMES);
        fs::DirBuilder::new().recursive(true).mode(0o711).create(&dir)?;
        Ok(Self(dir))
    }

    /// Completes the work of an interrupted run: deletes marked volumes that the ledger no longer has, and the remains
    /// of restores. Logs the unmarked volumes that the ledger does not have. May take long.
    ///
    /// It calls `known` after listing the directory, so that a volume created in between is not mistaken for a deleted
    /// one.
    pub fn sweep(&self, known: impl FnOnce() -> Option<BTreeSet<VolumeId>>) -> io::Result<()> {
        let names: Vec<String> =
            fs::read_dir(&self.0)?.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        let Some(known) = known() else { return Ok(()) };
        let mut last = Ok(());
        for name in names {
            let path = self.0.join(&name);
            let done = match VolumeId::from_hex(&name) {
                _ if name.starts_with(GOING) => snapshots::remove_volume(&path),
                Some(id) if self.is_block(id) => Ok(()),
                Some(id) if path.join(LEAVING).exists() => match known.contains(&id) {
                    true => self.mark(id, false),
                    false => self.remove(id),
                },
                Some(id) => {
                    if let Some(warning) = self.unrecorded_warning(id, &known) {
                        tracing::warn!("{warning}");
                    }
                    settle(&path).and(snapshots::settle(&path))
                }
                None => Ok(()),
            };
            let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
            last = last.and(done.map_err(with_path));
        }
        last
    }

    /// Returns a warning for each volume in a data directory that the ledger does not have. Like [`Self::sweep`], it
    /// calls `known` after listing the directory.
    pub fn unrecorded(data: &Path, known: impl FnOnce() -> Option<BTreeSet<VolumeId>>) -> Vec<String> {
        let store = Self(data.join(VOLUMES));
        let entries = fs::read_dir(&store.0).into_iter().flatten().flatten();
        let ids: BTreeSet<VolumeId> =
            entries.filter_map(|entry| VolumeId::from_hex(entry.file_name().to_str()?)).collect();
        if ids.is_empty() {
            return Vec::new();
        }
        let Some(known) = known() else { return Vec::new() };
        ids.into_iter().filter_map(|id| store.unrecorded_warning(id, &known)).collect()
    }

    /// Names the directory and the remedy if a volume has data but no record, as after a repair of the ledger.
    fn unrecorded_warning(&self, id: VolumeId, known: &BTreeSet<VolumeId>) -> Option<String> {
        let dir = self.dir(id);
        if known.contains(&id) || self.is_block(id) || dir.join(LEAVING).exists() || !self.data(id).is_dir() {
            return None;
        }
        let stored = fs::read_to_string(dir.join("name")).unwrap_or_default();
        let (namespace, name) = unqualify(stored.trim_end());
        let is_valid = namespace_fault(namespace).or_else(|| whole_name_fault(name)).is_none();
        let (cli, name) = if is_valid { (cli_for(namespace), name) } else { ("rialto".into(), "NAME") };
        let dir = dir.display();
        Some(format!(
            "{dir} holds data of volume {name}, but the ledger has no record of it, so new tasks do not get that data. \
             If this remains when all machines are up, stop the volume's tasks and run `tar -C {dir}/{DATA} --xattrs \
             --numeric-owner -c . | {cli} volume restore {name}`. Delete the directory when you no longer need it"
        ))
    }

    pub(crate) fn dir(&self, id: VolumeId) -> PathBuf {
        self.0.join(id.hex())
    }

    /// The name of a volume's directory during its deletion.
    pub(crate) fn going(&self, id: VolumeId) -> PathBuf {
        self.0.join(format!("{GOING}{}", id.hex()))
    }

    /// Returns the directory that contains the volume's `data`, which is created if it never existed. Missing data stays
    /// missing until a restore has replaced it.
    pub fn around(&self, id: VolumeId, name: &str) -> io::Result<PathBuf> {
        if self.is_missing(id) {
            return self.make_empty(id, name);
        }
        self.make(id, name).map(|_| self.dir(id))
    }

    /// The namespace of a volume that has a directory, and otherwise the default one.
    pub fn namespace_of(&self, id: VolumeId) -> String {
        let stored = (!self.is_block(id)).then(|| fs::read_to_string(self.dir(id).join("name")).ok());
        unqualify(stored.flatten().unwrap_or_default().trim_end()).0.into()
    }

    /// Sets or clears the deletion mark.
    pub fn mark(&self, id: VolumeId, leaving: bool) -> io::Result<()> {
        if self.is_block(id) {
            return Ok(());
        }
        let (mark, _marking) = (self.dir(id).join(LEAVING), lock_marks());
        reserve::for_deletion(self.0.parent().unwrap_or(&self.0), || self.set_removed(id, leaving))?;
        match leaving {
            // The volume was never used, so there is nothing to delete.
            true if !self.dir(id).is_dir() => Ok(()),
            true => reserve::for_deletion(&self.0, || fs::File::create(&mark)?.sync_all()),
            false => clear(&mark),
        }
    }

    /// Returns the directory that tasks see.
    pub fn data(&self, id: VolumeId) -> PathBuf {
        self.dir(id).join(DATA)
    }

    /// Returns the volume's `data` directory, which is created if it never existed. Fails if it is missing.
    pub fn make(&self, id: VolumeId, name: &str) -> io::Result<PathBuf> {
        self.require(id, name)?;
        let data = self.data(id);
        if !self.is_block(id) && !data.is_dir() {
            self.make_empty(id, name)?;
            fs::DirBuilder::new().recursive(true).mode(0o755).create(&data)?;
        }
        self.hold(id).map(|()| data)
    }

    /// Creates the volume's directory without `data`, and returns it.
    pub fn make_empty(&self, id: VolumeId, name: &str) -> io::Result<PathBuf> {
        let dir = self.dir(id);
        if self.is_block(id) {
            return block::require_mount(&dir).map(|()| dir);
        }
        fs::DirBuilder::new().recursive(true).mode(0o711).create(&dir)?;
        fs::write(dir.join("name"), format!("{name}\n")).map(|()| dir)
    }

    /// Deletes a volume or a copy once no pass of a move uses it. `keep_complete` spares a copy that was verified.
    pub fn discard(&self, id: VolumeId, keep_complete: bool) -> io::Result<()> {
        if self.is_block(id) {
            return Ok(());
        }
        for _ in 0..DISCARD_TRIES {
            match lock_restore(&self.dir(id)) {
                Ok(Some(_lock)) if keep_complete && self.data(id).is_dir() => return Ok(()),
                Ok(Some(_lock)) => return self.remove(id),
                Ok(None) => std::thread::sleep(DISCARD_PAUSE),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return self.remove(id),
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other("the volume is still locked"))
    }

    /// Deletes a plain volume and its content.
    pub fn remove(&self, id: VolumeId) -> io::Result<()> {
        if self.is_block(id) {
            return Ok(());
        }
        let going = self.going(id);
        let marking = lock_marks();
        let renamed =
            self.unmark(id).and_then(|()| reserve::for_deletion(&self.0, || fs::rename(self.dir(id), &going)));
        drop(marking);
        match renamed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(()) => reserve::for_deletion(&self.0, || snapshots::remove_volume(&going)),
        }
    }

    /// Returns the volume's disk usage in bytes and its number of files.
    pub fn measure(&self, id: VolumeId) -> io::Result<(u64, u64)> {
        tree_size(&self.data(id)).map(|size| (size.bytes, size.files))
    }
}

/// Deletes the remains of a restore, unless it is still running.
pub(crate) fn settle(volume: &Path) -> io::Result<()> {
    let staging = volume.join(RESTORING);
    if !staging.exists() && !snapshots::has_reserved(volume) {
        return Ok(());
    }
    match lock_restore(volume)? {
        Some(_lock) => snapshots::settle_replaced(volume).and_then(|()| clear(&staging)),
        None => Ok(()),
    }
}

/// Tries to take the restore lock. Returns `None` if another process holds it.
pub fn lock_restore(volume: &Path) -> io::Result<Option<Flock<fs::File>>> {
    block::require_mount(volume)?;
    let lock = fs::File::options().create(true).append(true).open(volume.join("restore.lock"))?;
    match Flock::lock(lock, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_made_measured_and_deleted() {
        let data = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(data.path()).unwrap();
        let id = VolumeId([7; 16]);
        let made = store.make(id, "shop/data").unwrap();
        fs::write(made.join("a"), vec![1; 10_000]).unwrap();
        assert_eq!(store.make(id, "shop/data").unwrap(), made);
        let (bytes, files) = store.measure(id).unwrap();
        assert!(bytes >= 10_000 && files == 1, "{bytes} {files}");
        store.remove(id).unwrap();
        store.remove(id).unwrap();
        assert!(!made.exists());
    }

    #[test]
    fn a_sweep_deletes_crash_leftovers_and_keeps_other_data() {
        let data = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(data.path()).unwrap();
        let [kept, lost, taken_back, halfway] = [1, 2, 3, 4].map(|byte| VolumeId([byte; 16]));
        for id in [kept, lost, taken_back, halfway] {
            fs::write(store.make(id, "shop/data").unwrap().join("a"), "1").unwrap();
        }
        fs::create_dir_all(data.path().join("volumes").join(format!("{GOING}x/y"))).unwrap();
        // The daemon died before or after the ledger record was removed.
        store.mark(lost, true).unwrap();
        store.mark(taken_back, true).unwrap();
        fs::create_dir_all(store.dir(halfway).join(RESTORING).join("half")).unwrap();
        store.mark(VolumeId([9; 16]), true).unwrap();
        let known = || Some(BTreeSet::from([taken_back, halfway]));
        let going_on = lock_restore(&store.dir(halfway)).unwrap();
        store.sweep(known).unwrap();
        assert!(store.dir(halfway).join(RESTORING).exists(), "a restore is running");
        drop(going_on);
        store.sweep(known).unwrap();
        // An unmarked volume without a record keeps its data, because the ledger may have been lost.
        for (id, stays) in [(kept, true), (lost, false), (taken_back, true), (halfway, true)] {
            assert_eq!(store.data(id).join("a").exists(), stays, "{id:?}");
        }
        assert!(!store.dir(taken_back).join(LEAVING).exists() && !store.dir(halfway).join(RESTORING).exists());
        assert_eq!(fs::read_dir(data.path().join("volumes")).unwrap().count(), 3);
        store.mark(lost, true).unwrap();
        store.sweep(|| None).unwrap();
    }

    #[test]
    fn a_deletion_is_charged_to_the_namespace_of_its_volume() {
        let data = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(data.path()).unwrap();
        let ids = [1, 2, 3].map(|byte| VolumeId([byte; 16]));
        store.make(ids[0], &rialto_data::model::namespace::qualify("team", "shop/data")).unwrap();
        store.make(ids[1], "shop/data").unwrap();
        assert_eq!(ids.map(|id| store.namespace_of(id)), ["team", "default", "default"]);
    }
}

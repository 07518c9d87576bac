//! Tells a volume that was never used from one whose data is missing.
//!
//! | File | Meaning |
//! |---|---|
//! | `DATA/volume-marks/ID` | The mark: the volume has had a directory. It is not on the volumes' disk, and holds a copy of the volume's record |
//! | `DATA/volume-marks/ID.removed` | The mark of a volume whose removal has begun. It stays if the data was missing |
//! | `DATA/volumes/ID/stamp` | Identifies the directory `data`, which tells an empty volume from an empty replacement |
//!
//! # Invariants
//!
//! - A volume's directory is created once. Its mark, on the data directory's own disk, is durable before a task starts.
//!   The brain gets the first scan of the disks before it starts a task.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use rialto_data::base::ids::VolumeId;
use rialto_data::model::Volume;
use rialto_data::model::namespace::unqualify;
use rialto_data::model::volume_scan::VolumeScan;
use rialto_storage::atomic_file::{self, Durability, sync_parent};
use rialto_storage::{state_file, unless_absent};

use crate::block;
use crate::mounts::clear;
use crate::volumes::{DATA, LEAVING, VolumeStore};

const MARKS: &str = "volume-marks";
const STAMP: &str = "stamp";
const REMOVED: &str = "removed";

/// Serializes the daemon's changes to marks, so that a scan does not mark a volume that is being removed.
pub(crate) fn lock_marks() -> MutexGuard<'static, ()> {
    static MARKING: Mutex<()> = Mutex::new(());
    MARKING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether a volume's directory has its data. Any `data` with files counts, so that an administrator can put a copy there.
pub fn is_intact(volume: &Path) -> bool {
    let Ok(entries) = fs::read_dir(volume.join(DATA)) else { return false };
    if block::is_block(volume) || entries.flatten().any(|entry| entry.file_name() != "lost+found") {
        return true;
    }
    let (Ok(stamp), Ok(own)) = (fs::read_to_string(volume.join(STAMP)), identity(volume)) else { return false };
    // If the stamp names another volume directory, it was copied together with `data`.
    let is_copy = stamp.lines().next() != Some(own.as_str());
    is_copy || identity(&volume.join(DATA)).is_ok_and(|data| stamp.lines().any(|line| line == data))
}

/// Accepts the directory `next` as the volume's data, even if it is empty. Call it before `next` replaces `data`.
pub fn accept(volume: &Path, next: &Path) -> io::Result<()> {
    let data = volume.join(DATA);
    let current = (next != data && is_intact(volume)).then_some(data.as_path());
    let lines: io::Result<Vec<String>> = [volume, next].into_iter().chain(current).map(identity).collect();
    replace(&volume.join(STAMP), lines?.join("\n").as_bytes())
}

/// Whether a directory is a named volume that has been in use.
pub(crate) fn has_stamp(volume: &Path) -> bool {
    volume.join(STAMP).exists()
}

/// Identifies a directory across renames and reboots.
pub(crate) fn identity(dir: &Path) -> io::Result<String> {
    let found = fs::metadata(dir)?;
    let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(format!("{} {}", found.ino(), created.as_nanos()))
}

/// Writes a file atomically and durably.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension(format!("new-{}", std::process::id()));
    atomic_file::replace(path, &temporary, bytes, Durability::Durable)
}

/// The volume IDs among the names in a directory.
pub(crate) fn ids_in(dir: &Path) -> BTreeSet<VolumeId> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| VolumeId::from_hex(entry.file_name().to_str()?)).collect()
}

impl VolumeStore {
    fn marks(&self) -> PathBuf {
        self.0.with_file_name(MARKS)
    }

    fn mark_of(&self, id: VolumeId) -> PathBuf {
        self.marks().join(id.hex())
    }

    fn is_removed(&self, id: VolumeId) -> bool {
        self.mark_of(id).with_extension(REMOVED).exists()
    }

    fn is_marked(&self, id: VolumeId) -> bool {
        self.mark_of(id).exists() || self.is_removed(id)
    }

    /// Whether the volume has had a directory, and has none or an empty replacement now.
    pub fn is_missing(&self, id: VolumeId) -> bool {
        self.is_marked(id) && !self.is_block(id) && !is_intact(&self.dir(id))
    }

    /// Fails if the data of the volume with this stored name is missing.
    pub fn require(&self, id: VolumeId, name: &str) -> io::Result<()> {
        let missing = || io::Error::other(format!("the data of volume {} is missing", unqualify(name).1));
        if self.is_missing(id) { Err(missing()) } else { block::require_mount(&self.dir(id)) }
    }

    /// Marks a volume that has its data, so that it is never created again.
    pub fn hold(&self, id: VolumeId) -> io::Result<()> {
        let _marking = lock_marks();
        if self.is_marked(id) || self.is_block(id) {
            Ok(())
        } else {
            self.stamp(id).and_then(|()| self.write_mark(id, None))
        }
    }

    /// Makes the stamp name the current directories.
    fn stamp(&self, id: VolumeId) -> io::Result<()> {
        let (dir, data) = (self.dir(id), self.data(id));
        let stamp = fs::read_to_string(dir.join(STAMP)).unwrap_or_default();
        let (own, inner) = (identity(&dir)?, identity(&data)?);
        if stamp.lines().next() == Some(own.as_str()) && stamp.lines().any(|line| line == inner) {
            return Ok(());
        }
        // A mark must not outlive its directory in a power loss.
        accept(&dir, &data).and_then(|()| sync_parent(&dir))
    }

    fn write_mark(&self, id: VolumeId, record: Option<&Volume>) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.marks())?;
        replace(&self.mark_of(id), &state_file::with_checksum(serde_json::to_vec(&record)?))
    }

    fn marked_record(&self, id: VolumeId) -> Option<Volume> {
        let (bytes, _) = state_file::inspect(&self.mark_of(id)).ok()?;
        serde_json::from_slice::<Option<Volume>>(&bytes).ok()?.filter(|record| record.id == id)
    }

    /// Notes that a volume is about to be removed, or takes that back. It needs no disk space.
    pub(crate) fn set_removed(&self, id: VolumeId, is_removed: bool) -> io::Result<()> {
        let (kept, removed) = (self.mark_of(id), self.mark_of(id).with_extension(REMOVED));
        unless_absent(if is_removed { fs::rename(kept, removed) } else { fs::rename(removed, kept) })
    }

    /// Drops the mark of a volume that is being deleted. If the data is missing, the mark stays as that of a removed
    /// volume, so that the volume does not return with its disk. The caller must hold [`lock_marks`].
    pub(crate) fn unmark(&self, id: VolumeId) -> io::Result<()> {
        self.set_removed(id, true)?;
        if self.is_missing(id) { Ok(()) } else { clear(&self.mark_of(id).with_extension(REMOVED)) }
    }

    /// Whether the data directory is new, or only an older version has used it.
    pub fn lacks_marks(&self) -> bool {
        !self.marks().exists()
    }

    /// Creates the first marks: for the directories that exist, and for the `used` volumes, which should have one.
    pub fn create_marks(&self, used: &BTreeSet<VolumeId>) -> io::Result<()> {
        let draft = self.marks().with_extension("new");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&draft)?;
        for id in ids_in(&self.0).into_iter().filter(|id| !self.is_block(*id) && self.data(*id).is_dir()) {
            self.stamp(id)?;
        }
        for id in used.iter().filter(|id| !self.is_block(**id)) {
            File::create(draft.join(id.hex()))?;
        }
        File::open(&draft)?.sync_all()?;
        fs::rename(draft, self.marks())?;
        sync_parent(&self.marks())
    }

    /// Compares the disk with this machine's records, which must have been read before. It also marks the recorded
    /// volumes that have their data.
    pub fn scan(&self, recorded: &[Volume]) -> VolumeScan {
        let mut scan = VolumeScan::default();
        for volume in recorded.iter().filter(|volume| !self.is_block(volume.id)) {
            let (id, _marking) = (volume.id, lock_marks());
            if self.is_missing(id) {
                scan.missing.insert(id);
            } else if !self.data(id).is_dir() {
                continue;
            }
            if let Err(error) = self.refresh(volume, !scan.missing.contains(&id)) {
                // The next scan tries again.
                tracing::debug!(%id, %error, "cannot mark a volume");
            }
        }
        let mut others = ids_in(&self.0);
        others.extend(ids_in(&self.marks()));
        for volume in recorded {
            others.remove(&volume.id);
        }
        scan.stray_copies = self.copies();
        scan.stray_copies.retain(|id| recorded.iter().all(|volume| volume.id != *id));
        for id in others.into_iter().filter(|id| !self.is_block(*id)) {
            let (dir, _marking) = (self.dir(id), lock_marks());
            if self.is_removed(id) || dir.join(LEAVING).exists() {
                continue;
            }
            if let Some(record) = self.marked_record(id) {
                scan.missing.extend(self.is_missing(id).then_some(id));
                scan.forgotten.push(record);
            } else if has_stamp(&dir) && is_intact(&dir) {
                scan.unknown.extend(fs::read_to_string(dir.join("name")).ok().map(|name| (id, name.trim_end().into())));
            }
        }
        let created = |id: VolumeId| fs::metadata(self.dir(id).join("name")).and_then(|name| name.modified()).ok();
        scan.unknown.sort_by_cached_key(|(id, _)| Reverse(created(*id)));
        scan
    }

    /// Brings the stamp, the name and the mark of a recorded volume up to date.
    fn refresh(&self, volume: &Volume, has_data: bool) -> io::Result<()> {
        if has_data {
            self.stamp(volume.id)?;
        }
        if self.is_removed(volume.id) || self.marked_record(volume.id).as_ref() == Some(volume) {
            return Ok(());
        }
        let (file, name) = (self.dir(volume.id).join("name"), format!("{}\n", volume.name));
        if has_data && fs::read_to_string(&file).ok().as_ref() != Some(&name) {
            replace(&file, name.as_bytes())?;
        }
        self.write_mark(volume.id, Some(volume))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: VolumeId = VolumeId([7; 16]);
    const NAME: &str = "shop/data";

    fn record(id: VolumeId) -> Volume {
        Volume { id, name: NAME.into(), made_at: 5, given_up: false }
    }

    /// A store whose only volume has one file.
    fn with_data() -> (tempfile::TempDir, VolumeStore) {
        let data = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(data.path()).unwrap();
        fs::write(store.make(ID, NAME).unwrap().join("rows"), "1").unwrap();
        (data, store)
    }

    #[test]
    fn a_volume_is_missing_while_its_directory_is_gone_or_an_empty_replacement() {
        for depth in 0..3 {
            for is_replaced in [false, true] {
                let (data, store) = with_data();
                let (part, away) =
                    (store.data(ID).ancestors().nth(depth).unwrap().to_owned(), data.path().join("away"));
                fs::rename(&part, &away).unwrap();
                if is_replaced {
                    fs::create_dir_all(store.data(ID).join("lost+found")).unwrap();
                }
                assert_eq!(store.scan(&[record(ID)]).missing, BTreeSet::from([ID]), "{part:?} {is_replaced}");
                assert!(store.make(ID, NAME).is_err() && store.data(ID).exists() == is_replaced);
                clear(&part).unwrap();
                fs::rename(away, part).unwrap();
                assert_eq!(store.scan(&[record(ID)]), VolumeScan::default());
                assert!(store.make(ID, NAME).unwrap().join("rows").exists());
            }
        }
    }

    #[test]
    fn an_empty_volume_and_a_copy_are_not_missing() {
        let (data, store) = with_data();
        fs::remove_file(store.data(ID).join("rows")).unwrap();
        assert!(!store.is_missing(ID), "a task has deleted its files");

        let next = store.dir(ID).join("next");
        fs::create_dir(&next).unwrap();
        accept(&store.dir(ID), &next).unwrap();
        assert!(!store.is_missing(ID), "the old directory counts until it is replaced");
        fs::rename(next, store.data(ID)).unwrap();
        assert!(!store.is_missing(ID), "an empty archive was restored");

        let old = data.path().join("old");
        fs::rename(store.dir(ID), &old).unwrap();
        fs::create_dir_all(store.data(ID)).unwrap();
        fs::copy(old.join(STAMP), store.dir(ID).join(STAMP)).unwrap();
        assert!(!store.is_missing(ID), "the volume was copied to another disk");
        assert!(!store.is_missing(VolumeId([8; 16])), "no task has used it");
    }

    #[test]
    fn a_scan_finds_the_volumes_that_the_ledger_lacks_unless_they_were_removed() {
        let (data, store) = with_data();
        assert_eq!(store.scan(&[]).unknown, [(ID, NAME.to_string())]);
        store.scan(&[record(ID)]);
        assert_eq!(store.scan(&[]).forgotten, [record(ID)]);
        store.mark(ID, true).unwrap();
        assert_eq!(store.scan(&[]), VolumeScan::default());
        store.mark(ID, false).unwrap();

        let away = data.path().join("away");
        fs::rename(store.dir(ID), &away).unwrap();
        let scan = store.scan(&[]);
        assert_eq!((scan.forgotten, scan.missing), (vec![record(ID)], BTreeSet::from([ID])));
        store.mark(ID, true).unwrap();
        store.remove(ID).unwrap();
        fs::rename(away, store.dir(ID)).unwrap();
        assert_eq!(store.scan(&[]), VolumeScan::default(), "the disk returns after the removal");
        store.remove(ID).unwrap();
        assert_eq!(fs::read_dir(store.marks()).unwrap().count(), 0);
    }

    #[test]
    fn the_volumes_of_an_older_version_get_marks() {
        let data = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(data.path()).unwrap();
        let [empty, unmounted, unused] = [1, 2, 3].map(|byte| VolumeId([byte; 16]));
        fs::create_dir_all(store.data(empty)).unwrap();
        assert!(store.lacks_marks());
        store.create_marks(&[empty, unmounted].into()).unwrap();
        assert!(!store.lacks_marks());
        assert_eq!(store.scan(&[empty, unmounted, unused].map(record)).missing, BTreeSet::from([unmounted]));
        assert!(store.make(empty, NAME).is_ok() && store.make(unused, NAME).is_ok());
    }
}

//! Tells the directory of a block volume from that of a plain one.
//!
//! The process of a block volume's primary copy mounts it at `DATA/volumes/ID`, and owns that mount point. Its root has
//! the entries of a plain volume's directory. The store neither creates, marks nor deletes it. A write to the volume
//! can wait for other machines, so the store's scans do not look inside.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rialto_data::base::ids::VolumeId;

use crate::presence::ids_in;
use crate::volumes::VolumeStore;

/// The directory of the copies' files in `DATA/volumes`, and that of their marks in `DATA`.
const COPIES: &str = "copies";
const COPY_MARKS: &str = "copy-marks";
/// The file of a copy that is created last and deleted first.
const COPY_METADATA: &str = "metadata";

/// Whether this machine has a copy of the volume with this directory, or should have one.
pub fn is_block(volume: &Path) -> bool {
    let (Some(store), Some(id)) = (volume.parent(), volume.file_name()) else { return false };
    store.join(COPIES).join(id).exists() || store.with_file_name(COPY_MARKS).join(id).exists()
}

/// Fails for a block volume that is not mounted. Does not wait for the volume.
pub fn require_mount(volume: &Path) -> io::Result<()> {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    if !is_block(volume) || device(volume).is_some_and(|own| Some(own) != volume.parent().and_then(device)) {
        return Ok(());
    }
    Err(io::Error::other("the volume is not mounted on this machine; see its state with `rialto volume ls`"))
}

impl VolumeStore {
    /// Whether this machine has a copy of the volume, or should have one.
    pub fn is_block(&self, id: VolumeId) -> bool {
        is_block(&self.dir(id))
    }

    /// The block volumes of which the disk has the files of a copy.
    pub(crate) fn copies(&self) -> BTreeSet<VolumeId> {
        let dir = self.0.join(COPIES);
        ids_in(&dir).into_iter().filter(|id| dir.join(id.hex()).join(COPY_METADATA).exists()).collect()
    }
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Volume;
    use rialto_data::model::volume_scan::VolumeScan;

    use super::*;

    #[test]
    fn a_copy_without_a_record_is_stray() {
        let (data, id) = (tempfile::tempdir().unwrap(), VolumeId([7; 16]));
        let store = VolumeStore::open(data.path()).unwrap();
        let dir = data.path().join("volumes/copies").join(id.hex());
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(COPY_METADATA), "").unwrap();
        assert_eq!(store.scan(&[]).stray_copies, [id].into());
        let record = Volume { id, name: "shop/data".into(), made_at: 5, given_up: false };
        assert_eq!(store.scan(&[record]), VolumeScan::default());
    }

    #[test]
    fn the_store_leaves_the_mount_point_of_a_block_volume_alone() {
        for (place, has_mount_point) in [("volumes/copies", false), ("volumes/copies", true), ("copy-marks", true)] {
            let (data, id, name) = (tempfile::tempdir().unwrap(), VolumeId([7; 16]), "shop/data");
            let store = VolumeStore::open(data.path()).unwrap();
            fs::create_dir_all(data.path().join(place).join(id.hex())).unwrap();
            if has_mount_point {
                fs::create_dir(store.dir(id)).unwrap();
            }
            for refused in [store.make(id, name), store.make_empty(id, name), store.around(id, name)] {
                assert!(refused.unwrap_err().to_string().contains("not mounted"));
            }
            store.create_marks(&[id].into()).unwrap();
            let record = Volume { id, name: name.into(), made_at: 5, given_up: false };
            assert_eq!(store.scan(&[record]), VolumeScan::default());
            assert_eq!(store.scan(&[]), VolumeScan::default());
            store.mark(id, true).unwrap();
            store.sweep(|| Some(BTreeSet::new())).unwrap();
            store.discard(id, false).unwrap();
            store.remove(id).unwrap();
            assert_eq!(fs::read_dir(store.dir(id)).map(Iterator::count).ok(), has_mount_point.then_some(0));
            assert!(store.is_block(id));
        }
    }
}

//! The state of a block volume whose restore has deleted the old data to make room for the new.
//!
//! The restore renames `data` to `vacated-N` in the volume's root, and empties that directory. N is the number of a
//! snapshot with the old data. The rename needs no free space, and no version starts a task on a volume without `data`.
//! The restore commits by renaming the new data to `data`, which makes the mark meaningless. If it ends before that, the
//! process of the volume's primary returns the volume to the snapshot.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::sys::remove_tree::remove_tree;

const DATA: &str = "data";
const MARK: &str = "vacated-";

/// The marks in a volume's root, each with the number of its snapshot.
fn marks(root: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut marks = Vec::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        if let Some(snapshot) = name.to_str().and_then(|name| name.strip_prefix(MARK)?.parse().ok()) {
            marks.push((snapshot, entry.path()));
        }
    }
    Ok(marks)
}

/// Deletes the data of a volume, which `snapshot` must have. The caller must hold the volume exclusively.
pub fn vacate(root: &Path, snapshot: u64) -> io::Result<()> {
    if !fs::exists(root.join(DATA))? {
        return Ok(());
    }
    clear_marks(root)?;

    let mark = root.join(format!("{MARK}{snapshot}"));
    fs::rename(root.join(DATA), &mark)?;
    File::open(root)?.sync_all()?;

    for entry in fs::read_dir(&mark)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Deletes the marks of a volume that has its data.
pub fn clear_marks(root: &Path) -> io::Result<()> {
    marks(root)?.iter().try_for_each(|(_, mark)| remove_tree(mark))
}

/// The snapshot that has a volume's data, if the volume itself has none.
pub fn snapshot_of(root: &Path) -> io::Result<Option<u64>> {
    if fs::exists(root.join(DATA))? {
        return Ok(None);
    }
    Ok(marks(root)?.into_iter().map(|(snapshot, _)| snapshot).max())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_names_its_snapshot_only_while_it_has_no_data() {
        let volume = tempfile::tempdir().unwrap();
        let root = volume.path();
        fs::create_dir_all(root.join("data/directory/inner")).unwrap();
        fs::write(root.join("data/file"), "old").unwrap();
        fs::create_dir(root.join("vacated-9")).unwrap();
        assert_eq!(snapshot_of(root).unwrap(), None, "a crash after the commit leaves a mark");

        vacate(root, 7).unwrap();
        assert_eq!(snapshot_of(root).unwrap(), Some(7));
        assert_eq!(fs::read_dir(root.join("vacated-7")).unwrap().count(), 0);

        vacate(root, 8).unwrap();
        assert_eq!(snapshot_of(root).unwrap(), Some(7), "a second restore keeps the way back");

        fs::create_dir(root.join(DATA)).unwrap();
        assert_eq!(snapshot_of(root).unwrap(), None);
    }
}

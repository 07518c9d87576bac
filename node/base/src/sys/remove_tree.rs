//! Deletes directory trees of any depth, such as those written by tasks or unpacked from archives.
//!
//! The standard library uses one stack frame and one descriptor per level, and a task can nest tens of thousands of
//! directories. This module instead moves each subdirectory up to the top level before deleting it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rialto_storage::unless_absent;

use super::descriptor::{open_dir, path_of};

/// How often to retry when another process adds an entry just before a directory is removed. This amounts to seconds of
/// work.
const REFILLED_MAX: usize = 100_000;

/// Deletes a directory and its contents. It follows no symlink, even one that is created meanwhile.
/// Entries may vanish, because another thread may be deleting the same tree.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let top = open_dir(path)?;
    let (mut number, mut refilled) = (0_u64, 0);
    let mut is_empty = false;
    while !is_empty {
        is_empty = true;
        for entry in fs::read_dir(path_of(&top))? {
            is_empty = false;
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                unless_absent(fs::remove_file(entry.path()))?;
                continue;
            }
            let dir = match open_dir(&entry.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            for below in fs::read_dir(path_of(&dir))? {
                let below = below?;
                if below.file_type()?.is_dir() {
                    match fs::rename(below.path(), free_name(&top, &mut number)) {
                        // A full disk has no space for new names. Deleted space becomes free once the journal is
                        // written.
                        Err(error) if error.kind() == io::ErrorKind::StorageFull && refilled < REFILLED_MAX => {
                            refilled += REFILLED_MAX / 1_000;
                            top.sync_all()?;
                            break;
                        }
                        moved => unless_absent(moved)?,
                    }
                } else {
                    unless_absent(fs::remove_file(below.path()))?;
                }
            }
            match fs::remove_dir(entry.path()) {
                // A concurrent deletion of this directory moves deeper entries up into it. The next pass finds them.
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty && refilled < REFILLED_MAX => {
                    refilled += 1;
                }
                removed => unless_absent(removed)?,
            }
        }
    }
    unless_absent(fs::remove_dir(path))
}

fn free_name(top: &File, number: &mut u64) -> PathBuf {
    loop {
        *number += 1;
        let name = path_of(top).join(format!(".{number}"));
        if fs::symlink_metadata(&name).is_err() {
            return name;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_added_during_the_deletion_are_deleted_too() {
        let around = tempfile::tempdir().unwrap();
        let (top, inner) = (around.path().join("top"), around.path().join("top/inner"));
        for _ in 0..10 {
            fs::create_dir_all(&inner).unwrap();
            std::thread::scope(|scope| {
                let removal = scope.spawn(|| remove_tree(&top));
                // Add entries until the directory is gone.
                let _ = (0..2_000).try_for_each(|number| fs::create_dir(inner.join(number.to_string())));
                removal.join().unwrap().unwrap();
            });
            assert!(!top.exists());
        }
    }

    #[test]
    fn a_deep_tree_is_deleted_without_following_symlinks() {
        let around = tempfile::tempdir().unwrap();
        let (top, other) = (around.path().join("top"), around.path().join("other"));
        fs::create_dir(&top).unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join("kept"), "").unwrap();
        fs::create_dir(top.join(".1")).unwrap();
        fs::write(top.join(".1/file"), "").unwrap();
        let mut at = open_dir(&top).unwrap();
        for _ in 0..20_000 {
            fs::create_dir(path_of(&at).join("d")).unwrap();
            at = open_dir(&path_of(&at).join("d")).unwrap();
        }
        std::os::unix::fs::symlink(&other, path_of(&at).join("link")).unwrap();
        drop(at);
        remove_tree(&top).unwrap();
        assert!(!top.exists() && other.join("kept").exists());
    }
}

//! Measures directory trees of any depth while tasks change them.
//!
//! A path is limited to 4,096 bytes, and a task can replace a directory with a symlink at any time. The walk therefore
//! moves by descriptors. It keeps those of the upper levels open, and returns from deeper ones through `..`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::descriptor::{open_dir, path_of};

/// The number of levels whose directories stay open.
const OPEN_LEVELS: usize = 32;

/// The contents of a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TreeSize {
    /// The allocated disk space. Holes do not count, and a file with several links counts once.
    pub bytes: u64,
    /// The entries that are not directories.
    pub files: u64,
}

/// A directory above the current one.
struct Level {
    /// `None` below [`OPEN_LEVELS`].
    dir: Option<File>,
    inode: u64,
    /// The subdirectories that are still to be measured.
    left: Vec<OsString>,
}

/// Measures a directory. It follows no symlink, enters no other file system, and skips what disappears meanwhile.
pub fn tree_size(path: &Path) -> io::Result<TreeSize> {
    let mut dir = open_dir(path)?;
    let mut walk = Walk { device: dir.metadata()?.dev(), ..Walk::default() };
    let (mut left, mut above) = (walk.list(&dir), Vec::<Level>::new());
    loop {
        if let Some(name) = left.pop() {
            let Ok(below) = open_dir(&path_of(&dir).join(name)) else { continue };
            let (inode, parent) = (dir.metadata()?.ino(), std::mem::replace(&mut dir, below));
            let left = std::mem::replace(&mut left, walk.list(&dir));
            above.push(Level { dir: (above.len() < OPEN_LEVELS).then_some(parent), inode, left });
            continue;
        }
        // If the directory was moved, its parent is lost, and the walk resumes at the first level that is open.
        let parent = |inode: u64| {
            open_dir(&path_of(&dir).join("..")).ok().filter(|up| up.metadata().is_ok_and(|found| found.ino() == inode))
        };
        let resumed = std::iter::from_fn(|| above.pop())
            .find_map(|level| Some((level.dir.or_else(|| parent(level.inode))?, level.left)));
        match resumed {
            Some(level) => (dir, left) = level,
            None => return Ok(walk.size),
        }
    }
}

#[derive(Default)]
struct Walk {
    device: u64,
    size: TreeSize,
    /// The inodes of the files with several links that have been counted.
    linked: BTreeSet<u64>,
}

impl Walk {
    /// Counts the entries of a directory, and returns the names of its subdirectories.
    fn list(&mut self, dir: &File) -> Vec<OsString> {
        let mut below = Vec::new();
        for entry in fs::read_dir(path_of(dir)).into_iter().flatten().map_while(Result::ok) {
            let Ok(found) = entry.metadata() else { continue };
            if found.is_dir() || found.nlink() == 1 || self.linked.insert(found.ino()) {
                self.size.bytes += found.blocks() * 512;
            }
            match found.is_dir() {
                true => below.extend((found.dev() == self.device).then(|| entry.file_name())),
                false => self.size.files += 1,
            }
        }
        below
    }
}

#[cfg(test)]
mod tests {
    use super::super::remove_tree::remove_tree;
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes a MiB that no file system can compress.
    fn write_noise(path: &Path) {
        let mut noise = vec![0; MIB as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        fs::write(path, noise).unwrap();
        File::open(path).unwrap().sync_all().unwrap();
    }

    #[test]
    fn links_and_holes_take_no_space() {
        let (top, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write_noise(&top.path().join("file"));
        write_noise(&outside.path().join("file"));
        fs::hard_link(top.path().join("file"), top.path().join("again")).unwrap();
        std::os::unix::fs::symlink(outside.path(), top.path().join("link")).unwrap();
        File::create(top.path().join("sparse")).unwrap().set_len(100 * MIB).unwrap();
        let size = tree_size(top.path()).unwrap();
        assert_eq!((size.bytes / MIB, size.files), (1, 4));
    }

    #[test]
    fn files_beyond_the_longest_path_are_found() {
        let around = tempfile::tempdir().unwrap();
        let top = around.path().join("top");
        fs::create_dir(&top).unwrap();
        let (mut at, name) = (open_dir(&top).unwrap(), "d".repeat(100));
        for _ in 0..100 {
            for sibling in ["a", "z"].map(|sibling| path_of(&at).join(sibling)) {
                fs::create_dir(&sibling).unwrap();
                fs::write(sibling.join("file"), "").unwrap();
            }
            fs::create_dir(path_of(&at).join(&name)).unwrap();
            at = open_dir(&path_of(&at).join(&name)).unwrap();
        }
        write_noise(&path_of(&at).join("file"));
        let size = tree_size(&top).unwrap();
        assert!(size.bytes >= MIB && size.files == 201, "{size:?}");
        remove_tree(&top).unwrap();
    }
}

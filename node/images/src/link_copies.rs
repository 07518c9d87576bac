//! Copies the files of lower layers that a layer's hard links point to, as overlayfs does for a new link.
//!
//! A link to the file itself would change its link count, and could change its time, in every image that has the lower
//! layer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::libc;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use rialto_node_base::sys::xattr;

use super::{ImageError, lower_links};

/// The copies for one layer. They wait in a directory beside the layer's, which the caller deletes.
pub struct LinkCopies<'a> {
    root: &'a Path,
    /// The lower layers, lowest first.
    below: &'a [PathBuf],
    /// The directory of each copy, by the path of the original in the image.
    dirs: RefCell<BTreeMap<PathBuf, PathBuf>>,
}

impl<'a> LinkCopies<'a> {
    pub fn new(root: &'a Path, below: &'a [PathBuf]) -> Self {
        Self { root, below, dirs: RefCell::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.dirs.borrow().is_empty()
    }

    /// Returns the directory that holds the copy of `target`, or `None` if the lower layers do not show that path.
    /// `admit` gets the size of a new copy.
    pub fn parent_of(&self, target: &Path, admit: impl FnOnce(u64) -> io::Result<()>) -> io::Result<Option<OwnedFd>> {
        let mut dirs = self.dirs.borrow_mut();
        if let Some(dir) = dirs.get(target) {
            return Ok(Some(File::open(dir)?.into()));
        }

        let Some(lower) = lower_links::parent_of(target, self.below)? else { return Ok(None) };
        let name = target.file_name().unwrap_or_default();
        let original = path_of(&lower).join(name);
        let found = fs::symlink_metadata(&original)?;
        if found.is_dir() {
            // The caller refuses a link to a directory.
            return Ok(Some(lower));
        }
        admit(found.len())?;

        let dir = self.root.with_extension("links").join(dirs.len().to_string());
        fs::create_dir_all(&dir)?;
        copy(&original, &found, &dir.join(name))?;
        let opened = File::open(&dir)?;
        dirs.insert(target.to_owned(), dir);
        Ok(Some(opened.into()))
    }

    /// Puts each copy at the path of its original, so that the image shows one file under both names. Call it after the
    /// layer's last entry, which may still replace or hide the original. `open_parent` opens a path's parent directory.
    pub fn cover_originals(
        &self,
        open_parent: impl Fn(&Path) -> Result<OwnedFd, ImageError>,
    ) -> Result<(), ImageError> {
        let own = [self.root.to_owned()];
        let all = [self.below, &own[..]].concat();
        for (target, dir) in self.dirs.borrow().iter() {
            let is_replaced = lower_links::parent_of(target, &own)?.is_some();
            let is_hidden = lower_links::parent_of(target, &all)?.is_none();
            if is_replaced || is_hidden {
                continue;
            }

            let name = target.file_name().unwrap_or_default();
            let parent = open_parent(target)?;
            fs::hard_link(dir.join(name), path_of(&parent).join(name))?;
        }
        Ok(())
    }
}

/// Copies anything but a directory, with its metadata. It follows no symlink.
fn copy(from: &Path, found: &Metadata, to: &Path) -> io::Result<()> {
    if found.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
    } else if found.is_file() {
        io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
    } else {
        mknod(to, SFlag::from_bits_truncate(found.mode() & libc::S_IFMT), Mode::empty(), found.rdev())?;
    }

    // The owner comes first, because changing it clears the setuid bit and file capabilities.
    lchown(to, Some(found.uid()), Some(found.gid()))?;
    if !found.is_symlink() {
        fs::set_permissions(to, found.permissions())?;
    }
    if found.is_file() {
        xattr::write(&File::open(to)?, &xattr::read(&File::open(from)?)?)?;
    }

    let date = TimeSpec::new(found.mtime(), found.mtime_nsec());
    Ok(utimensat(AT_FDCWD, to, &date, &date, UtimensatFlags::NoFollowSymlink)?)
}

/// Returns a path for an open directory. Its real path may exceed the length limit.
fn path_of(dir: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

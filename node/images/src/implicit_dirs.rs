//! Copies metadata from lower layers to the directories that a layer contains without listing them.
//!
//! Unpacking creates such a directory with default metadata. In the overlay, that would hide the lower layer's owner
//! and mode, such as the mode of `/tmp` or the owner of a home directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, fchmod, futimens};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchown};

/// Gives each `implied` directory the metadata from the topmost layer in `below` that has it. `below` is ordered lowest
/// first.
pub fn inherit(layer: &Path, implied: &[PathBuf], below: &[PathBuf]) -> io::Result<()> {
    if implied.is_empty() {
        return Ok(());
    }
    let own = File::open(layer)?;
    let mut left: Vec<&PathBuf> = implied.iter().collect();
    for lower in below.iter().rev() {
        let lower = File::open(lower)?;
        for path in std::mem::take(&mut left) {
            match (open(&own, path)?, open(&lower, path)?) {
                (Some(dir), Some(like)) => set_metadata(&dir, &like)?,
                (Some(_), None) => left.push(path),
                (None, _) => {}
            }
        }
    }
    Ok(())
}

fn set_metadata(dir: &File, like: &File) -> io::Result<()> {
    let found = like.metadata()?;
    fchown(dir, Some(Uid::from_raw(found.uid())), Some(Gid::from_raw(found.gid())))?;
    fchmod(dir, Mode::from_bits_truncate(found.mode() & 0o7777))?;
    let date = TimeSpec::new(found.mtime(), found.mtime_nsec());
    Ok(futimens(dir, &date, &date)?)
}

/// Opens a directory below `root` without following symlinks. Returns `None` if there is no such directory.
pub fn open(root: &File, path: &Path) -> io::Result<Option<File>> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    let how = OpenHow::new().flags(OFlag::O_DIRECTORY | OFlag::O_RDONLY | OFlag::O_CLOEXEC).resolve(resolve);
    match openat2(root, path, how) {
        Ok(dir) => Ok(Some(dir.into())),
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

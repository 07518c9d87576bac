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
    let below = below.iter().rev().map(File::open).collect::<io::Result<Vec<_>>>()?;
    for path in implied {
        let Some(dir) = open(&own, path)? else { continue };
        for lower in &below {
            if let Some(like) = open(lower, path)? {
                set_metadata(&dir, &like)?;
                break;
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
fn open(root: &File, path: &Path) -> io::Result<Option<File>> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    let how = OpenHow::new().flags(OFlag::O_DIRECTORY | OFlag::O_RDONLY | OFlag::O_CLOEXEC).resolve(resolve);
    match openat2(root, path, how) {
        Ok(dir) => Ok(Some(dir.into())),
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

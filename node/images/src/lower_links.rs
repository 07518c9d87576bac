//! Finds the target of a hard link in lower layers, as the overlay of those layers would show it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::libc;
use nix::sys::stat::{Mode, fstatat};

/// Returns the directory that holds `target` in the topmost layer that has it. `below` is ordered lowest first, and
/// `target` is a relative path without `..`. Symlinks are not followed.
pub fn parent_of(target: &Path, below: &[PathBuf]) -> io::Result<Option<OwnedFd>> {
    let (Some(parents), Some(name)) = (target.parent(), target.file_name()) else { return Ok(None) };
    for layer in below.iter().rev() {
        let mut dir = Some(OwnedFd::from(File::open(layer)?));
        let mut hides_lower = false;
        for part in parents {
            let Some(above) = &dir else { break };
            let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            dir = match openat(above, part, flags, Mode::empty()) {
                Ok(dir) => Some(dir),
                Err(Errno::ENOENT) => None,
                // A file, symlink or whiteout hides the directories below it.
                Err(Errno::ENOTDIR | Errno::ELOOP) => return Ok(None),
                Err(errno) => return Err(errno.into()),
            };
            hides_lower |= dir.as_ref().is_some_and(is_opaque);
        }
        match dir.as_ref().map(|dir| fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW)) {
            Some(Ok(found)) if found.st_mode & libc::S_IFMT == libc::S_IFCHR && found.st_rdev == 0 => return Ok(None),
            Some(Ok(_)) => return Ok(dir),
            Some(Err(errno)) if errno != Errno::ENOENT => return Err(errno.into()),
            _ if hides_lower => return Ok(None),
            _ => {}
        }
    }
    Ok(None)
}

/// Returns whether a directory hides the directories of the same path in lower layers.
pub fn is_opaque(dir: &impl AsFd) -> bool {
    let mut value = [0_u8; 1];
    let (fd, name) = (dir.as_fd().as_raw_fd(), c"trusted.overlay.opaque");
    // SAFETY: the name is a C string, and the length matches the buffer.
    let length = unsafe { libc::fgetxattr(fd, name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    length == 1 && value == *b"y"
}

//! Creates bind mounts with the detached mount API. A mount gets its attributes before it is attached, so it is never
//! visible without them.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;
use nix::libc;

use crate::userns::Users;

/// From `linux/mount.h`.
const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 4;

/// Bind-mounts `found` recursively at `to`.
///
/// `attributes` are `MOUNT_ATTR_*` flags for the whole tree. `propagation` is `MS_PRIVATE` to stop later mounts from
/// propagating, or 0 to leave it unchanged. With `users`, the mount is idmapped: the task sees the owner IDs that are
/// stored on disk.
pub fn show(found: &impl AsFd, to: &Path, attributes: u64, propagation: u64, users: Option<&Users>) -> io::Result<()> {
    attach(&detached_mount(found, attributes, propagation, users)?, to)
}

/// Attaches a detached mount in the caller's mount namespace.
#[doc(hidden)]
pub fn attach(tree: &OwnedFd, to: &Path) -> io::Result<()> {
    let to = CString::new(to.as_os_str().as_bytes())?;
    // SAFETY: the paths are C strings.
    let moved = unsafe {
        let (tree, none, to) = (tree.as_raw_fd(), c"".as_ptr(), to.as_ptr());
        libc::syscall(libc::SYS_move_mount, tree, none, libc::AT_FDCWD, to, MOVE_MOUNT_F_EMPTY_PATH)
    };
    Errno::result(moved)?;
    Ok(())
}

/// Adds `MOUNT_ATTR_*` flags to the mount at `path`, but not to those below it.
pub fn restrict(path: &Path, attributes: u64) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let attributes = libc::mount_attr { attr_set: attributes, attr_clr: 0, propagation: 0, userns_fd: 0 };
    // SAFETY: the path is a C string, and the size is that of the structure.
    let set = unsafe {
        let size = size_of::<libc::mount_attr>();
        libc::syscall(libc::SYS_mount_setattr, libc::AT_FDCWD, path.as_ptr(), 0, &raw const attributes, size)
    };
    Ok(Errno::result(set).map(drop)?)
}

/// Returns a descriptor for executing `program` from a read-only mount, so that the file cannot be modified through
/// `/proc/PID/exe`.
pub fn read_only(program: &Path) -> io::Result<OwnedFd> {
    detached_mount(&File::open(program)?, libc::MOUNT_ATTR_RDONLY, libc::MS_PRIVATE, None)
}

/// Creates a detached mount. It exists while it is open or attached.
#[doc(hidden)]
pub fn detached_mount(
    found: &impl AsFd,
    attributes: u64,
    propagation: u64,
    users: Option<&Users>,
) -> io::Result<OwnedFd> {
    let below = (libc::AT_EMPTY_PATH | libc::AT_RECURSIVE) as libc::c_uint;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | below;
    let none = c"".as_ptr();
    let fd = found.as_fd().as_raw_fd();
    // SAFETY: the path is a C string, and the descriptor is open.
    let tree = Errno::result(unsafe { libc::syscall(libc::SYS_open_tree, fd, none, flags) })?;
    // SAFETY: the kernel just returned the descriptor, and it has no other owner.
    let tree = unsafe { OwnedFd::from_raw_fd(tree as i32) };
    let (idmap, namespace) = users.map_or((0, 0), |users| (libc::MOUNT_ATTR_IDMAP, users.namespace.as_raw_fd() as u64));
    let attributes = libc::mount_attr { attr_set: attributes | idmap, attr_clr: 0, propagation, userns_fd: namespace };
    // SAFETY: the path is a C string, and the size is that of the structure.
    let set = unsafe {
        let size = size_of::<libc::mount_attr>();
        libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), none, below, &raw const attributes, size)
    };
    Errno::result(set).map_err(|errno| match errno {
        Errno::ENOSYS => {
            let message =
                "this kernel lacks mount_setattr, which is needed to restrict submounts; upgrade to Linux 5.12 \
                     or later";
            io::Error::new(io::ErrorKind::Unsupported, message)
        }
        Errno::EINVAL if users.is_some() => {
            let message = "the file system, or one mounted below it, does not support idmapped mounts";
            io::Error::new(io::ErrorKind::Unsupported, message)
        }
        errno => errno.into(),
    })?;
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_read_only_program_runs_and_cannot_be_modified() {
        let shell = match read_only(Path::new("/bin/sh")) {
            Ok(shell) => shell,
            Err(error) => return rialto_test_support::skip(format!("cannot mount: {error}")),
        };
        let path = format!("/proc/self/fd/{}", shell.as_raw_fd());
        let status = Command::new(&path).arg0("sh").args(["-c", "exit 7"]).status().unwrap();
        assert_eq!(status.code(), Some(7));
        // Set the permissions that it already has.
        let refused = fs::set_permissions(&path, fs::metadata(&path).unwrap().permissions()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ReadOnlyFilesystem);
    }
}

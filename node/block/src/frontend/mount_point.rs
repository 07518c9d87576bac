//! Removes the mount of a volume from every mount namespace, and shows it in the namespace of a restarted daemon.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use super::isolation::isolated;
use super::{context, ext4, fuse};

/// From `linux/mount.h`.
const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 4;

fn is_mounted(at: &Path) -> bool {
    let own = fs::symlink_metadata(at).map(|found| found.dev());
    own.is_ok_and(|own| fs::metadata(at.with_file_name(".")).is_ok_and(|parent| own != parent.dev()))
}

/// Detaches whatever is mounted at `at`, and removes the directory. It waits for the device if that is still served.
///
/// Each shim's mount namespace has a copy of the mount. Removing the directory detaches those too. Tasks that use the
/// volume keep their own mounts.
pub fn clear(at: &Path) -> io::Result<()> {
    isolated(|| {
        while is_mounted(at) {
            // Its process may have died during a snapshot. The tasks could then never exit.
            let _ = ext4::thaw(at);
            umount2(at, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
                .map_err(context(format!("cannot unmount {}", at.display())))?;
        }
        match fs::remove_dir(at) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                tracing::warn!(path = %at.display(), "the mount point contains files that are not part of the volume");
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(context(format!("cannot remove {}", at.display()))),
        }
    })
}

/// Makes the mount that the process `pid` has at `at` visible to the caller. Does not wait for the device.
///
/// A copy's process stays in the mount namespace of the daemon that started it, and a later daemon may have another.
pub fn show(pid: i32, at: &Path) -> io::Result<()> {
    if is_mounted(at) {
        return Ok(());
    }
    let at = fs::canonicalize(at)?;
    let (namespace, path) = (File::open(format!("/proc/{pid}/ns/mnt"))?, CString::new(at.as_os_str().as_bytes())?);
    let copy = || -> io::Result<OwnedFd> {
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        if !is_mounted(&at) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the volume is not mounted"));
        }
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
        // SAFETY: the path is a C string, and the call returns a new descriptor.
        unsafe { fuse::own(libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)) }
    };
    let tree = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, copy)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    // SAFETY: the paths are C strings.
    let moved = unsafe {
        let (tree, none) = (tree.as_raw_fd(), c"".as_ptr());
        libc::syscall(libc::SYS_move_mount, tree, none, libc::AT_FDCWD, path.as_ptr(), MOVE_MOUNT_F_EMPTY_PATH)
    };
    Errno::result(moved).map(drop).map_err(context(format!("cannot mount {}", at.display())))
}

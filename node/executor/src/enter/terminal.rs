//! Allocates a pseudo-terminal in a container's own devpts instance. It verifies the device, so the container cannot
//! substitute another file.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::libc;
use nix::sys::stat::fstat;
use nix::sys::statfs::fstatfs;
use rialto_data::api::session::Size;

/// The inode number of `ptmx` in a devpts instance.
const PTMX_INODE: u64 = 2;
const DEVPTS_MAGIC: i64 = 0x1cd1;

/// Both ends of a pseudo-terminal.
pub struct Terminal {
    pub master: OwnedFd,
    pub slave: OwnedFd,
}

impl Terminal {
    /// Allocates a terminal, owned by `uid`, in the container whose root directory is `root`.
    pub fn open(root: &File, size: Size, uid: u32) -> io::Result<Self> {
        let how = OpenHow::new()
            .flags(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let master = openat2(root, "dev/pts/ptmx", how)?;
        if fstatfs(&master)?.filesystem_type().0 as i64 != DEVPTS_MAGIC || fstat(&master)?.st_ino != PTMX_INODE {
            return Err(io::Error::other(
                "cannot allocate a terminal: /dev/pts in the container is not a devpts mount",
            ));
        }
        let unlock: libc::c_int = 0;
        // SAFETY: the request reads one integer.
        Errno::result(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlock) })?;
        let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
        // SAFETY: the request takes flags and returns a new descriptor.
        let slave = Errno::result(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) })?;
        // SAFETY: the descriptor was just created and has no other owner.
        let slave = unsafe { OwnedFd::from_raw_fd(slave) };
        nix::unistd::fchown(&slave, Some(uid.into()), None)?;
        let terminal = Self { master, slave };
        resize(&terminal.master, size)?;
        Ok(terminal)
    }
}

/// Sets the terminal's size. The kernel notifies the processes that use it.
pub fn resize(master: &OwnedFd, size: Size) -> io::Result<()> {
    let size = libc::winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the request reads one `winsize`.
    Errno::result(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) })?;
    Ok(())
}

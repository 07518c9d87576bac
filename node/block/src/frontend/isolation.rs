//! Keeps the process killable while it waits for its own device.
//!
//! The kernel fails a FUSE file's requests once `/dev/fuse` is closed. A wait for block I/O ignores `SIGKILL`, so a
//! killed process would hang for ever if it waited for its own device before that:
//!
//! - A waiting thread would keep the descriptor table, and so `/dev/fuse`, open. [`isolated`] gives it another table.
//! - The last process of a mount namespace unmounts, and so flushes, before its files are closed. A [`Pin`] postpones
//!   that unmount until they are.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use nix::errno::Errno;
use nix::libc;
use rialto_node_base::sys::descriptor::path_of;

/// Runs `work` on a thread that has only the standard streams of the process's descriptors.
pub(super) fn isolated<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    isolated_while(work, || ())
}

/// Like [`isolated`]. The calling thread runs `meanwhile`.
fn isolated_while<T: Send>(work: impl FnOnce() -> io::Result<T> + Send, meanwhile: impl FnOnce()) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("volume-mount".into()).spawn_scoped(scope, || {
            isolate()?;
            work()
        })?;
        meanwhile();
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Leaves a new thread only the standard streams. It must not use a descriptor of another thread afterwards.
pub(super) fn isolate() -> io::Result<()> {
    // SAFETY: the call closes descriptors only in this thread's new table, and the thread uses none of them.
    Errno::result(unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) })?;
    Ok(())
}

/// A reference to a mount, in the same descriptor table as `/dev/fuse`.
pub(super) struct Pin(File);

impl Pin {
    pub fn open(path: &Path) -> io::Result<Self> {
        File::options().read(true).custom_flags(libc::O_PATH).open(path).map(Self)
    }

    /// The root of the mount, even after it has been detached.
    pub fn path(&self) -> PathBuf {
        path_of(&self.0)
    }

    /// Closes it. The last reference unmounts the file system, so an isolated thread holds that one.
    pub fn release(self) {
        let path = self.path();
        let ((opened, has_opened), (closed, has_closed)) = (mpsc::channel::<()>(), mpsc::channel::<()>());
        let hold = move || {
            let _last = Self::open(&path)?;
            drop(opened);
            let _ = has_closed.recv();
            Ok(())
        };
        let _ = isolated_while(hold, move || {
            let _ = has_opened.recv();
            drop(self);
            drop(closed);
        });
    }
}

impl AsFd for Pin {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

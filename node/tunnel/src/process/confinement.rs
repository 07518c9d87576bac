//! Detaches the process from the daemon, and gives up its privileges before it reads a byte from the internet.

use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{self, Gid, Uid};

/// The ID of the user `nobody` and of its group.
const NOBODY: u32 = 65_534;
/// From `linux/capability.h`.
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;

pub(super) fn detach() {
    // SAFETY: nothing in this process has opened a descriptor above 2 yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    let _ = unistd::setsid();
    let _ = prctl::set_name(c"rialto-tunnel");
    let _ = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
}

/// `dir` becomes the root, and only root may enter it, so the process can open no file.
pub(super) fn apply(dir: &Path) -> io::Result<()> {
    if Uid::effective().is_root() {
        // A peer in a container may lack the capability for this step.
        if unistd::chroot(dir).is_ok() {
            unistd::chdir("/")?;
        }
        let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        unistd::setgroups(&[])?;
        unistd::setresgid(group, group, group)?;
        unistd::setresuid(user, user, user)?;
    }
    // Another user than root may have capabilities too.
    let (mut header, sets) = ([CAPABILITY_VERSION_3, 0], [0_u32; 6]);
    // SAFETY: both arrays have the layout that version 3 expects.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })?;
    prctl::set_no_new_privs()?;
    // No core dump has the key, and no other process of `nobody` can read it.
    Ok(prctl::set_dumpable(false)?)
}

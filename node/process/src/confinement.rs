//! Gives up a child's privileges before it reads a byte from the internet.

use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{self, Gid, Uid};

/// The ID of the user `nobody` and of its group.
const NOBODY: u32 = 65_534;
/// The descriptors for the proxy's most connections, and for their backends.
const DESCRIPTORS: u64 = 131_072;
/// From `linux/capability.h`.
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;

/// Returns the new limit. Raising the hard one needs `CAP_SYS_RESOURCE`.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let is_set = |limit: &u64| setrlimit(Resource::RLIMIT_NOFILE, *limit, *limit).is_ok();
    Ok([DESCRIPTORS, hard].into_iter().find(is_set).unwrap_or(soft))
}

/// Later threads inherit all of it. `dir` becomes the root, and only root may enter it, so the process can open no file.
pub fn apply(dir: &Path) -> io::Result<()> {
    drop_privileges(dir).map_err(|error| io::Error::other(format!("cannot drop privileges: {error}")))
}

fn drop_privileges(dir: &Path) -> io::Result<()> {
    let unused: libc::c_ulong = 0;
    if Uid::effective().is_root() {
        // A peer in a container may lack the capabilities for these two steps.
        if unistd::chroot(dir).is_ok() {
            unistd::chdir("/")?;
        }
        for capability in 0..64 as libc::c_ulong {
            // SAFETY: the call takes only integers.
            unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, unused, unused, unused) };
        }
        let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        unistd::setgroups(&[])?;
        unistd::setresgid(group, group, group)?;
        unistd::setresuid(user, user, user)?;
    }
    // Another user than root may have capabilities too, to bind the ports.
    let (mut header, sets) = ([CAPABILITY_VERSION_3, 0], [0_u32; 6]);
    // SAFETY: both arrays have the layout that version 3 expects.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })?;
    prctl::set_no_new_privs()?;
    // No core dump has a key, and no other process of `nobody` can read one.
    Ok(prctl::set_dumpable(false)?)
}

//! Mounts a directory of the host over a container's `/dev`, as in `volumes: ["/dev:/dev"]`.
//!
//! The library creates and replaces files in whatever is mounted there. The shim therefore adds this mount afterwards.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::unistd::{ForkResult, fork};
use rialto_node_base::sys::process::reap;
use rialto_node_task::mounts::{Mounted, PreparedMounts, Source, detached};

use super::container::Created;

const DEV: &str = "/dev";

/// Whether [`mount`] makes this mount.
pub fn is_late(mounted: &Mounted) -> bool {
    mounted.source == Source::Machine && Path::new(&mounted.at) == Path::new(DEV)
}

/// Call it before the container starts.
pub fn mount(prepared: &PreparedMounts, created: &Created) -> io::Result<()> {
    let Some(mounted) = prepared.mounts.iter().find(|mounted| is_late(mounted)) else { return Ok(()) };
    let namespace = File::open(format!("/proc/{}/ns/mnt", created.pid().ok_or(io::ErrorKind::NotFound)?))?;
    let tree = detached::detached_mount(&File::open(&mounted.from)?, 0, 0, None)?;
    // SAFETY: the shim has one thread.
    let ForkResult::Parent { child } = (unsafe { fork() })? else {
        let entered = setns(namespace, CloneFlags::CLONE_NEWNS).map_err(io::Error::from);
        let error = entered.and_then(|()| detached::attach(&tree, Path::new(DEV))).err();
        // SAFETY: `_exit` ends the process without running any cleanup code inherited from the shim.
        unsafe { libc::_exit(error.map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO))) }
    };
    match reap(child) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

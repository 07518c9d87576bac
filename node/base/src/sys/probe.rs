//! Checks whether this process can run containers.

use std::fs;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::path::Path;

use nix::libc;

use super::cgroup::Hierarchies;
use super::process::mask;

const CAP_SYS_ADMIN: u32 = 21;

/// Checks that this process can run containers. The error is a message for users.
pub fn probe() -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() {
        return Err("containers need root, but this peer does not run as root".into());
    }
    let status = fs::read_to_string("/proc/self/status").map_err(|error| format!("/proc/self/status: {error}"))?;
    if mask(&status, "CapEff").unwrap_or(0) & (1 << CAP_SYS_ADMIN) == 0 {
        return Err("containers need the capability CAP_SYS_ADMIN, which this peer lacks".into());
    }
    for kind in ["pid", "mnt", "ipc", "uts", "cgroup"] {
        if !Path::new("/proc/self/ns").join(kind).exists() {
            return Err(format!("this kernel does not support {kind} namespaces"));
        }
    }
    let hierarchies = Hierarchies::find().map_err(|error| format!("/proc/self/mounts: {error}"))?;
    for controller in ["cpu", "memory", "pids"] {
        let Some(at) = hierarchies.of(controller) else {
            let cure = how_to_enable(controller);
            return Err(format!("no cgroup hierarchy below /sys/fs/cgroup has the {controller} controller; {cure}"));
        };
        let writable = nix::unistd::access(at, nix::unistd::AccessFlags::W_OK);
        writable.map_err(|errno| format!("cannot write to {}: {}", at.display(), errno.desc()))?;
    }
    Ok(())
}

/// Tells a user how to get a cgroup controller that the machine lacks.
pub fn how_to_enable(controller: &str) -> String {
    let elsewhere = format!("remove cgroup_disable={controller} from the kernel's command line");
    match controller {
        "memory" => format!(
            "on Raspberry Pi OS, add cgroup_enable=memory to /boot/firmware/cmdline.txt; elsewhere, {elsewhere}; \
             then reboot"
        ),
        _ => format!("{elsewhere} or install a kernel that has the controller, and reboot"),
    }
}

/// Checks for overlayfs with `fsopen`, which also loads the kernel module if necessary.
#[doc(hidden)]
pub fn has_overlayfs() -> bool {
    /// From `linux/mount.h`.
    const FSOPEN_CLOEXEC: libc::c_uint = 1;
    // SAFETY: the name is a C string, and the call keeps no reference to it.
    let context = unsafe { libc::syscall(libc::SYS_fsopen, c"overlay".as_ptr(), FSOPEN_CLOEXEC) };
    match RawFd::try_from(context) {
        // SAFETY: the kernel just returned the descriptor, and it has no other owner.
        Ok(context) if context >= 0 => drop(unsafe { OwnedFd::from_raw_fd(context) }),
        _ => return false,
    }
    true
}

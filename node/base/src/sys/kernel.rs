//! Checks that the kernel has the system calls that containers need.
//!
//! It tries the calls instead of comparing versions, because distributions backport them.

use nix::errno::Errno;
use nix::libc;

/// The first version of Linux with all of [`CALLS`].
const VERSION_MIN: &str = "5.12";
const CALLS: [(&str, libc::c_long); 4] = [
    ("pidfd_open", libc::SYS_pidfd_open),
    ("openat2", libc::SYS_openat2),
    ("close_range", libc::SYS_close_range),
    ("mount_setattr", libc::SYS_mount_setattr),
];

/// Checks the running kernel. Both results are messages for users.
pub fn check_kernel() -> Result<String, String> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    describe(release.trim(), |call| {
        // SAFETY: each of the calls rejects these arguments before it has any effect.
        let result = unsafe { libc::syscall(call, -1_i64, 0_i64, -1_i64, 0_i64, 0_i64) };
        Errno::result(result) != Err(Errno::ENOSYS)
    })
}

fn describe(release: &str, exists: impl Fn(libc::c_long) -> bool) -> Result<String, String> {
    let missing: Vec<&str> = CALLS.iter().filter(|(_, call)| !exists(*call)).map(|(name, _)| *name).collect();
    if missing.is_empty() {
        return Ok(format!("Linux {release} has the required system calls"));
    }
    Err(format!(
        "Linux {release} lacks {}, which containers need; upgrade to Linux {VERSION_MIN} or later",
        missing.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_call_is_named_with_the_minimum_version() {
        let message = "Linux 5.10.0 lacks mount_setattr, which containers need; upgrade to Linux 5.12 or later";
        assert_eq!(describe("5.10.0", |call| call != libc::SYS_mount_setattr), Err(message.into()));
        assert!(describe("4.18.0", |_| true).is_ok(), "backports count");
    }
}

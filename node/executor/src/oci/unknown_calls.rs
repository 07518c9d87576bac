//! Makes system calls that a seccomp profile cannot know fail with ENOSYS.
//!
//! A C library tries a new call first and falls back to an older one on ENOSYS, but not on a profile's default error. A
//! call is unknown if it is newer than every call in the profile, or if the host's libseccomp has no name for it.
//!
//! The numbers go into a second filter. If several filters return an error, the kernel uses the one loaded last.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;

use libcontainer::oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction};
use libseccomp::{ScmpArch, ScmpSyscall};
use nix::errno::Errno;
use nix::libc::{self, BPF_ABS, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter};

/// The architectures that this machine runs, with their `AUDIT_ARCH_*` values from `linux/audit.h`.
pub(super) const ARCHITECTURES: &[(ScmpArch, u32)] = if cfg!(target_arch = "x86_64") {
    &[(ScmpArch::X8664, 0xc000_003e), (ScmpArch::X86, 0x4000_0003)]
} else if cfg!(target_arch = "aarch64") {
    &[(ScmpArch::Aarch64, 0xc000_00b7), (ScmpArch::Arm, 0x4000_0028)]
} else if cfg!(target_arch = "riscv64") {
    &[(ScmpArch::Riscv64, 0xc000_00f3)]
} else {
    &[]
};
/// The highest ordinary call number. The private calls of 32-bit Arm and the calls of x32 are above it.
const NUMBER_MAX: u32 = 0xe_ffff;
/// The offsets of the call's number and architecture in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;

/// A seccomp filter in BPF.
#[derive(Clone)]
pub struct Filter(pub(super) Vec<sock_filter>);

impl Filter {
    /// Returns the filter for unknown calls. It allows all others, which leaves the decision to the profile. Load it
    /// after the profile.
    ///
    /// Returns `None` unless the profile's default action is an error.
    pub fn for_profile(profile: &LinuxSeccomp) -> Option<Self> {
        if profile.default_action() != LinuxSeccompAction::ScmpActErrno {
            return None;
        }
        let mut program = Vec::new();
        for (architecture, audit) in ARCHITECTURES {
            let names = profile.syscalls().iter().flatten().flat_map(|rule| rule.names());
            let resolved = names.filter_map(|name| ScmpSyscall::from_name_by_arch(name, *architecture).ok());
            // A call that the architecture lacks has a negative number.
            let listed = resolved.filter_map(|call| u32::try_from(i32::from(call)).ok()).collect();
            let has_name = |number: u32| ScmpSyscall::from(number as i32).get_name_by_arch(*architecture).is_ok();
            let mut checks = vec![statement(BPF_LD | BPF_W | BPF_ABS, NUMBER)];
            for range in unknown(&listed, has_name) {
                checks.extend([
                    jump(BPF_JGE, *range.start(), 0, 2),
                    jump(BPF_JGT, *range.end(), 1, 0),
                    statement(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
                ]);
            }
            program.extend([
                statement(BPF_LD | BPF_W | BPF_ABS, ARCHITECTURE),
                jump(BPF_JEQ, *audit, 1, 0),
                statement(BPF_JMP | BPF_JA, checks.len() as u32),
            ]);
            program.extend(checks);
        }
        program.push(statement(BPF_RET, libc::SECCOMP_RET_ALLOW));
        Some(Self(program))
    }

    /// Loads the filter. The process needs `no_new_privs` or `CAP_SYS_ADMIN`.
    pub fn load(&self) -> io::Result<()> {
        let program = libc::sock_fprog { len: self.0.len() as u16, filter: self.0.as_ptr().cast_mut() };
        // SAFETY: the kernel only reads the instructions, which outlive the call.
        let loaded = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
        Ok(Errno::result(loaded).map(drop)?)
    }
}

/// Returns the numbers without a name and those above the highest listed number.
fn unknown(listed: &BTreeSet<u32>, has_name: impl Fn(u32) -> bool) -> Vec<RangeInclusive<u32>> {
    let Some(&highest) = listed.range(..NUMBER_MAX).next_back() else { return Vec::new() };
    let mut ranges: Vec<RangeInclusive<u32>> = Vec::new();
    for number in (0..highest).filter(|number| !listed.contains(number) && !has_name(*number)) {
        match ranges.last_mut() {
            Some(last) if last.end() + 1 == number => *last = *last.start()..=number,
            _ => ranges.push(number..=number),
        }
    }
    ranges.push(highest + 1..=NUMBER_MAX);
    ranges
}

fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

/// Compares the loaded value with `k`, and skips `jt` instructions if the condition holds and `jf` if not.
fn jump(condition: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: (BPF_JMP | condition) as u16, jt, jf, k }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_without_a_name_and_newer_calls_are_unknown() {
        let listed = BTreeSet::from([0, 1, 439, 0xf_0005]);
        // An old libseccomp, whose last call is 440. That call is newer than the profile.
        let has_name = |number| !(335..=423).contains(&number) && number != 436 && number <= 440;
        assert_eq!(unknown(&listed, has_name), [335..=423, 436..=436, 440..=NUMBER_MAX]);
        assert_eq!(unknown(&BTreeSet::new(), has_name), []);
    }
}

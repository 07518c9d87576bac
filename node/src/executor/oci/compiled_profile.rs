//! Compiles the default seccomp profile to BPF once, and shares the program between shims through a file.
//!
//! libcontainer would compile the profile again in every container. It still does so for custom profiles.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::Path;

use libcontainer::oci_spec::runtime::{Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompOperator};
use libseccomp::{ScmpAction, ScmpArch, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall, ScmpVersion};
use nix::libc::sock_filter;
use nix::sys::memfd::{MFdFlags, memfd_create};
use rialto_storage::state_file;

use super::unknown_calls::Filter;

/// Returns the filter for a profile. It compiles the profile unless the directory `cache` has an intact copy.
///
/// Fails if the profile uses a feature that the default profile does not.
pub fn filter(profile: &LinuxSeccomp, cache: &Path) -> io::Result<Filter> {
    let library = ScmpVersion::current().map_err(io::Error::other)?.to_string();
    let path = cache.join(blake3::hash(&serde_json::to_vec(&(library, profile))?).to_hex().as_str());
    if let Ok(program) = state_file::read(&path) {
        return Ok(decode(&program));
    }
    let program = compile(profile)?;
    // Other shims may write the same file at the same time. If the disk is full, the next shim compiles again.
    let draft = path.with_extension(std::process::id().to_string());
    if fs::write(&draft, state_file::with_checksum(program.clone())).and_then(|()| fs::rename(&draft, &path)).is_err() {
        let _ = fs::remove_file(&draft);
    }
    Ok(decode(&program))
}

/// Returns the program that libcontainer would load, as an array of `struct sock_filter`.
fn compile(profile: &LinuxSeccomp) -> io::Result<Vec<u8>> {
    if profile.flags().is_some() {
        return Err(unsupported());
    }
    let default = action(profile.default_action(), profile.default_errno_ret())?;
    let mut context = ScmpFilterContext::new(default).map_err(io::Error::other)?;
    for architecture in profile.architectures().iter().flatten() {
        let architecture = match architecture {
            Arch::ScmpArchNative => ScmpArch::Native,
            Arch::ScmpArchX86 => ScmpArch::X86,
            Arch::ScmpArchArm => ScmpArch::Arm,
            _ => return Err(unsupported()),
        };
        context.add_arch(architecture).map_err(io::Error::other)?;
    }
    for rule in profile.syscalls().iter().flatten() {
        let action = action(rule.action(), rule.errno_ret())?;
        let conditions = rule.args().iter().flatten().map(condition).collect::<io::Result<Vec<_>>>()?;
        // The host's libseccomp may be older than the profile.
        for call in rule.names().iter().filter_map(|name| ScmpSyscall::from_name(name).ok()) {
            context.add_rule_conditional(action, call, &conditions).map_err(io::Error::other)?;
        }
    }
    let (mut file, mut program) = (File::from(memfd_create(c"seccomp", MFdFlags::MFD_CLOEXEC)?), Vec::new());
    context.export_bpf(&file).map_err(io::Error::other)?;
    file.rewind()?;
    file.read_to_end(&mut program)?;
    Ok(program)
}

fn action(action: LinuxSeccompAction, errno: Option<u32>) -> io::Result<ScmpAction> {
    match (action, errno) {
        (LinuxSeccompAction::ScmpActAllow, _) => Ok(ScmpAction::Allow),
        (LinuxSeccompAction::ScmpActErrno, Some(errno)) => Ok(ScmpAction::Errno(errno as i32)),
        _ => Err(unsupported()),
    }
}

fn condition(argument: &LinuxSeccompArg) -> io::Result<ScmpArgCompare> {
    let operator = match (argument.op(), argument.value_two()) {
        (LinuxSeccompOperator::ScmpCmpEq, _) => ScmpCompareOp::Equal,
        (LinuxSeccompOperator::ScmpCmpMaskedEq, Some(mask)) => ScmpCompareOp::MaskedEqual(mask),
        _ => return Err(unsupported()),
    };
    Ok(ScmpArgCompare::new(argument.index() as u32, operator, argument.value()))
}

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "only libcontainer can compile this seccomp profile")
}

fn decode(program: &[u8]) -> Filter {
    let instruction = |&[code_0, code_1, jt, jf, k @ ..]: &[u8; 8]| sock_filter {
        code: u16::from_ne_bytes([code_0, code_1]),
        jt,
        jf,
        k: u32::from_ne_bytes(k),
    };
    Filter(program.as_chunks().0.iter().map(instruction).collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::process::Command;

    use libcontainer::oci_spec::runtime::{Capabilities, Capability};
    use nix::errno::Errno;
    use nix::libc;

    use super::super::seccomp::profile;
    use super::*;

    /// Returns the program that the kernel holds for a process whose filter `load` has installed.
    fn loaded_by(load: impl FnOnce() + Send) -> Result<Vec<u8>, Errno> {
        // A filter applies only to the thread that loads it, and to that thread's children.
        let spawn = || {
            nix::sys::prctl::set_no_new_privs().unwrap();
            load();
            Command::new("sleep").arg("60").spawn()
        };
        let mut child = std::thread::scope(|scope| scope.spawn(spawn).join()).unwrap().unwrap();
        let (pid, mut program) = (child.id() as i32, vec![0_u8; 8 * libc::BPF_MAXINSNS as usize]);
        // SAFETY: the buffer has room for the longest program. The other calls take no pointer but null.
        let length = unsafe {
            Errno::result(libc::ptrace(libc::PTRACE_ATTACH, pid, 0_usize, 0_usize)).and_then(|_| {
                libc::waitpid(pid, std::ptr::null_mut(), 0);
                // The request is `PTRACE_SECCOMP_GET_FILTER`.
                Errno::result(libc::ptrace(0x420c, pid, 0_usize, program.as_mut_ptr()))
            })
        };
        child.kill().unwrap();
        child.wait().unwrap();
        program.truncate(8 * length? as usize);
        Ok(program)
    }

    #[test]
    fn the_kernel_gets_the_same_program_as_from_libcontainer() {
        let cache = tempfile::tempdir().unwrap();
        for capability in [Capability::Chown, Capability::SysAdmin, Capability::SysTime] {
            let profile = profile(&Capabilities::from([capability])).unwrap();
            let expected = loaded_by(|| assert!(libcontainer::seccomp::initialize_seccomp(&profile).is_ok()));
            if let Err(errno) = expected {
                return rialto_test_support::skip(format!("cannot read the seccomp filter of a process: {errno}"));
            }
            for source in ["compiled", "cached"] {
                let filter = filter(&profile, cache.path()).unwrap();
                assert!(loaded_by(|| filter.load().unwrap()) == expected, "{capability:?}, {source}");
            }
        }
    }

    #[test]
    fn a_profile_is_compiled_again_only_without_an_intact_copy() {
        let (cache, profile) = (tempfile::tempdir().unwrap(), profile(&Capabilities::default()).unwrap());
        let length = |cache: &Path| filter(&profile, cache).unwrap().0.len();
        let expected = length(cache.path());
        let path = fs::read_dir(cache.path()).unwrap().next().unwrap().unwrap().path();
        let (intact, inode) = (fs::read(&path).unwrap(), path.metadata().unwrap().ino());
        assert_eq!((length(cache.path()), path.metadata().unwrap().ino()), (expected, inode));
        for damaged in [&[][..], &intact[..800], &intact[8..]] {
            fs::write(&path, damaged).unwrap();
            assert_eq!(length(cache.path()), expected);
            assert!(fs::read(&path).unwrap() == intact);
        }
        assert_eq!(length(&cache.path().join("missing")), expected);
    }
}

//! Compiles the default seccomp profile to BPF once, and shares the program between shims through a file.
//!
//! libcontainer would compile the profile again in every container. It still does so for custom profiles.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;

use libcontainer::oci_spec::runtime::{Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompOperator};
use libseccomp::{ScmpAction, ScmpArch, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall, ScmpVersion};
use nix::libc::sock_filter;
use nix::sys::memfd::{MFdFlags, memfd_create};
use rialto_storage::atomic_file::{self, Durability};
use rialto_storage::state_file;

use super::unknown_calls::Filter;

/// The layout of a cache file: the length of the profile's program in eight bytes, that program, and the one for unknown
/// calls. The number is part of the file's name.
const FORMAT: u32 = 2;
/// The oldest libseccomp that is trusted to arrange a program as a binary tree.
const TREE_SINCE: (u32, u32, u32) = (2, 5, 4);

/// The filters of a profile, in the order in which they must be loaded.
pub struct Filters {
    pub profile: Filter,
    pub unknown_calls: Filter,
}

/// Returns the filters for a profile. It compiles the profile unless the directory `cache` has an intact copy.
///
/// Fails if the profile uses a feature that the default profile does not.
pub fn filters(profile: &LinuxSeccomp, cache: &Path) -> io::Result<Filters> {
    let library = ScmpVersion::current().map_err(io::Error::other)?;
    let path =
        cache.join(blake3::hash(&serde_json::to_vec(&(FORMAT, library.to_string(), profile))?).to_hex().as_str());
    if let Some(filters) = state_file::read(&path).ok().and_then(|content| split(&content)) {
        return Ok(filters);
    }
    let program = compile(profile, (library.major, library.minor, library.micro) >= TREE_SINCE)?;
    let unknown_calls = encode(&Filter::for_profile(profile).ok_or_else(unsupported)?);
    let content = [&(program.len() as u64).to_ne_bytes()[..], &program, &unknown_calls].concat();
    // Other shims may write the same file at the same time. If the disk is full, the next shim compiles again.
    let draft = path.with_extension(std::process::id().to_string());
    let _ = atomic_file::replace(&path, &draft, &state_file::with_checksum(content), Durability::Unsynced);
    Ok(Filters { profile: decode(&program), unknown_calls: decode(&unknown_calls) })
}

fn split(content: &[u8]) -> Option<Filters> {
    let (length, programs) = content.split_first_chunk()?;
    let (profile, unknown_calls) = programs.split_at_checked(u64::from_ne_bytes(*length).try_into().ok()?)?;
    Some(Filters { profile: decode(profile), unknown_calls: decode(unknown_calls) })
}

/// Returns a program with the same results as libcontainer's, as an array of `struct sock_filter`.
///
/// The kernel evaluates a new filter for every call number. For a list of comparisons that takes milliseconds.
fn compile(profile: &LinuxSeccomp, as_tree: bool) -> io::Result<Vec<u8>> {
    if profile.flags().is_some() {
        return Err(unsupported());
    }
    let default = action(profile.default_action(), profile.default_errno_ret())?;
    let mut context = ScmpFilterContext::new(default).map_err(io::Error::other)?;
    if as_tree {
        context.set_ctl_optimize(2).map_err(io::Error::other)?;
    }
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

fn encode(filter: &Filter) -> Vec<u8> {
    let instruction =
        |one: &sock_filter| [&one.code.to_ne_bytes()[..], &[one.jt, one.jf], &one.k.to_ne_bytes()].concat();
    filter.0.iter().flat_map(instruction).collect()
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
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::process::Command;

    use libcontainer::oci_spec::runtime::{Capabilities, Capability};
    use nix::errno::Errno;
    use nix::libc;

    use super::super::seccomp::profile;
    use super::super::unknown_calls::ARCHITECTURES;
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

    /// Returns a program's result for a call whose first argument is `argument`, and whether it read that argument.
    fn evaluate(program: &Filter, architecture: u32, number: u32, argument: u64) -> (u32, bool) {
        const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
        const AND: u32 = libc::BPF_ALU | libc::BPF_AND;
        let data = [&number.to_ne_bytes()[..], &architecture.to_ne_bytes(), &[0; 8], &argument.to_ne_bytes()].concat();
        let (mut at, mut value, mut has_read) = (0, 0, false);
        loop {
            let sock_filter { code, jt, jf, k } = program.0[at];
            let branch = |holds: bool| usize::from(if holds { jt } else { jf });
            match u32::from(code) {
                libc::BPF_RET => return (k, has_read),
                LOAD => {
                    value = u32::from_ne_bytes(*data[k as usize..].first_chunk().unwrap());
                    has_read |= k >= 16;
                }
                AND => value &= k,
                jump => match jump ^ libc::BPF_JMP {
                    libc::BPF_JA => at += k as usize,
                    libc::BPF_JEQ => at += branch(value == k),
                    libc::BPF_JGT => at += branch(value > k),
                    libc::BPF_JGE => at += branch(value >= k),
                    _ => panic!("unexpected instruction {code:#x}"),
                },
            }
            at += 1;
        }
    }

    fn assert_same_results(program: &Filter, expected: &Filter) {
        let bits = (0..64).map(|bit| 1 << bit);
        let arguments: Vec<u64> = (0..48).chain(bits).chain([0x2_0008, 0xffff_ffff, 1 << 32 | 38, u64::MAX]).collect();
        // The private calls of Arm and the calls of x32 have high numbers.
        let numbers = || (0..600).chain(0xf_0000..0xf_0008).chain(0x4000_0000..0x4000_0008).chain([u32::MAX]);
        for architecture in ARCHITECTURES.iter().map(|(_, audit)| *audit).chain([0]) {
            for number in numbers() {
                for &argument in &arguments {
                    let [found, wanted] = [program, expected].map(|one| evaluate(one, architecture, number, argument));
                    assert_eq!(found.0, wanted.0, "call {number} of {architecture:#x} with {argument:#x}");
                    if !found.1 && !wanted.1 {
                        break;
                    }
                }
            }
        }
    }

    #[test]
    fn the_kernel_gets_a_program_with_the_results_of_libcontainers() {
        let cache = tempfile::tempdir().unwrap();
        for capability in [Capability::Chown, Capability::SysAdmin, Capability::SysTime] {
            let profile = profile(&Capabilities::from([capability])).unwrap();
            let expected = loaded_by(|| assert!(libcontainer::seccomp::initialize_seccomp(&profile).is_ok()));
            let expected = match expected {
                Ok(expected) => expected,
                Err(errno) => {
                    return rialto_test_support::skip(format!("cannot read the seccomp filter of a process: {errno}"));
                }
            };
            assert!(compile(&profile, false).unwrap() == expected, "{capability:?}");
            let [compiled, cached] = [(); 2].map(|()| filters(&profile, cache.path()).unwrap());
            let loaded = loaded_by(|| cached.profile.load().unwrap()).unwrap();
            assert!(loaded == encode(&compiled.profile), "{capability:?}");
            assert_same_results(&decode(&loaded), &decode(&expected));
            assert_eq!(encode(&cached.unknown_calls), encode(&Filter::for_profile(&profile).unwrap()));
        }
    }

    #[test]
    fn a_profile_is_compiled_again_only_without_an_intact_copy() {
        let (cache, profile) = (tempfile::tempdir().unwrap(), profile(&Capabilities::default()).unwrap());
        let length = |cache: &Path| filters(&profile, cache).unwrap().profile.0.len();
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

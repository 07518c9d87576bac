//! Restricts device access on cgroup v2 with a BPF program (`BPF_PROG_TYPE_CGROUP_DEVICE`; see `linux/bpf.h`).
//!
//! The container library can do this only through a C library with further build dependencies. The program is just a
//! list of comparisons, so this module assembles it directly.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};
use nix::errno::Errno;
use nix::libc;

const BLOCK: i32 = 1;
const CHAR: i32 = 2;
const MAKE: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 4;
const ALL: i32 = MAKE | READ | WRITE;
/// The kernel's instruction limit for unprivileged programs. No task needs more.
const INSTRUCTIONS_MAX: usize = 4_096;

/// The access that is allowed to a set of devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rule {
    /// `None` matches all devices.
    kind: Option<i32>,
    major: Option<i32>,
    minor: Option<i32>,
    access: i32,
}

const fn usual(major: i32, minor: Option<i32>) -> Rule {
    Rule { kind: Some(CHAR), major: Some(major), minor, access: ALL }
}

/// The default rules. A task may create device files, but can open only null, zero, full, random, urandom, tty,
/// console, ptmx and pts.
const USUAL: [Rule; 11] = [
    Rule { kind: Some(CHAR), major: None, minor: None, access: MAKE },
    Rule { kind: Some(BLOCK), major: None, minor: None, access: MAKE },
    usual(1, Some(3)),
    usual(1, Some(5)),
    usual(1, Some(7)),
    usual(1, Some(8)),
    usual(1, Some(9)),
    usual(5, Some(0)),
    usual(5, Some(1)),
    usual(5, Some(2)),
    usual(136, None),
];

/// Allows the default devices and those in the allow `rules`, and denies all others. `cgroup` is the cgroup's
/// directory.
pub fn attach(cgroup: &Path, rules: &[LinuxDeviceCgroup]) -> io::Result<()> {
    let program = load(&assemble(&allowed(rules)))?;
    let dir = File::open(cgroup)?;
    let attributes = Attach {
        target_fd: dir.as_raw_fd() as u32,
        program_fd: program.as_raw_fd() as u32,
        kind: CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    bpf(PROG_ATTACH, &attributes).map(drop)
}

/// The lines for `devices.allow` of cgroup v1 that permit the same, and the TUN device as the library does there.
pub fn as_v1_lines(rules: &[LinuxDeviceCgroup]) -> Vec<String> {
    let number = |number: Option<i32>| number.map_or("*".into(), |number| number.to_string());
    let line = |Rule { kind, major, minor, access }| {
        let kind = kind.map_or('a', |kind| if kind == BLOCK { 'b' } else { 'c' });
        let letters = [(READ, "r"), (WRITE, "w"), (MAKE, "m")].into_iter().filter(|(bit, _)| access & bit != 0);
        format!("{kind} {}:{} {}", number(major), number(minor), letters.map(|(_, letter)| letter).collect::<String>())
    };
    allowed(rules).into_iter().chain([usual(10, Some(200))]).map(line).collect()
}

fn allowed(rules: &[LinuxDeviceCgroup]) -> Vec<Rule> {
    USUAL.into_iter().chain(rules.iter().filter(|rule| rule.allow()).map(read)).collect()
}

fn read(rule: &LinuxDeviceCgroup) -> Rule {
    let kind = match rule.typ() {
        Some(LinuxDeviceType::B) => Some(BLOCK),
        Some(LinuxDeviceType::C | LinuxDeviceType::U) => Some(CHAR),
        _ => None,
    };
    let number =
        |number: Option<i64>| number.filter(|number| *number >= 0).and_then(|number| i32::try_from(number).ok());
    let bits = |word: &str| {
        let bit = |letter, bit| if word.contains(letter) { bit } else { 0 };
        bit('m', MAKE) | bit('r', READ) | bit('w', WRITE)
    };
    let access = rule.access().as_deref().map_or(ALL, bits);
    Rule { kind, major: number(rule.major()), minor: number(rule.minor()), access }
}

/// A BPF instruction.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    constant: i32,
}

const fn with(code: u8, to: u8, from: u8, offset: i16, constant: i32) -> Instruction {
    Instruction { code, registers: to | from << 4, offset, constant }
}

const LOAD_WORD: u8 = 0x61;
const SET: u8 = 0xb7;
const COPY: u8 = 0xbf;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const UNLESS_EQUAL: u8 = 0x55;
const UNLESS_SAME: u8 = 0x5d;
const EXIT: u8 = 0x95;

/// Registers: the request from the kernel, and the fields extracted from it.
const ASKED: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;
const MASKED: u8 = 6;

fn assemble(rules: &[Rule]) -> Vec<Instruction> {
    // The request has three 32-bit words: `access << 16 | kind`, major and minor.
    let mut program = vec![
        with(LOAD_WORD, KIND, ASKED, 0, 0),
        with(AND, KIND, 0, 0, 0xffff),
        with(LOAD_WORD, ACCESS, ASKED, 0, 0),
        with(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        with(LOAD_WORD, MAJOR, ASKED, 4, 0),
        with(LOAD_WORD, MINOR, ASKED, 8, 0),
    ];
    for rule in rules {
        let mut checks = Vec::new();
        let numbers = [(KIND, rule.kind), (MAJOR, rule.major), (MINOR, rule.minor)];
        checks.extend(numbers.into_iter().filter_map(|(at, is)| Some(with(UNLESS_EQUAL, at, 0, 0, is?))));
        if rule.access != ALL {
            checks.push(with(COPY, MASKED, ACCESS, 0, 0));
            checks.push(with(AND, MASKED, 0, 0, rule.access));
            checks.push(with(UNLESS_SAME, MASKED, ACCESS, 0, 0));
        }
        // On a mismatch, jump past the remaining checks and the two instructions that allow access.
        let count = checks.len();
        for (at, check) in
            checks.iter_mut().enumerate().filter(|(_, check)| [UNLESS_EQUAL, UNLESS_SAME].contains(&check.code))
        {
            check.offset = (count - at + 1) as i16;
        }
        program.extend(checks);
        program.extend([with(SET, 0, 0, 0, 1), with(EXIT, 0, 0, 0, 0)]);
    }
    program.extend([with(SET, 0, 0, 0, 0), with(EXIT, 0, 0, 0, 0)]);
    program
}

const PROG_LOAD: libc::c_int = 5;
const PROG_ATTACH: libc::c_int = 8;
/// The program type.
const PROG_TYPE_CGROUP_DEVICE: u32 = 15;
/// The attach type. `ALLOW_MULTI` keeps other attached programs in place.
const CGROUP_DEVICE: u32 = 6;
const ALLOW_MULTI: u32 = 2;

#[repr(C)]
struct Load {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_bytes: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
}

#[repr(C)]
struct Attach {
    target_fd: u32,
    program_fd: u32,
    kind: u32,
    flags: u32,
}

fn load(program: &[Instruction]) -> io::Result<OwnedFd> {
    if program.len() > INSTRUCTIONS_MAX {
        return Err(io::Error::other(format!(
            "too many device rules: the filter needs {} instructions",
            program.len()
        )));
    }
    let license = c"Apache-2.0";
    let attributes = Load {
        kind: PROG_TYPE_CGROUP_DEVICE,
        count: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: license.as_ptr() as u64,
        log_level: 0,
        log_bytes: 0,
        log: 0,
        kernel_version: 0,
        flags: 0,
    };
    let fd = bpf(PROG_LOAD, &attributes)?;
    // SAFETY: the kernel just returned the descriptor, and it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<i32> {
    // SAFETY: the attributes have this command's layout and the given size, and their pointers are valid.
    let done = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>()) };
    Ok(Errno::result(done)? as i32)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use libcontainer::oci_spec::runtime::LinuxDeviceCgroupBuilder;
    use nix::mount::{MsFlags, mount, umount};

    use super::*;

    /// Interprets a program as the kernel would and returns its decision.
    fn run(program: &[Instruction], kind: i32, access: i32, (major, minor): (i32, i32)) -> bool {
        let (mut registers, mut at) = ([0_i64; 11], 0);
        let asked = [access << 16 | kind, major, minor];
        loop {
            let Instruction { code, registers: names, offset, constant } = program[at];
            let (to, from) = (usize::from(names & 15), usize::from(names >> 4));
            at += 1;
            match code {
                LOAD_WORD => registers[to] = i64::from(asked[offset as usize / 4]),
                SET => registers[to] = i64::from(constant),
                COPY => registers[to] = registers[from],
                AND => registers[to] &= i64::from(constant),
                SHIFT_RIGHT => registers[to] >>= constant,
                UNLESS_EQUAL if registers[to] != i64::from(constant) => at += offset as usize,
                UNLESS_SAME if registers[to] != registers[from] => at += offset as usize,
                UNLESS_EQUAL | UNLESS_SAME => {}
                EXIT => return registers[0] == 1,
                other => panic!("{other:#x}"),
            }
        }
    }

    fn rule(kind: LinuxDeviceType, numbers: (i64, i64), access: &str) -> LinuxDeviceCgroup {
        let built = LinuxDeviceCgroupBuilder::default().allow(true).typ(kind).major(numbers.0).minor(numbers.1);
        built.access(access).build().unwrap()
    }

    #[test]
    fn only_default_and_allowed_devices_can_be_opened() {
        let refusal = LinuxDeviceCgroupBuilder::default().allow(false).access("rwm").build().unwrap();
        let own = [rule(LinuxDeviceType::B, (8, 1), "r"), rule(LinuxDeviceType::C, (195, -1), "rw")];
        assert!(!refusal.allow());
        let rules: Vec<Rule> = USUAL.into_iter().chain(own.iter().map(read)).collect();
        let program = assemble(&rules);
        for (kind, access, numbers, opens) in [
            (CHAR, READ | WRITE, (1, 3), true),
            (CHAR, READ | WRITE | MAKE, (136, 7), true),
            (CHAR, READ, (1, 11), false),
            (CHAR, WRITE, (1, 1), false),
            (BLOCK, READ, (1, 3), false),
            (BLOCK, MAKE, (8, 0), true),
            (BLOCK, MAKE | READ, (8, 0), false),
            (BLOCK, READ, (8, 1), true),
            (BLOCK, READ | WRITE, (8, 1), false),
            (BLOCK, READ, (8, 2), false),
            (CHAR, READ | WRITE, (195, 255), true),
            (CHAR, READ, (196, 255), false),
            (CHAR, READ, (10, 200), false),
        ] {
            assert_eq!(run(&program, kind, access, numbers), opens, "{kind} {access} {numbers:?}");
        }
    }

    /// An additional cgroup v2 mount with one cgroup.
    struct Hierarchy(tempfile::TempDir);

    impl Hierarchy {
        fn make() -> Self {
            let at = tempfile::tempdir().unwrap();
            mount(Some("none"), at.path(), Some("cgroup2"), MsFlags::empty(), None::<&str>).unwrap();
            let hierarchy = Self(at);
            fs::create_dir(hierarchy.cgroup()).unwrap();
            hierarchy
        }

        fn cgroup(&self) -> std::path::PathBuf {
            self.0.path().join(format!("rialto-test-devices-{}", std::process::id()))
        }
    }

    impl Drop for Hierarchy {
        fn drop(&mut self) {
            fs::remove_dir(self.cgroup()).unwrap();
            umount(self.0.path()).unwrap();
        }
    }

    #[test]
    fn the_kernel_loads_and_enforces_the_program() {
        if let Err(reason) = rialto_node_base::sys::probe::probe() {
            rialto_test_support::skip(reason);
            return;
        }
        let hierarchy = Hierarchy::make();
        attach(&hierarchy.cgroup(), &[rule(LinuxDeviceType::C, (1, 11), "r")]).unwrap();
        // The rule allows reading the kernel log but not writing it. `/dev/mem` cannot be opened at all.
        let look = "echo $$ > \"$0/cgroup.procs\"; head -c 1 /dev/zero | wc -c; mknod \"$1/log\" c 1 11; \
                    (: < \"$1/log\") && echo read; (: > \"$1/log\") || echo no; \
                    mknod \"$1/mem\" c 1 1 && echo made; (: < \"$1/mem\") || echo no";
        let dir = tempfile::Builder::new().tempdir_in("/dev").unwrap();
        let output = Command::new("sh").args(["-c", look]).arg(hierarchy.cgroup()).arg(dir.path()).output().unwrap();
        let refused = String::from_utf8_lossy(&output.stderr).matches("Operation not permitted").count();
        assert_eq!(
            (String::from_utf8_lossy(&output.stdout).as_ref(), refused),
            ("1\nread\nno\nmade\nno\n", 2),
            "{output:?}"
        );
    }
}

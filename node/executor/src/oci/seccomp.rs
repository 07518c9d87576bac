//! The default seccomp profile.
//!
//! It allows the system calls of ordinary programs. Calls that reach kernel modules, mounts or keys, or that set clocks,
//! fail with EPERM unless a capability of the task allows them. [`super::unknown_calls`] handles newer calls.

use libcontainer::oci_spec::runtime::{
    Arch, Capabilities, Capability, LinuxSeccomp, LinuxSeccompAction as Action, LinuxSeccompArgBuilder,
    LinuxSeccompBuilder, LinuxSeccompOperator as Operator, LinuxSyscall, LinuxSyscallBuilder,
};
use libcontainer::oci_spec::{OciSpecError, Result};
use nix::libc;

const ALLOWED: &str = "
    accept accept4 access adjtimex alarm arch_prctl bind brk cachestat capget capset chdir chmod
    chown chroot clock_adjtime clock_getres clock_gettime clock_nanosleep close close_range connect
    copy_file_range creat dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old
    epoll_pwait epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 execve execveat exit
    exit_group faccessat faccessat2 fadvise64 fallocate fanotify_mark fchdir fchmod fchmodat
    fchmodat2 fchown fchownat fcntl fdatasync fgetxattr flistxattr flock fork fremovexattr fsetxattr
    fstat fstatfs fsync ftruncate futex futex_requeue futex_wait futex_waitv futex_wake futimesat
    get_mempolicy get_robust_list get_thread_area getcpu getcwd getdents getdents64 getegid geteuid
    getgid getgroups getitimer getpeername getpgid getpgrp getpid getppid getpriority getrandom
    getresgid getresuid getrlimit getrusage getsid getsockname getsockopt gettid gettimeofday getuid
    getxattr getxattrat inotify_add_watch inotify_init inotify_init1 inotify_rm_watch io_cancel
    io_destroy io_getevents io_pgetevents io_setup io_submit ioctl ioprio_get ioprio_set kill
    landlock_add_rule landlock_create_ruleset landlock_restrict_self lchown lgetxattr link linkat
    listen listmount listxattr listxattrat llistxattr lremovexattr lseek lsetxattr lstat madvise
    map_shadow_stack mbind membarrier memfd_create memfd_secret mincore mkdir mkdirat mknod mknodat
    mlock mlock2 mlockall mmap modify_ldt mprotect mq_getsetattr mq_notify mq_open mq_timedreceive
    mq_timedsend mq_unlink mremap mseal msgctl msgget msgrcv msgsnd msync munlock munlockall munmap
    name_to_handle_at nanosleep newfstatat open openat openat2 pause pidfd_open pidfd_send_signal
    pipe pipe2 pkey_alloc pkey_free pkey_mprotect poll ppoll prctl pread64 preadv preadv2 prlimit64
    process_mrelease process_vm_readv process_vm_writev pselect6 ptrace pwrite64 pwritev pwritev2
    read readahead readlink readlinkat readv recvfrom recvmmsg recvmsg remap_file_pages removexattr
    removexattrat rename renameat renameat2 restart_syscall riscv_flush_icache riscv_hwprobe rmdir
    rseq rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend
    rt_sigtimedwait rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min
    sched_getaffinity sched_getattr sched_getparam sched_getscheduler sched_rr_get_interval
    sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield seccomp select
    semctl semget semop semtimedop sendfile sendmmsg sendmsg sendto set_mempolicy
    set_mempolicy_home_node set_robust_list set_thread_area set_tid_address setfsgid setfsuid setgid
    setgroups setitimer setpgid setpriority setregid setresgid setresuid setreuid setrlimit setsid
    setsockopt setuid setxattr setxattrat shmat shmctl shmdt shmget shutdown sigaltstack signalfd
    signalfd4 socketpair splice stat statfs statmount statx symlink symlinkat sync sync_file_range
    syncfs sysinfo tee tgkill time timer_create timer_delete timer_getoverrun timer_gettime
    timer_settime timerfd_create timerfd_gettime timerfd_settime times tkill truncate umask uname
    unlink unlinkat uretprobe utime utimensat utimes vfork vmsplice wait4 waitid write writev
";

/// The equivalent calls of 32-bit programs. The native architecture ignores these names.
const ALLOWED_32_BIT: &str = "
    _llseek _newselect arm_fadvise64_64 arm_sync_file_range breakpoint cacheflush chown32
    clock_adjtime64 clock_getres_time64 clock_gettime64 clock_nanosleep_time64 fadvise64_64 fchown32
    fcntl64 fstat64 fstatat64 fstatfs64 ftruncate64 futex_time64 getegid32 geteuid32 getgid32
    getgroups32 getresgid32 getresuid32 getuid32 io_pgetevents_time64 ipc lchown32 lstat64 mmap2
    mq_timedreceive_time64 mq_timedsend_time64 ppoll_time64 pselect6_time64 recv recvmmsg_time64
    rt_sigtimedwait_time64 sched_rr_get_interval_time64 semtimedop_time64 send sendfile64 set_tls
    setfsgid32 setfsuid32 setgid32 setgroups32 setregid32 setresgid32 setresuid32 setreuid32
    setuid32 sigprocmask sigreturn stat64 statfs64 sync_file_range2 timer_gettime64 timer_settime64
    timerfd_gettime64 timerfd_settime64 truncate64 ugetrlimit utimensat_time64 waitpid
";

/// The additional calls that each capability allows.
const BY_CAPABILITY: [(Capability, &str); 12] = [
    (Capability::Bpf, "bpf"),
    (Capability::DacReadSearch, "open_by_handle_at"),
    (Capability::Perfmon, "perf_event_open"),
    (
        Capability::SysAdmin,
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie lsm_get_self_attr lsm_list_modules
         lsm_set_self_attr mount mount_setattr move_mount open_tree perf_event_open quotactl quotactl_fd setdomainname
         sethostname setns syslog umount umount2 unshare",
    ),
    (Capability::SysBoot, "reboot"),
    (Capability::SysModule, "delete_module finit_module init_module"),
    (Capability::SysPacct, "acct"),
    (Capability::SysPtrace, "kcmp pidfd_getfd process_madvise"),
    (Capability::SysRawio, "ioperm iopl"),
    (Capability::SysTime, "clock_settime clock_settime64 settimeofday stime"),
    (Capability::SysTtyConfig, "vhangup"),
    (Capability::Syslog, "syslog"),
];

/// The `CLONE_NEW*` flags of all namespaces.
const NEW_NAMESPACES: u64 = 0x7e02_0080;

/// The 32-bit architecture that this machine can also run. A filter that omits it kills such programs at their first
/// system call.
pub const ARCH_32_BIT: Option<Arch> = if cfg!(target_arch = "x86_64") {
    Some(Arch::ScmpArchX86)
} else if cfg!(target_arch = "aarch64") {
    Some(Arch::ScmpArchArm)
} else {
    None
};

/// Builds the profile for a task with these capabilities.
pub fn profile(caps: &Capabilities) -> Result<LinuxSeccomp> {
    let by_capability =
        BY_CAPABILITY.iter().filter(|(capability, _)| caps.contains(capability)).map(|(_, names)| *names);
    let names = [ALLOWED, ALLOWED_32_BIT].into_iter().chain(by_capability).flat_map(str::split_ascii_whitespace);
    let names: Vec<String> = names.map(str::to_owned).collect();
    let allowed = LinuxSyscallBuilder::default().names(names).action(Action::ScmpActAllow).build()?;
    // This rule must come first. Otherwise the library allows `socketcall` for every call that it multiplexes,
    // including `socket`.
    let mut rules = vec![unseen("socketcall")?, allowed];
    if !caps.contains(&Capability::SysAdmin) {
        // Allow threads and processes, but no new namespaces. The library reads the mask from `value_two`.
        rules.push(allow_if("clone", Operator::ScmpCmpMaskedEq, 0, Some(NEW_NAMESPACES))?);
        rules.push(unseen("clone3")?);
    }
    // Allow every family except AF_ALG (38, kernel cryptography) and AF_VSOCK (40, the hypervisor). Compare the lower
    // 32 bits, which are all that the kernel reads.
    for (mask, family) in [(!31_u32, 0), (!3, 32), (!1, 36), (!0, 39), (!0, 41), (!1, 42), (!1, 44)] {
        rules.push(allow_if("socket", Operator::ScmpCmpMaskedEq, family, Some(mask.into()))?);
    }
    // Allow the harmless execution domains and the query for the current one.
    for domain in [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff] {
        rules.push(allow_if("personality", Operator::ScmpCmpEq, domain, None)?);
    }
    LinuxSeccompBuilder::default()
        .default_action(Action::ScmpActErrno)
        .default_errno_ret(libc::EPERM as u32)
        .architectures([Arch::ScmpArchNative].into_iter().chain(ARCH_32_BIT).collect::<Vec<_>>())
        .syscalls(rules)
        .build()
}

/// Denies a call whose arguments are in memory, where a filter cannot inspect them.
///
/// ENOSYS makes libraries fall back from `clone3` to `clone`. Programs that support only `socketcall` get no sockets.
fn unseen(name: &str) -> Result<LinuxSyscall> {
    let refused = LinuxSyscallBuilder::default().names(vec![name.to_owned()]).action(Action::ScmpActErrno);
    refused.errno_ret(libc::ENOSYS as u32).build()
}

fn allow_if(
    name: &str,
    operator: Operator,
    value: u64,
    value_two: Option<u64>,
) -> std::result::Result<LinuxSyscall, OciSpecError> {
    let mut argument = LinuxSeccompArgBuilder::default().index(0_usize).value(value).op(operator);
    if let Some(value_two) = value_two {
        argument = argument.value_two(value_two);
    }
    LinuxSyscallBuilder::default()
        .names(vec![name.to_owned()])
        .action(Action::ScmpActAllow)
        .args(vec![argument.build()?])
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_capability_allows_its_system_calls() {
        let allows = |capability: Capability, call: &str| {
            let profile = profile(&Capabilities::from([capability])).unwrap();
            let mut rules = profile.syscalls().iter().flatten().filter(|rule| rule.args().is_none());
            rules.any(|rule| rule.action() == Action::ScmpActAllow && rule.names().iter().any(|name| name == call))
        };
        for (capability, call) in [
            (Capability::SysAdmin, "mount"),
            (Capability::SysAdmin, "clone"),
            (Capability::SysAdmin, "clone3"),
            (Capability::SysPtrace, "pidfd_getfd"),
            (Capability::SysTime, "clock_settime"),
        ] {
            assert!(allows(capability, call) && !allows(Capability::Chown, call), "{capability:?} {call}");
        }
    }

    #[test]
    fn programs_of_32_bits_have_their_calls_and_no_others() {
        let profile = profile(&Capabilities::default()).unwrap();
        assert_eq!(profile.architectures().iter().flatten().copied().nth(1), ARCH_32_BIT);
        // Of several unconditional rules for a call, the first applies.
        let action = |call: &str| {
            let mut rules = profile.syscalls().iter().flatten().filter(|rule| rule.args().is_none());
            let rule = rules.find(|rule| rule.names().iter().any(|name| name == call));
            rule.map(|rule| (rule.action(), rule.errno_ret()))
        };
        let unknown = Some((Action::ScmpActErrno, Some(libc::ENOSYS as u32)));
        for (call, wanted) in [
            ("mmap2", Some((Action::ScmpActAllow, None))),
            ("socketcall", unknown),
            ("clone3", unknown),
            ("clone", None),
            ("socket", None),
            ("umount", None),
            ("clock_settime64", None),
        ] {
            assert_eq!(action(call), wanted, "{call}");
        }
    }
}

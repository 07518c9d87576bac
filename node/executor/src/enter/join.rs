//! Starts a process inside a running container.
//!
//! The process joins the container's cgroups and namespaces. Its child then takes on the restrictions of the
//! container's first process: user, resource limits, capabilities and seccomp filter.

use std::ffi::{CString, OsStr};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use libcontainer::capabilities;
use libcontainer::oci_spec::runtime as oci;
use libcontainer::syscall::syscall::create_syscall;
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::{set_child_subreaper, set_dumpable, set_no_new_privs, set_pdeathsig};
use nix::sys::signal::{SigHandler, SigSet, SigmaskHow, Signal, signal, sigprocmask};
use nix::unistd::{Pid, execvpe};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::{protection, spare};
use rialto_node_task::passwd::User;

use super::{Entered, reaper};
use crate::oci::unknown_calls::Filter;
use crate::oci::{apparmor, spec};

/// The program to run.
pub struct Program {
    pub arguments: Vec<String>,
    /// `NAME=VALUE`. A value from a secret need not be UTF-8.
    pub environment: Vec<Vec<u8>>,
    pub working_dir: String,
    pub user: User,
    /// Standard input, output and error.
    pub streams: [OwnedFd; 3],
    /// Whether the streams are a terminal.
    pub terminal: bool,
    /// Whether the program runs below a [`reaper`].
    pub has_reaper: bool,
}

/// Starts a child in the container that dies with this process.
///
/// If the program cannot be executed, the child writes the reason to `error_pipe` and exits with 126 or 127.
pub fn start(entered: &Entered, program: &Program, spec: &oci::Spec, error_pipe: &OwnedFd) -> io::Result<Pid> {
    let (read, write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    // An intermediate process joins the container. This one stays outside, where the task cannot see it and is not
    // charged for it.
    match raw_clone(libc::SIGCHLD)? {
        0 => {
            let code = match join(entered, spec).and_then(|()| raw_clone(libc::CLONE_PARENT | libc::SIGCHLD)) {
                Ok(0) => become_program(program, spec, error_pipe, entered.plan.container.options().build),
                Ok(pid) => i32::from(write_all(&write, &pid.to_ne_bytes()).is_err()),
                Err(error) => {
                    let _ = write_all(error_pipe, error.to_string().as_bytes());
                    1
                }
            };
            // SAFETY: `_exit` ends the process without running any cleanup code inherited from the parent.
            unsafe { libc::_exit(code) }
        }
        between => {
            drop(write);
            let mut bytes = [0; 4];
            let came = io::Read::read_exact(&mut std::fs::File::from(read), &mut bytes);
            let _ = nix::sys::wait::waitpid(Pid::from_raw(between), None);
            came.map_err(|_| io::Error::other("cannot enter the container"))?;
            Ok(Pid::from_raw(i32::from_ne_bytes(bytes)))
        }
    }
}

/// Like `fork`, but with clone flags. Returns 0 in the child.
fn raw_clone(flags: i32) -> io::Result<i32> {
    // SAFETY: without a new stack or shared memory, `clone` acts as `fork`. The process has one thread.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags as libc::c_ulong, 0, 0, 0, 0) };
    Ok(Errno::result(pid)? as i32)
}

fn write_all(to: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    std::fs::File::from(to.try_clone()?).write_all(bytes)
}

fn join(entered: &Entered, spec: &oci::Spec) -> io::Result<()> {
    // Use the task's OOM score instead of inheriting the daemon's, which is killed last.
    let score = protection::score_of(entered.init).unwrap_or_else(|| protection::score(None));
    protection::set_score(std::process::id() as i32, score);
    if entered.plan.is_spare() {
        spare::demote_process(std::process::id() as i32)?;
    }
    apparmor::leave_host_profiles(&entered.plan.container);
    // The container must not inspect a process that still has access to the host.
    set_dumpable(false)?;
    let hierarchies = Hierarchies::find()?;
    hierarchies
        .join(&entered.plan.cgroup, entered.init)
        .map_err(|error| io::Error::other(format!("cannot join the container's cgroup: {error}")))?;
    let all = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWNET
        | CloneFlags::CLONE_NEWCGROUP;
    let users = if entered.plan.remap.is_some() { CloneFlags::CLONE_NEWUSER } else { CloneFlags::empty() };
    if !users.is_empty() {
        // Raise the limits now: the process loses that capability in the user namespace.
        let limits = spec.process().as_ref().and_then(|process| process.rlimits().as_ref());
        limits.into_iter().flatten().try_for_each(spec::raise)?;
    }
    setns(&entered.pidfd.0, all | users)
        .map_err(|errno| io::Error::other(format!("cannot join the container's namespaces: {}", errno.desc())))
}

/// Executes the program. Returns only on failure, with the exit code to use.
fn become_program(program: &Program, spec: &oci::Spec, error_pipe: &OwnedFd, is_build: bool) -> i32 {
    // Only Rialto's own processes avoid huge pages.
    let _ = nix::sys::prctl::set_thp_disable(false);
    let (code, why) = match bind(program, spec, is_build) {
        Err(error) => (126, format!("{}: {error}", program.arguments[0])),
        Ok(()) => {
            if program.has_reaper {
                reaper::fork_reaper();
            }
            let (words, environment) = (as_c(&program.arguments), as_c(&program.environment));
            let name = words.first().cloned().unwrap_or_default();
            // Search the `PATH` of the program's own environment.
            let path = program.environment.iter().find_map(|line| line.strip_prefix(b"PATH="));
            // SAFETY: the process has one thread.
            unsafe { std::env::set_var("PATH", OsStr::from_bytes(path.unwrap_or(b"/usr/local/bin:/usr/bin:/bin"))) };
            match execvpe(&name, &words, &environment) {
                Err(Errno::ENOENT | Errno::ENOTDIR) => (127, format!("{}: not found", program.arguments[0])),
                Err(errno) => (126, format!("{}: {}", program.arguments[0], errno.desc().to_lowercase())),
            }
        }
    };
    let _ = write_all(error_pipe, why.as_bytes());
    code
}

fn as_c(words: &[impl AsRef<[u8]>]) -> Vec<CString> {
    words.iter().map(|word| CString::new(word.as_ref())).collect::<Result<_, _>>().unwrap_or_default()
}

fn bind(program: &Program, spec: &oci::Spec, is_build: bool) -> io::Result<()> {
    let failed = |what: &str| {
        let what = what.to_string();
        move |errno: Errno| io::Error::other(format!("{what}: {}", errno.desc()))
    };
    let process =
        spec.process().as_ref().ok_or_else(|| io::Error::other("the container's OCI configuration has no process"))?;

    // Give the program its own session and streams, and none of this process's other descriptors.
    nix::unistd::setsid().map_err(failed("session"))?;
    for (at, stream) in program.streams.iter().enumerate() {
        // SAFETY: this process owns its standard descriptors and may replace them.
        Errno::result(unsafe { libc::dup2(stream.as_raw_fd(), at as i32) }).map_err(failed("streams"))?;
    }
    if program.terminal {
        // SAFETY: the request takes no pointer.
        Errno::result(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) }).map_err(failed("terminal"))?;
    }
    // SAFETY: the call only marks descriptors as close-on-exec.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };

    let system = create_syscall();
    for limit in process.rlimits().iter().flatten() {
        system.set_rlimit(limit).map_err(|error| io::Error::other(format!("cannot set resource limits: {error}")))?;
    }

    // Change directory before dropping privileges, as the first process did: the user may lack access to it.
    let moved = nix::unistd::chdir(program.working_dir.as_str());

    let groups: Vec<libc::gid_t> = program.user.groups.clone();
    // SAFETY: the length matches the list.
    Errno::result(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) }).map_err(failed("groups"))?;

    // The seccomp filter is loaded last, unless it must be loaded while the process still has its capabilities.
    let mut profile = spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
    // A builder runs in a session, and its steps may use `sudo`.
    if process.no_new_privileges() != Some(true) || (is_build && program.user.uid == 0) {
        // Without `no_new_privs`, loading a filter needs a capability.
        profile.take().map_or(Ok(()), load_profile)?;
    } else {
        set_no_new_privs().map_err(failed("no-new-privileges"))?;
    }

    // Become the user. The capabilities are kept through that change, and reduced below.
    // SAFETY: the call takes only flags.
    Errno::result(unsafe { libc::prctl(libc::PR_SET_KEEPCAPS, 1, 0, 0, 0) }).map_err(failed("capabilities"))?;
    // SAFETY: the call takes only integers.
    Errno::result(unsafe { libc::setresgid(program.user.gid, program.user.gid, program.user.gid) })
        .map_err(failed("group"))?;
    // SAFETY: the call takes only integers.
    Errno::result(unsafe { libc::setresuid(program.user.uid, program.user.uid, program.user.uid) })
        .map_err(failed("user"))?;

    let lost = |error| io::Error::other(format!("cannot set capabilities: {error}"));
    capabilities::reset_effective(system.as_ref()).map_err(lost)?;
    if let Some(caps) = process.capabilities() {
        let mut caps = caps.clone();
        if program.user.uid != 0 {
            caps.set_effective(Some(Default::default())).set_permitted(Some(Default::default()));
        } else if caps.effective().as_ref().is_none_or(|held| held.is_empty()) {
            // The container runs as another user. A root session gets the container's bounding set.
            let most = caps.bounding().clone();
            caps.set_effective(most.clone()).set_permitted(most);
        }
        capabilities::drop_privileges(&caps, system.as_ref()).map_err(lost)?;
    }

    // Retry as the user: on a network file system, root may be the one without access.
    moved
        .or_else(|_| nix::unistd::chdir(program.working_dir.as_str()))
        .map_err(failed(&format!("working directory {}", program.working_dir)))?;

    // Set it after changing the user, which would clear it.
    set_pdeathsig(Signal::SIGKILL).map_err(failed("parent-death signal"))?;

    for signal_ in Signal::iterator().filter(|kind| !matches!(kind, Signal::SIGKILL | Signal::SIGSTOP)) {
        // SAFETY: the default disposition runs none of our code.
        let _ = unsafe { signal(signal_, SigHandler::SigDfl) };
    }
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None).map_err(failed("signal mask"))?;

    if program.has_reaper {
        set_child_subreaper(true).map_err(failed("subreaper"))?;
    }
    profile.map_or(Ok(()), load_profile)
}

fn load_profile(profile: &oci::LinuxSeccomp) -> io::Result<()> {
    libcontainer::seccomp::initialize_seccomp(profile)
        .map_err(|error| io::Error::other(format!("cannot load the seccomp filter: {error}")))?;
    // A custom profile may forbid further filters. Unknown calls then fail with the profile's own error.
    let _ = Filter::for_profile(profile).map(|filter| filter.load());
    Ok(())
}

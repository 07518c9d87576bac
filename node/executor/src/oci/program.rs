//! Runs in a container's first process, between the library's set-up and the task's program.

use std::io::{PipeReader, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::PathBuf;
use std::sync::Arc;

use libcontainer::oci_spec::runtime as oci;
use libcontainer::workload;
use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SigHandler, SigSet, SigmaskHow, Signal, signal, sigprocmask};
use nix::unistd::{chdir, dup2_stderr, execvp};
use rialto_node_task::secret_variables::SecretVariables;

use super::init;
use super::unknown_calls::Filter;

/// The last steps inside the container before the task's program is executed.
#[derive(Clone)]
pub struct Program {
    /// A pidfd of the shim, this process's future parent. It becomes readable when the shim dies.
    pub shim: Arc<OwnedFd>,
    /// Whether to run the minimal init before the task's program.
    pub init: bool,
    /// Whether to make the standard streams the controlling terminal.
    pub terminal: bool,
    /// The seccomp profile, unless the library loads it.
    pub profile: Option<Filter>,
    /// The filter to load after the seccomp profile.
    pub unknown_calls: Option<Filter>,
    /// Whether the process has `CAP_SYS_ADMIN` only to load that filter.
    pub borrows_sys_admin: bool,
    /// If present, the library starts the process early. The process then loads its filters while the shim completes the
    /// container, and waits for a byte from this pipe.
    pub release: Option<Arc<PipeReader>>,
    /// The working directory, unless the library enters it.
    pub working_dir: Option<PathBuf>,
    /// The task's standard error, if descriptor 2 belongs to the hooks until they have run.
    pub stderr: Option<Arc<OwnedFd>>,
    /// The variables that the library must not see, because it stores its configuration and passes it to hooks.
    pub secret_variables: SecretVariables,
}

impl Program {
    fn load_filters(&self) -> Result<(), String> {
        let loaded = self.profile.iter().try_for_each(Filter::load);
        loaded.map_err(|error| format!("cannot load the seccomp filter: {error}"))?;
        // A custom profile may forbid further filters. Unknown calls then fail with the profile's own error.
        let _ = self.unknown_calls.as_ref().map(Filter::load);
        Ok(())
    }

    fn wait_for(&self, mut release: &PipeReader) -> Result<(), String> {
        self.load_filters()?;
        release.read_exact(&mut [0]).map_err(|error| format!("the shim did not start the task: {error}"))
    }
}

impl workload::Executor for Program {
    fn validate(&self, _: &oci::Spec) -> Result<(), workload::ExecutorValidationError> {
        let fail = |what: &str, errno: Errno| {
            workload::ExecutorValidationError::ArgValidationError(format!("{what}: {errno}"))
        };
        // Only Rialto's own processes avoid huge pages.
        let _ = nix::sys::prctl::set_thp_disable(false);
        if let Some(dir) = &self.working_dir {
            // The second call fails if a symlink has led out of the container's root.
            let entered = chdir(dir).and_then(|()| nix::unistd::getcwd());
            entered.map_err(|errno| fail(&format!("working directory {}", dir.display()), errno))?;
        }
        // The library calls this method right after the point at which it would load the profile.
        if self.release.is_none() {
            self.load_filters().map_err(workload::ExecutorValidationError::ArgValidationError)?;
        }
        if self.borrows_sys_admin {
            drop_sys_admin().map_err(|errno| fail("capabilities", errno))?;
        }
        // Set it after changing the user, which would clear it.
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(|errno| fail("parent-death signal", errno))?;
        if is_readable(self.shim.as_raw_fd()) {
            return Err(fail("the shim has exited", Errno::ESRCH));
        }
        // The Rust runtime ignores SIGPIPE. A task starts with default dispositions.
        for number in 1..=31 {
            if let Ok(which) = Signal::try_from(number)
                && !matches!(which, Signal::SIGKILL | Signal::SIGSTOP)
            {
                // SAFETY: the default disposition runs none of our code.
                let _ = unsafe { signal(which, SigHandler::SigDfl) };
            }
        }
        sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None).map_err(|errno| fail("signal mask", errno))
    }

    /// Never returns. On failure it exits with the codes that shells and Docker use.
    fn exec(&self, spec: &oci::Spec) -> Result<(), workload::ExecutorError> {
        let arguments = spec.process().as_ref().and_then(|process| process.args().clone()).unwrap_or_default();
        let as_c: Result<Vec<_>, _> = arguments.iter().map(|word| std::ffi::CString::new(word.as_str())).collect();
        if let Some(stderr) = &self.stderr {
            if let Err(errno) = dup2_stderr(stderr.as_fd()) {
                exit(126, &format!("cannot set the standard error: {errno}"));
            }
            // The init would keep the stream open.
            // SAFETY: this method never returns, so nothing uses or closes the descriptor again.
            unsafe { libc::close(stderr.as_raw_fd()) };
        }
        if let Some(Err(reason)) = self.release.as_deref().map(|release| self.wait_for(release)) {
            exit(126, &reason);
        }
        if self.terminal {
            // SAFETY: the request takes no pointer. If it fails, the terminal works but sends no signals.
            let _ = unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) };
        }
        if self.init {
            init::fork_init();
        }
        for (name, value) in &self.secret_variables.0 {
            // SAFETY: the process has one thread.
            unsafe { std::env::set_var(name, value) };
        }
        let errno = match as_c {
            Ok(words) if !words.is_empty() => execvp(&words[0], &words).err().unwrap_or(Errno::EINVAL),
            _ => Errno::EINVAL,
        };
        let name = arguments.first().map_or("", String::as_str);
        let (code, why) = match errno {
            Errno::ENOENT | Errno::ENOTDIR => (127, "not found".to_owned()),
            Errno::EACCES => (126, "permission denied".to_owned()),
            other => (126, other.desc().to_owned()),
        };
        exit(code, &format!("{name}: {why}"))
    }
}

fn exit(code: i32, reason: &str) -> ! {
    eprintln!("rialto: {reason}");
    // SAFETY: `_exit` ends the process without running any cleanup code inherited from the shim.
    unsafe { libc::_exit(code) }
}

fn is_readable(fd: RawFd) -> bool {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    // SAFETY: the caller's `Arc` keeps the descriptor open.
    let fd = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
    let mut fds = [PollFd::new(fd.as_fd(), PollFlags::POLLIN)];
    matches!(poll(&mut fds, PollTimeout::ZERO), Ok(1))
}

/// Removes `CAP_SYS_ADMIN` from this process's effective and permitted sets.
fn drop_sys_admin() -> Result<(), Errno> {
    /// From `linux/capability.h`.
    const VERSION_3: u32 = 0x2008_0522;
    const SYS_ADMIN: u32 = 1 << 21;
    // The header is the version and a PID. The data is the effective, permitted and inheritable set, in two halves.
    let (mut header, mut sets) = ([VERSION_3, 0], [0_u32; 6]);
    // SAFETY: both arrays have the layout and size that this version requires.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    sets[..2].iter_mut().for_each(|set| *set &= !SYS_ADMIN);
    // SAFETY: as above.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) }).map(drop)
}

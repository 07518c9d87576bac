//! A minimal init for tasks that request one or run under a lease.
//!
//! It stays the container's first process and runs the task's program as its child. It forwards signals, reaps orphans
//! and exits with the child's code. It is a fork of the shim, so it needs no file in the container.

use std::ffi::CStr;
use std::mem::MaybeUninit;

use nix::errno::Errno;
use nix::libc;
use nix::sys::prctl::{set_dumpable, set_name, set_pdeathsig};
use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
use nix::unistd::{ForkResult, fork};

/// The polling interval for the child's exit if waiting for signals is forbidden.
const POLL_INTERVAL_US: u32 = 50_000;
/// The descriptors that an init inherits from the shim are below this number.
const INHERITED_MAX: i32 = 1024;

/// Forks. The parent becomes the init; the child returns and executes the task's program.
pub fn fork_init() {
    let all = SigSet::all();
    // Block all signals, so that those sent before the child exists stay pending.
    if sigprocmask(SigmaskHow::SIG_SETMASK, Some(&all), None).is_err() {
        return;
    }
    // The program may read the name before the parent runs again. Its own name changes with its `exec`.
    let _ = set_name(c"init");
    // SAFETY: the process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Child) => {
            // The child dies with the first process anyway, because they share a PID namespace.
            let _ = set_pdeathsig(None);
            let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None);
        }
        Ok(ForkResult::Parent { child }) => {
            close_inherited();
            stay(c"init", child.as_raw(), &all)
        }
        // If the fork fails, the program runs without an init.
        Err(_) => drop(sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)),
    }
}

/// Closes what an `exec` would close. The shim's end of the task's input is among it, and the input ends only when no
/// process holds that. A custom seccomp profile may kill a process for `close_range`.
fn close_inherited() {
    for fd in 3..INHERITED_MAX {
        // SAFETY: the init uses no descriptor, and never returns to the code that owns them.
        unsafe { libc::close(fd) };
    }
}

/// Runs the init loop under the process name `name`, until `child` exits. The signals in `all` must be blocked.
///
/// It uses raw signal numbers, because real-time signals have no names.
pub fn stay(name: &CStr, child: i32, all: &SigSet) -> ! {
    // The container must not inspect this copy of a host program.
    let _ = set_dumpable(false);
    let _ = set_name(name);
    // Close the standard streams, so that they end when the task closes them.
    // SAFETY: nothing in this process uses them any more.
    unsafe {
        for fd in 0..3 {
            libc::close(fd);
        }
    }
    loop {
        let mut info = MaybeUninit::<libc::siginfo_t>::uninit();
        // SAFETY: the arguments are a valid signal set and a buffer for the signal's details.
        let signal = unsafe { libc::sigwaitinfo(all.as_ref(), info.as_mut_ptr()) };
        // A custom seccomp profile may forbid waiting for signals.
        let is_refused = signal < 0 && Errno::last() != Errno::EINTR;
        if signal == libc::SIGCHLD || is_refused {
            if let Some(code) = reap(child) {
                // SAFETY: `_exit` ends the process without running any cleanup code inherited from the shim.
                unsafe { libc::_exit(code) }
            }
            if is_refused {
                // SAFETY: the call takes only an integer.
                unsafe { libc::usleep(POLL_INTERVAL_US) };
            }
            continue;
        }
        // The kernel sends terminal signals to the child as well, so do not forward those.
        // SAFETY: `sigwaitinfo` filled in the buffer when it returned a signal.
        if signal > 0 && unsafe { info.assume_init_ref() }.si_code != libc::SI_KERNEL {
            // SAFETY: the call takes only integers.
            unsafe { libc::kill(child, signal) };
        }
    }
}

/// Reaps all exited processes. Returns the child's exit code if it is among them.
fn reap(child: i32) -> Option<i32> {
    let (mut code, mut status) = (None, 0);
    loop {
        // SAFETY: the pointer refers to a local integer.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            // The remaining processes are running, or there are none.
            ..=0 => return code,
            pid if pid != child => {}
            _ if libc::WIFSIGNALED(status) => code = Some(128 + libc::WTERMSIG(status)),
            _ => code = Some(libc::WEXITSTATUS(status)),
        }
    }
}

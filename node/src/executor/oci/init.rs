//! A small init for tasks that ask for one, or have a lease: the container's first process, which stays behind when
//! the task's own program is started as its child. It hands signals on, reaps what is orphaned,
//! and ends as its child does. It needs no file in the container: it is the shim's copy, gone on.

use std::mem::MaybeUninit;

use nix::errno::Errno;
use nix::libc;
use nix::sys::prctl::{set_dumpable, set_name, set_pdeathsig};
use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
use nix::unistd::{ForkResult, fork};

/// Between two looks for the child's end, where nothing tells of it.
const LOOK_EVERY_US: u32 = 50_000;

/// Splits the process: it returns in the child, which is to become the task's program.
pub fn go_before() {
    let all = SigSet::all();
    // From here on nothing is lost: what comes before the child exists waits.
    if sigprocmask(SigmaskHow::SIG_SETMASK, Some(&all), None).is_err() {
        return;
    }
    // SAFETY: the process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Child) => {
            // What killed the first process killed this one, too: they share a pid namespace.
            let _ = set_pdeathsig(None);
            let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None);
        }
        Ok(ForkResult::Parent { child }) => stay(child.as_raw(), &all),
        // Without a second process the task's program does without an init.
        Err(_) => drop(sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)),
    }
}

/// Signals are plain numbers here: the real-time ones have no names.
fn stay(child: i32, all: &SigSet) -> ! {
    // Nothing in the container may look into this copy of a program of the machine's.
    let _ = set_dumpable(false);
    let _ = set_name(c"init");
    // Its streams are the task's: they end when the task closes them.
    // SAFETY: nothing in this process uses them any more.
    unsafe {
        for fd in 0..3 {
            libc::close(fd);
        }
    }
    loop {
        let mut told = MaybeUninit::<libc::siginfo_t>::uninit();
        // SAFETY: a set, and room for what is told of the signal.
        let signal = unsafe { libc::sigwaitinfo(all.as_ref(), told.as_mut_ptr()) };
        // A service's own profile of system calls may forbid to wait for signals.
        let is_refused = signal < 0 && Errno::last() != Errno::EINTR;
        if signal == libc::SIGCHLD || is_refused {
            if let Some(code) = reap(child) {
                // SAFETY: ends this process at once; nothing of the shim's that it copied may run.
                unsafe { libc::_exit(code) }
            }
            if is_refused {
                // SAFETY: a number only.
                unsafe { libc::usleep(LOOK_EVERY_US) };
            }
            continue;
        }
        // What the keys of a terminal send comes from the kernel, and to the child as well.
        // SAFETY: with a signal it was filled in.
        if signal > 0 && unsafe { told.assume_init_ref() }.si_code != libc::SI_KERNEL {
            // SAFETY: numbers only.
            unsafe { libc::kill(child, signal) };
        }
    }
}

/// Takes in everything that has ended; the child's code, if it has.
fn reap(child: i32) -> Option<i32> {
    let (mut code, mut status) = (None, 0);
    loop {
        // SAFETY: a number of our own.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            // The others live, or there are none.
            ..=0 => return code,
            pid if pid != child => {}
            _ if libc::WIFSIGNALED(status) => code = Some(128 + libc::WTERMSIG(status)),
            _ => code = Some(libc::WEXITSTATUS(status)),
        }
    }
}

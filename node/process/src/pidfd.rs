//! Signals a process and waits for it, despite the reuse of its ID.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Instant;

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};

/// How many milliseconds to wait for a killed process. Only one that is blocked in the kernel takes longer.
const KILLED_MS_MAX: u16 = 10_000;

/// A process descriptor. It becomes readable when the process exits.
pub struct Pidfd(pub OwnedFd);

impl Pidfd {
    /// Opens whatever process has `pid`.
    pub fn of(pid: i32) -> io::Result<Self> {
        // SAFETY: the call takes no pointers and returns a new descriptor.
        let fd = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
        // SAFETY: the descriptor was just created and has no other owner.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Sends a signal. It is not an error if the process has already exited.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        let info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: a null siginfo asks the kernel to fill it in as kill(2) would.
        let sent = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.0.as_raw_fd(), signal, info, 0) };
        match Errno::result(sent) {
            Ok(_) | Err(Errno::ESRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Kills the process and waits a limited time for it to exit.
    pub fn kill(&self) {
        if self.signal(libc::SIGKILL).is_ok() {
            self.wait(KILLED_MS_MAX);
        }
    }

    /// Frees the private memory of a process that has been killed, without waiting for it to run. Before Linux 5.15 it
    /// does nothing.
    pub fn release_memory(&self) {
        // SAFETY: the call takes only integers. After a failure, the process frees its memory when it exits.
        unsafe { libc::syscall(libc::SYS_process_mrelease, self.0.as_raw_fd(), 0) };
    }

    /// Waits at most `ms_max` milliseconds for the process to exit. Returns whether it has.
    pub fn wait(&self, ms_max: u16) -> bool {
        let mut fds = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        let began = Instant::now();
        loop {
            let waited_ms = u16::try_from(began.elapsed().as_millis()).unwrap_or(u16::MAX);
            match poll(&mut fds, ms_max.saturating_sub(waited_ms)) {
                // A signal handler has run, for example for the exit of another child. `SA_RESTART` does not cover `poll`.
                Err(Errno::EINTR) => {}
                result => return result == Ok(1),
            }
        }
    }
}

impl AsRawFd for Pidfd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::thread::JoinHandleExt;
    use std::time::Duration;

    use nix::sys::signal::{SigHandler, Signal, signal};

    use super::*;

    #[test]
    fn signals_neither_shorten_nor_extend_a_wait() {
        extern "C" fn ignore(_: i32) {}
        // SAFETY: the handler does nothing.
        unsafe { signal(Signal::SIGURG, SigHandler::Handler(ignore)) }.unwrap();
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pidfd = Pidfd::of(child.id() as i32).unwrap();
        let waiter = std::thread::spawn(move || {
            let began = Instant::now();
            (pidfd.wait(200), began.elapsed())
        });
        while !waiter.is_finished() {
            // SAFETY: the thread has not been joined, so its ID is valid.
            unsafe { libc::pthread_kill(waiter.as_pthread_t(), libc::SIGURG) };
            std::thread::sleep(Duration::from_millis(5));
        }
        child.kill().and_then(|()| child.wait()).unwrap();
        let (has_exited, waited) = waiter.join().unwrap();
        assert!(!has_exited && waited >= Duration::from_millis(200), "{has_exited} after {waited:?}");
    }
}

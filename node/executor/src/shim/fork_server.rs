//! The fork server: a single-threaded process that forks a shim for each request of the daemon.
//!
//! Executing `rialtod` takes milliseconds, and its relocations make more than a megabyte of pages private. A fork is
//! quicker and shares those pages. The server exits with the daemon or when it is idle. Shims do not depend on it.

use std::ffi::{OsStr, c_char};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{Shutdown, shutdown};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout};
use rialto_node_task::fork_request::{self, ForkRequest, Name, PLACEHOLDER};
use rialto_node_task::start_gate::Gate;

/// How long the server waits for a request before it exits, in milliseconds.
const IDLE_MS: u16 = 60_000;

unsafe extern "C" {
    /// The C library's copy of `argv[0]`.
    static program_invocation_name: *mut c_char;
}

/// Returns whether the argument of `rialtod shim` selects the server.
pub fn is_selected(dir: &Path) -> bool {
    dir.as_os_str().as_bytes().ends_with(PLACEHOLDER)
}

/// Serves the socket at descriptor 0. Returns the task's directory and start gate in each new shim, and `None` when the
/// server is done. `before_fork` runs for each request.
pub fn serve(placeholder: &Path, mut before_fork: impl FnMut()) -> io::Result<Option<(PathBuf, Gate)>> {
    let _ = nix::sys::prctl::set_name(c"rialto-fork");
    // SAFETY: the daemon passed descriptor 0, and nothing else in this process uses it.
    let socket = unsafe { BorrowedFd::borrow_raw(0) }.try_clone_to_owned()?;
    loop {
        match poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], IDLE_MS) {
            // Later requests fail in the daemon, which starts another server. One that is already queued is served.
            Ok(0) => shutdown(socket.as_raw_fd(), Shutdown::Read)?,
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let Some(request) = ForkRequest::receive(&socket)? else { return Ok(None) };
        before_fork();
        let Some(forked) = fork_sibling().transpose() else {
            let dir = placeholder.with_file_name(OsStr::from_bytes(&request.name));
            return become_shim(request).map(|gate| Some((dir, gate)));
        };
        // The control socket must close when the shim exits.
        drop(request);
        if fork_request::respond(&socket, forked).is_err() {
            return Ok(None);
        }
    }
}

/// Forks a process whose parent is the daemon, which reaps it. Returns `None` in the new process.
fn fork_sibling() -> nix::Result<Option<Pid>> {
    let flags = (libc::CLONE_PARENT | libc::SIGCHLD) as libc::c_ulong;
    // SAFETY: the process has one thread. Without a new stack, the call behaves like fork(2).
    let pid = Errno::result(unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) })?;
    Ok((pid != 0).then(|| Pid::from_raw(pid as i32)))
}

/// Gives a new process the descriptors, network namespace and command line of a shim.
fn become_shim(request: ForkRequest) -> io::Result<Gate> {
    let ForkRequest { name, streams: [stdin, stdout, stderr], gate, network } = request;
    dup2_stderr(stderr)?;
    dup2_stdout(stdout)?;
    dup2_stdin(stdin)?;
    if let Some(network) = network {
        setns(network, CloneFlags::CLONE_NEWNET)?;
    }
    show_in_command_line(&name)?;
    Ok(Gate::Closed(gate.into()))
}

/// Replaces the placeholder in `/proc/PID/cmdline`. Daemons recognize a task's shim by its last argument.
fn show_in_command_line(name: &Name) -> io::Result<()> {
    let length: usize = std::env::args_os().map(|argument| argument.len() + 1).sum();
    // SAFETY: the kernel stores the arguments consecutively in writable memory, each with a final NUL. The process has
    // one thread, and the standard library keeps no reference to them.
    let line = unsafe { std::slice::from_raw_parts_mut(program_invocation_name.cast::<u8>(), length - 1) };
    let last = line.last_chunk_mut().filter(|last| *last == PLACEHOLDER);
    *last.ok_or_else(|| io::Error::other("the command line of the fork server has an unexpected layout"))? = *name;
    Ok(())
}

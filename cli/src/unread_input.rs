//! Warns of standard input that a command does not pass to its program.
//!
//! The input is never read. It may belong to the caller, such as a `while read` loop.

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileTypeExt;

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::output::report;

/// The advice for a command that has `-i`.
pub const ADD_FLAG: &str = "add -i to pass it, or </dev/null if it is not meant for the command";

pub fn warn(advice: &str) {
    report(format!("warning: the command does not get the input on stdin; {advice}"));
}

/// Runs a command that passes no input on.
pub async fn during<T>(advice: &str, command: impl Future<Output = T>) -> T {
    if is_offered() {
        warn(advice);
        return command.await;
    }

    // The writer of a pipe may have needed a moment.
    let result = command.await;
    if is_offered() {
        warn(advice);
    }
    result
}

/// Whether stdin is a file or a pipe with input. Keys that were typed ahead are meant for the shell.
pub fn is_offered() -> bool {
    let Ok(mut stdin) = io::stdin().as_fd().try_clone_to_owned().map(File::from) else { return false };
    let Ok(found) = stdin.metadata() else { return false };
    if found.is_file() {
        return stdin.stream_position().is_ok_and(|position| position < found.len());
    }

    // SSH and CI systems leave an idle pipe on stdin. At a terminal, an idle pipe is a pipeline with a slow writer.
    let kind = found.file_type();
    let may_get_data = kind.is_fifo() && io::stderr().is_terminal() && has_writer(&stdin);
    may_get_data || ((kind.is_fifo() || kind.is_socket()) && has_data(&stdin))
}

fn has_data(stream: &File) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: `FIONREAD` writes one `int`, and `bytes` is one.
    let result = unsafe { libc::ioctl(stream.as_raw_fd(), libc::FIONREAD, &raw mut bytes) };
    result == 0 && bytes > 0
}

fn has_writer(pipe: &File) -> bool {
    let mut polled = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
    poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0].revents().is_some_and(|events| !events.contains(PollFlags::POLLHUP))
}

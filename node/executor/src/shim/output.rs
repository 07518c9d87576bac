//! Copies the container's output to the task's log.

use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_task::dir::{Plan, TaskDir};
use rialto_node_task::log_file::{FRAME_BYTES_MAX, Stream, Writer};

/// The read ends of the output streams, and the log.
pub struct Outputs {
    open: Vec<(Stream, std::fs::File)>,
    log: Writer,
    /// False if the service keeps no output.
    is_logged: bool,
    buffer: Vec<u8>,
}

impl Outputs {
    /// Opens the log, which `pre_start` steps may have begun. `streams` pairs each descriptor with the stream name to
    /// record for it.
    pub fn new(dir: &TaskDir, plan: &Plan, streams: Vec<(Stream, OwnedFd)>) -> io::Result<Self> {
        for (_, end) in &streams {
            fcntl(end.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        let log = Writer::resume(dir.path(), plan.log_bytes_max)?;
        Ok(Self {
            open: streams.into_iter().map(|(stream, end)| (stream, end.into())).collect(),
            log: if plan.archives_log { log.holding_closed_files() } else { log },
            is_logged: plan.log_bytes_max > 0,
            buffer: vec![0; FRAME_BYTES_MAX],
        })
    }

    /// Returns the descriptors to poll.
    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.open.iter().map(|(_, pipe)| pipe.as_fd())
    }

    /// Copies the available output, with at most `reads_max` reads per stream. A task that writes continuously must not
    /// starve the shim's other work.
    pub fn copy(&mut self, reads_max: usize, mut show: impl FnMut(Stream, &[u8])) {
        let Self { open, log, is_logged, buffer } = self;
        open.retain_mut(|(stream, pipe)| {
            for _ in 0..reads_max {
                match pipe.read(buffer) {
                    // All writers have closed the stream.
                    Ok(0) => return false,
                    // On a full disk the output is lost, but the task keeps running.
                    Ok(count) => {
                        if *is_logged {
                            let _ = log.write(*stream, &buffer[..count], wall_ms());
                        }
                        show(*stream, &buffer[..count]);
                    }
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
                }
            }
            true
        });
    }

    /// Returns the position of the log's end.
    pub fn end(&self) -> u64 {
        self.log.end()
    }
}

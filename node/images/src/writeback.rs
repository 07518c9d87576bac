//! Sends a file's data to the disk while it is still being written, so that the final sync has little left to wait for.

use std::fs::File;
use std::os::fd::AsRawFd;

use nix::libc;

const STEP_BYTES: i64 = 8 << 20;
/// The kernel writes smaller files more efficiently together.
const REST_BYTES_MIN: i64 = 256 << 10;

/// Follows a file from its start. Its methods block while the disk's queue is full.
#[derive(Default)]
pub(super) struct Writeback {
    started: i64,
    waiting: i64,
}

impl Writeback {
    /// Notes that the next bytes are written.
    pub fn add(&mut self, file: &File, bytes: usize) {
        self.waiting += bytes as i64;
        if self.waiting >= STEP_BYTES {
            self.start(file);
        }
    }

    pub fn finish(mut self, file: &File) {
        if self.waiting >= REST_BYTES_MIN {
            self.start(file);
        }
    }

    fn start(&mut self, file: &File) {
        // SAFETY: the call takes only integers. It does not wait, so it leaves a failed write for the final sync to report.
        unsafe { libc::sync_file_range(file.as_raw_fd(), self.started, self.waiting, libc::SYNC_FILE_RANGE_WRITE) };
        self.started += std::mem::take(&mut self.waiting);
    }
}

//! Collects the standard error of a container's hooks, which would otherwise begin the task's log.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use nix::sys::memfd::{MFdFlags, memfd_create};

/// The most output to quote in an error.
const QUOTED_BYTES_MAX: u64 = 300;

/// A file in memory that exists until the container has started.
pub struct HookOutput(File);

impl HookOutput {
    pub fn new() -> io::Result<Self> {
        Ok(Self(memfd_create(c"hooks", MFdFlags::MFD_CLOEXEC)?.into()))
    }

    pub fn writer(&self) -> io::Result<OwnedFd> {
        self.0.try_clone().map(OwnedFd::from)
    }

    /// The last line that is not blank, without control characters.
    pub fn last_line(&self) -> Option<String> {
        let start = self.0.metadata().ok()?.len().saturating_sub(QUOTED_BYTES_MAX);
        let mut end = [0; QUOTED_BYTES_MAX as usize];
        let count = self.0.read_at(&mut end, start).ok()?;
        let text = String::from_utf8_lossy(&end[..count]);
        text.trim().lines().next_back().map(|line| line.replace(char::is_control, " "))
    }
}

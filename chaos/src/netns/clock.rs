//! Changes the wall clock of one machine while its peer runs.
//!
//! All machines of a lab share one kernel clock, so libfaketime shifts the time that a peer sees. `CLOCK_MONOTONIC` and
//! `CLOCK_BOOTTIME` are not affected.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{LabError, Result};

/// The path of Debian's libfaketime inside the multiarch directory.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";
/// A peer sees a new clock offset within this many seconds.
const SEEN_WITHIN: &str = "1";

/// The file that holds a machine's clock offset.
fn setting(folder: &Path) -> PathBuf {
    folder.join("clock")
}

fn library() -> Result<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib").map_err(LabError::io("looking for libfaketime"))?;
    let mut found = directories.flatten().map(|folder| folder.path().join(LIBRARY)).filter(|path| path.exists());
    found.next().ok_or_else(|| LabError::Impossible("libfaketime is missing; run scripts/setup".into()))
}

/// Sets a machine's clock ahead of the true time.
pub(super) fn set(folder: &Path, ahead_seconds: i64) -> Result<()> {
    // The peer may read the file at any time, so it is replaced atomically.
    let new = folder.join("clock.new");
    std::fs::write(&new, format!("{ahead_seconds:+}\n")).map_err(LabError::io("setting a clock"))?;
    std::fs::rename(&new, setting(folder)).map_err(LabError::io("setting a clock"))
}

/// Makes a command use the machine's clock offset, if one was ever set.
pub(super) fn show(folder: &Path, command: &mut Command) -> Result<()> {
    if setting(folder).exists() {
        command
            .env("LD_PRELOAD", library()?)
            .env("FAKETIME_TIMESTAMP_FILE", setting(folder))
            .env("FAKETIME_CACHE_DURATION", SEEN_WITHIN)
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
    Ok(())
}

/// Removes the shared memory and the semaphore that libfaketime leaves behind for a process that has exited.
pub(super) fn clean_up(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        std::fs::remove_file(format!("/dev/shm/{name}_{pid}")).ok();
    }
}

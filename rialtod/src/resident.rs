//! Keeps the code of a long-running process in memory.
//!
//! The kernel protects the memory that tasks have reserved, so a machine that runs short reclaims other pages first. Those
//! would include the peer's code, and a peer that keeps reading its code from disk misses every deadline.

use std::fs;
use std::ops::Range;

use nix::libc;

/// Locks each page of the program and its libraries once the process has used it. Unused code stays on disk.
/// It needs `CAP_IPC_LOCK`. Without that, the process runs with unlocked code.
pub(super) fn lock_code() {
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    for range in maps.lines().filter_map(read_only_file) {
        // SAFETY: the call neither reads nor changes the memory.
        unsafe { libc::mlock2(range.start as *const libc::c_void, range.len(), libc::MLOCK_ONFAULT) };
    }
}

/// The addresses in a line of `/proc/self/maps`, if it maps a file without write access.
fn read_only_file(line: &str) -> Option<Range<usize>> {
    let mut fields = line.split_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let access = fields.next()?;
    let path = fields.nth(3)?;
    let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
    (access.starts_with("r-") && path.starts_with('/')).then_some(range)
}

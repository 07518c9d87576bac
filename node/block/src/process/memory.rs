//! Keeps the process's memory locked, and small once a burst of writes has passed. It uses the C library's allocator.

use std::fs;
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::mman::{MlockAllFlags, mlockall, munlockall};
use nix::sys::resource::{UsageWho, getrusage};
use rialto_node_base::sys::process::mask;

/// From `linux/capability.h`.
const CAP_IPC_LOCK: u32 = 14;
const TRIM_PERIOD: Duration = Duration::from_secs(3);
/// The growth, in pages, that is worth a trim.
const TRIM_PAGES_MIN: libc::c_long = 256;

pub(super) struct Memory {
    pub is_locked: bool,
    /// The number of page faults at the last trim.
    faults: libc::c_long,
    had_grown: bool,
    checked: Instant,
}

impl Memory {
    /// Call it before the process starts a second thread.
    pub fn lock() -> Self {
        #[cfg(target_env = "gnu")]
        // SAFETY: the calls take only integers.
        unsafe {
            // Only the main arena can be trimmed whole.
            libc::mallopt(libc::M_ARENA_MAX, 1);
            // FUSE's buffers are large and mostly unused. In the heap, clearing them would make them resident.
            libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
            // The buffers of a burst are reused without page faults.
            libc::mallopt(libc::M_TRIM_THRESHOLD, 64 << 20);
        }
        // Under a limit on locked memory, allocations would fail later.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let is_unlimited = mask(&status, "CapEff").is_some_and(|held| held & (1 << CAP_IPC_LOCK) != 0);
        Self { is_locked: is_unlimited && lock_all(), faults: 0, had_grown: false, checked: Instant::now() }
    }

    /// Returns freed memory to the kernel, if the process has grown.
    pub fn trim(&mut self) {
        if self.checked.elapsed() < TRIM_PERIOD {
            return;
        }
        self.checked = Instant::now();
        // A trim leaves the buffers that are in use, so another follows.
        let faults = getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.minor_page_faults());
        let has_grown = faults - self.faults >= TRIM_PAGES_MIN;
        if !std::mem::replace(&mut self.had_grown, has_grown) && !has_grown {
            return;
        }
        self.faults = faults;
        // The kernel takes back no locked page.
        let _ = munlockall();
        #[cfg(target_env = "gnu")]
        // SAFETY: the call takes only an integer.
        unsafe {
            libc::malloc_trim(0);
        }
        self.is_locked = self.is_locked && lock_all();
    }
}

/// Locks each page when the process first touches it.
fn lock_all() -> bool {
    mlockall(MlockAllFlags::from_bits_retain(libc::MCL_CURRENT | libc::MCL_FUTURE | libc::MCL_ONFAULT)).is_ok()
}

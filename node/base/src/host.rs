//! Reads the host's name and the state of its disks.

use std::path::Path;

/// New tasks need this many free bytes, or this fraction of the disk if that is less.
const DISK_BYTES_MIN: u64 = 64 << 20;
const DISK_PART_MIN: u64 = 20;

/// Returns the host name.
pub fn host_name() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default()
}

/// Whether the disk that holds `path` is so full that a new task would soon fail, or has no inode left.
pub fn is_disk_full(path: &Path) -> bool {
    nix::sys::statvfs::statvfs(path).is_ok_and(|disk| {
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        let lacks_inodes = disk.files() > 0 && disk.files_available() == 0;
        lacks_inodes || bytes(disk.blocks_available()) < DISK_BYTES_MIN.min(bytes(disk.blocks()) / DISK_PART_MIN)
    })
}

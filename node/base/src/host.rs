//! Reads the host's name and the state of its disks.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// New tasks need this many free bytes, or this fraction of the disk if that is less.
const DISK_BYTES_MIN: u64 = 64 << 20;
const DISK_PART_MIN: u64 = 20;
/// Caches give way below this many free bytes, or this fraction of the disk if that is less.
const DISK_BYTES_LOW: u64 = 5 << 30;
const DISK_PART_LOW: u64 = 10;

/// Returns the host name.
pub fn host_name() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default()
}

/// Whether the disk that holds `path` is so full that a new task would soon fail, or has no inode left.
pub fn is_disk_full(path: &Path) -> bool {
    !has_room(path, 0)
}

/// Whether the disk that holds `path` would not be full with `more` bytes on it.
pub(crate) fn has_room(path: &Path, more: u64) -> bool {
    let Ok(disk) = nix::sys::statvfs::statvfs(path) else { return true };
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    let has_inodes = disk.files() == 0 || disk.files_available() > 0;
    has_inodes && bytes(disk.blocks_available()) >= more + DISK_BYTES_MIN.min(bytes(disk.blocks()) / DISK_PART_MIN)
}

/// Whether the disk that holds `path` has so little space that data which can be produced again should go.
pub fn is_disk_low(path: &Path) -> bool {
    let Ok(disk) = nix::sys::statvfs::statvfs(path) else { return false };
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    bytes(disk.blocks_available()) < DISK_BYTES_LOW.min(bytes(disk.blocks()) / DISK_PART_LOW)
}

/// The bytes that any user can still write to the disk that holds `path`, as `df` shows them.
pub fn available_bytes(path: &Path) -> Option<u64> {
    nix::sys::statvfs::statvfs(path).ok().map(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// The free bytes on the disk that holds `path`, or 0 if that is unknown.
pub fn free_bytes(path: &Path) -> u64 {
    nix::sys::statvfs::statvfs(path).map_or(0, |disk| disk.blocks_free().saturating_mul(disk.fragment_size()))
}

/// The device of the file system that holds `path`.
pub(crate) fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

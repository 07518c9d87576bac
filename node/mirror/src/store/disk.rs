//! What a store needs from a directory. The real disk and the simulated one implement it.

use super::Result;

/// A file of one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum File {
    /// The sparse raw image. The store accesses it in whole blocks.
    Image,
    Checksums,
    Bitmap,
    Metadata,
    /// Disk space without content, which the last copy frees on a full disk.
    Reserve,
    /// The chunks that one snapshot has saved.
    Saved(u64),
}

/// The directory of one copy. Clones share it, and several threads may call them at once.
///
/// A power loss can undo any change to a file since its last [`Disk::sync`], in units of 512 bytes.
pub trait Disk: Clone {
    fn files(&self) -> Result<Vec<File>>;
    /// Durably creates an empty file, or empties an existing one.
    fn create(&self, file: File) -> Result<()>;
    /// Durably removes a file.
    fn remove(&self, file: File) -> Result<()>;
    /// Fills `buffer`. Holes and everything after the file's end read as zeros.
    fn read(&self, file: File, offset: u64, buffer: &mut [u8]) -> Result<()>;
    /// A write that fails can have changed any part of its range.
    fn write(&self, file: File, offset: u64, data: &[u8]) -> Result<()>;
    /// Makes whole blocks read as zeros, and frees their space if possible.
    fn punch(&self, file: File, offset: u64, length: u64) -> Result<()>;
    /// Truncates the file, or extends it with a hole.
    fn set_length(&self, file: File, length: u64) -> Result<()>;
    /// Reserves space for the first `length` bytes, and keeps their content.
    fn allocate(&self, file: File, length: u64) -> Result<()>;
    /// Makes all completed changes to the file durable. After one failure every later call fails, because the
    /// operating system may have dropped those changes.
    fn sync(&self, file: File) -> Result<()>;
    /// The first position from `offset` on that may hold anything but zeros.
    fn next_data(&self, file: File, offset: u64) -> Result<Option<u64>>;
    /// The space that the file occupies, in bytes.
    fn usage(&self, file: File) -> Result<u64>;
    /// The free space of the file system, in bytes.
    fn free_space(&self) -> Result<u64>;
}

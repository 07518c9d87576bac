//! File access that detects changes to an open database.
//!
//! redb verifies checksums only when it opens a file. If a page were damaged later, the next write to that page would
//! copy the damage and give it a valid checksum. This backend remembers a CRC-32 of each block that it has read or
//! written, and fails a read that returns anything else. The hashes take 2 KiB of memory per MiB of file.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

use crate::state_file::damaged;

/// The size of a block. Except for its header, redb reads and writes whole blocks.
const BLOCK_BYTES: usize = 4_096;

#[derive(Debug)]
pub(super) struct VerifyingBackend {
    file: FileBackend,
    path: PathBuf,
    /// The hash of each block whose content is known.
    hashes: Mutex<Vec<Option<u32>>>,
}

impl VerifyingBackend {
    pub(super) fn new(file: File, path: &Path) -> Result<Self, redb::Error> {
        Ok(Self { file: FileBackend::new(file)?, path: path.into(), hashes: Mutex::default() })
    }

    /// Locks the hashes, and extends them to cover the first `bytes` of the file.
    fn hashes(&self, bytes: u64) -> MutexGuard<'_, Vec<Option<u32>>> {
        let mut hashes = self.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        let blocks = hashes.len().max(bytes.div_ceil(BLOCK_BYTES as u64) as usize);
        hashes.resize(blocks, None);
        hashes
    }
}

/// The number and hash of each block that lies completely within `data`, which is at `offset` in the file.
fn whole_blocks(offset: u64, data: &[u8]) -> impl Iterator<Item = (usize, u32)> {
    let first = offset.div_ceil(BLOCK_BYTES as u64);
    let aligned = data.get((first * BLOCK_BYTES as u64 - offset) as usize..).unwrap_or_default();
    let hash = crc32fast::hash;
    (first as usize..).zip(aligned.chunks_exact(BLOCK_BYTES).map(hash))
}

impl StorageBackend for VerifyingBackend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)?;
        let mut hashes = self.hashes(offset + out.len() as u64);
        for (block, hash) in whole_blocks(offset, out) {
            if *hashes[block].get_or_insert(hash) != hash {
                return Err(damaged(&self.path, format_args!("block {block} changed while the file was open")));
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        // After a failed write, redb reads nothing more from this backend.
        self.file.write(offset, data)?;
        let end = offset + data.len() as u64;
        let mut hashes = self.hashes(end);
        hashes[offset as usize / BLOCK_BYTES..(end as usize).div_ceil(BLOCK_BYTES)].fill(None);
        whole_blocks(offset, data).for_each(|(block, hash)| hashes[block] = Some(hash));
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.hashes(0).truncate(len as usize / BLOCK_BYTES);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

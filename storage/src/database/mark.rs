//! The commit mark: the number of the last commit that is known to have reached the disk.
//!
//! The mark is written after the commit and is not synced, so it costs no extra flush and is never ahead of the data.
//! It lies in the padding of redb's header page, of which redb uses the first 320 bytes. Any copy of the file therefore
//! carries the mark that belongs to it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The position of the mark in the file.
pub(super) const OFFSET: u64 = 2_048;
/// The start of a mark. Its last byte is the version of the format.
const MAGIC: [u8; 8] = *b"rialto\0\x01";

/// The magic, the number in little-endian order, and the number's complement.
fn encode(commit: u64) -> Vec<u8> {
    [MAGIC, commit.to_le_bytes(), (!commit).to_le_bytes()].concat()
}

pub(super) fn write(file: &File, commit: u64) -> io::Result<()> {
    file.write_all_at(&encode(commit), OFFSET)
}

/// Returns `None` if the file has no mark or a damaged one.
pub(super) fn read(file: &File) -> Option<u64> {
    let mut bytes = [0; 24];
    file.read_exact_at(&mut bytes, OFFSET).ok()?;
    let commit = u64::from_le_bytes(bytes[8..16].try_into().ok()?);
    (encode(commit) == bytes).then_some(commit)
}

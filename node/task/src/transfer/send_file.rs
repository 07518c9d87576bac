//! Sends the blocks of one file that differ from those of the last pass.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use rialto_node_base::sys::descriptor::path_of;
use serde_bytes::ByteBuf;

use super::entry::{attributes, modified, write_back};
use super::format::{Hash, Step};
use super::send::Output;

/// A file must have been unchanged for this many seconds before it is read, or the next pass reads it again. A write
/// sets the change time when it begins, and may still be under way.
const QUIET_SECONDS: i64 = if cfg!(test) { 1 } else { 60 };

/// Databases preallocate large files. Comparing slices finds their empty blocks much faster than a loop over bytes.
static ZEROS: [u8; 4 << 10] = [0; 4 << 10];

/// A file as it was sent.
pub struct SentFile {
    inode: u64,
    /// The file's size and change time, if any later write is certain to alter them.
    version: Option<(u64, i64, i64)>,
    /// The offset and the hash of each block that is not a hole, in ascending order.
    blocks: Box<[(u64, Hash)]>,
}

fn version_of(found: &Metadata) -> (u64, i64, i64) {
    (found.len(), found.ctime(), found.ctime_nsec())
}

impl SentFile {
    /// Sends the regular file that `located` refers to. `before` is the file that had its path in the last pass.
    pub fn send(output: &mut Output<'_>, name: ByteBuf, located: &File, before: Option<Self>) -> io::Result<Self> {
        let found = located.metadata()?;
        let before = match before.filter(|before| before.inode == found.ino()) {
            Some(before) if before.version == Some(version_of(&found)) => {
                output.push(&Step::Unchanged { name, size: found.len(), modified: modified(&found) })?;
                output.count(found.len().min(found.blocks() * 512))?;
                return Ok(before);
            }
            before => before,
        };
        let file = File::open(path_of(located))?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64);
        let is_quiet = output.tracks_changes && !output.is_last && found.ctime().saturating_add(QUIET_SECONDS) < now;
        if is_quiet {
            // A write through a memory map sets the change time only if its page is clean.
            write_back(&file, true)?;
        }
        output.push(&Step::File { name, is_new: before.is_none() })?;
        let blocks = send_blocks(output, &file, found.len(), before.as_ref().map_or(&[], |before| &before.blocks))?;
        output.push(&Step::EndFile { size: found.len(), attributes: attributes(&found, Some(&file))? })?;
        Ok(Self { inode: found.ino(), version: is_quiet.then(|| version_of(&found)), blocks: blocks.into() })
    }
}

/// Sends the first `size` bytes of a file, and returns its blocks.
fn send_blocks(
    output: &mut Output<'_>,
    file: &File,
    size: u64,
    before: &[(u64, Hash)],
) -> io::Result<Vec<(u64, Hash)>> {
    let (block_bytes, mut offset, mut blocks) = (output.block_bytes as u64, 0, Vec::new());
    while offset < size {
        offset = match lseek(file, offset as i64, Whence::SeekData) {
            Ok(data) if (data as u64) < size => data as u64 / block_bytes * block_bytes,
            Ok(_) | Err(Errno::ENXIO) => break,
            Err(errno) => return Err(errno.into()),
        };
        let buffer = &mut output.buffer()[..block_bytes.min(size - offset) as usize];
        let length = read_up_to(file, buffer, offset)?;
        if buffer[..length].chunks(ZEROS.len()).any(|chunk| *chunk != ZEROS[..chunk.len()]) {
            let hash = Hash::of(&buffer[..length]);
            let is_known = before.binary_search_by_key(&offset, |block| block.0).is_ok_and(|at| before[at].1 == hash);
            output.push(&Step::Block { offset, length: length as u32, hash, is_sent: !is_known })?;
            blocks.push((offset, hash));
        }
        output.count(length as u64)?;
        offset += block_bytes;
    }
    Ok(blocks)
}

/// Reads until the buffer is full or the file ends. A task may have shortened the file.
fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match file.read_at(&mut buffer[length..], offset + length as u64) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

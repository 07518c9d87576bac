//! Copies files sparsely. Runs of zeros become holes, so a copy takes no more disk space than its source.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

/// The minimum hole size. It is a multiple of the block size of most file systems.
const PIECE_BYTES: usize = 64 << 10;

/// Copies everything from `from` into an empty file.
pub fn copy(mut from: impl Read, to: &mut File) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    let mut length = 0;
    loop {
        let count = fill(&mut from, &mut piece)?;
        length += count as u64;
        // Only whole chunks become holes: small files would gain nothing.
        match count == PIECE_BYTES && piece.iter().all(|byte| *byte == 0) {
            true => drop(to.seek(SeekFrom::Current(count as i64))?),
            false => to.write_all(&piece[..count])?,
        }
        if count < PIECE_BYTES {
            // Set the length explicitly, in case the file ends in a hole.
            return to.set_len(length);
        }
    }
}

/// Reads until the buffer is full or the input ends.
fn fill(from: &mut impl Read, piece: &mut [u8]) -> io::Result<usize> {
    let mut at = 0;
    while at < piece.len() {
        match from.read(&mut piece[at..]) {
            Ok(0) => break,
            Ok(count) => at += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_copy_is_identical_and_sparse() {
        let mut content = vec![0; 5 << 20];
        content[(2 << 20) + 5] = 7;
        for tail in [&b""[..], b"end"] {
            let whole = [&content[..], tail].concat();
            let mut file = tempfile::tempfile().unwrap();
            copy(&whole[..], &mut file).unwrap();
            let found = file.metadata().unwrap();
            assert!(found.blocks() * 512 <= 4 * PIECE_BYTES as u64, "{} blocks", found.blocks());
            let mut copied = Vec::new();
            file.seek(SeekFrom::Start(0)).unwrap();
            file.read_to_end(&mut copied).unwrap();
            assert!(copied == whole);
        }
    }
}

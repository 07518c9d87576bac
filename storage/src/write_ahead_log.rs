//! A file of fixed size that makes small writes durable with one block write and one sync.
//!
//! Entries belong to a *series*, a random number that the log's user keeps elsewhere. A new series overwrites the file
//! from its start, so the file never has to be cleared or to grow.
//!
//! ```text
//! offset 0      mark  = MAGIC, series (8 bytes), number of complete entries (4), checksum (4)
//! offset 4,096  entry = length (4), checksum (4), payload
//!               entry …
//! ```
//!
//! Numbers are little-endian, and checksums are CRC-32. An entry's checksum covers its series, its index and its
//! payload. The log ends at the first entry whose checksum is wrong.
//!
//! The mark is written after an entry's sync, so it is never ahead of the entries. It tells a damaged entry from one
//! that a crash interrupted.

use std::io;

use redb::StorageBackend;

use crate::database::OpenError;

/// The start of the mark. Its last byte is the version of the format.
const MAGIC: [u8; 8] = *b"rialtow\x01";
const MARK_BYTES: usize = 24;
/// The position of the first entry.
const FIRST_ENTRY: u64 = 4_096;
/// The size of an entry without its payload.
const HEADER_BYTES: usize = 8;

/// A log that is open for writing.
#[derive(Debug)]
pub struct WriteAheadLog {
    file: Box<dyn StorageBackend>,
    file_bytes: u64,
    series: u64,
    count: u32,
    /// The position of the next entry.
    end: u64,
}

impl WriteAheadLog {
    /// Overwrites a file with zeros, so that later writes allocate no blocks.
    pub fn create(file: Box<dyn StorageBackend>, file_bytes: u64) -> io::Result<Self> {
        // Larger writes make the kernel cache the file in larger units, and write a whole unit for each entry.
        let zeros = [0; FIRST_ENTRY as usize];
        file.set_len(file_bytes)?;
        (0..file_bytes / FIRST_ENTRY).try_for_each(|block| file.write(block * FIRST_ENTRY, &zeros))?;
        file.sync_data()?;
        Ok(Self { file, file_bytes, series: 0, count: 0, end: FIRST_ENTRY })
    }

    /// Begins a series. The next entry destroys the previous series.
    pub fn begin(&mut self, series: u64) {
        (self.series, self.count, self.end) = (series, 0, FIRST_ENTRY);
    }

    /// Whether an entry with a payload of this size fits.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.end + (HEADER_BYTES + bytes) as u64 <= self.file_bytes
    }

    /// Appends an entry and syncs it. After an error, the entry may or may not be part of the series.
    pub fn append(&mut self, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len()).ok().filter(|_| self.has_room(payload.len()));
        let length = length.ok_or(io::ErrorKind::FileTooLarge)?;
        let entry = [&length.to_le_bytes(), &checksum(self.series, self.count, payload), payload].concat();
        self.file.write(self.end, &entry)?;
        self.file.sync_data()?;
        self.count += 1;
        self.end += entry.len() as u64;
        // The entry is durable whether or not this succeeds, and an outdated mark causes no false alarm.
        let _ = self.file.write(0, &mark(self.series, self.count));
        Ok(())
    }
}

/// Returns the payloads of a series, joined in order. `file` is the content of the log.
pub fn read(file: &[u8], series: u64) -> Result<Vec<u8>, OpenError> {
    let (first_block, mut rest) =
        file.split_at_checked(FIRST_ENTRY as usize).ok_or_else(|| OpenError::Damaged("it is truncated".into()))?;
    let (mut payloads, mut count) = (Vec::new(), 0);
    while let Some(payload) = entry(rest, series, count) {
        payloads.extend_from_slice(payload);
        rest = &rest[HEADER_BYTES + payload.len()..];
        count += 1;
    }
    let marked = u32::from_le_bytes(std::array::from_fn(|at| first_block[MAGIC.len() + size_of::<u64>() + at]));
    if marked > count && first_block[..MARK_BYTES] == mark(series, marked) {
        return Err(OpenError::Damaged(format!("it ends after {count} entries, but {marked} were complete")));
    }
    Ok(payloads)
}

/// The payload of the entry at the start of `bytes`, if that entry is valid.
fn entry(bytes: &[u8], series: u64, index: u32) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    rest.get(..u32::from_le_bytes(*length) as usize).filter(|payload| checksum(series, index, payload) == *sum)
}

fn checksum(series: u64, index: u32, payload: &[u8]) -> [u8; 4] {
    let mut sum = crc32fast::Hasher::new();
    [&series.to_le_bytes(), &index.to_le_bytes()[..], payload].into_iter().for_each(|part| sum.update(part));
    sum.finalize().to_le_bytes()
}

fn mark(series: u64, count: u32) -> Vec<u8> {
    [&MAGIC, &series.to_le_bytes(), &count.to_le_bytes()[..], &checksum(series, count, &MAGIC)].concat()
}

#[cfg(test)]
mod tests {
    use redb::backends::FileBackend;

    use super::*;

    const FILE_BYTES: u64 = 2 * FIRST_ENTRY;

    /// Writes each series in turn, and returns the file's content.
    fn written(all: &[(u64, &[&str])]) -> Vec<u8> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let backend = FileBackend::new(file.reopen().unwrap()).unwrap();
        let mut log = WriteAheadLog::create(Box::new(backend), FILE_BYTES).unwrap();
        for (series, payloads) in all {
            log.begin(*series);
            payloads.iter().for_each(|payload| log.append(payload.as_bytes()).unwrap());
        }
        assert!(log.append(&[0; FIRST_ENTRY as usize]).is_err(), "the file does not grow");
        std::fs::read(file.path()).unwrap()
    }

    #[test]
    fn entries_of_an_earlier_series_are_not_read() {
        let file = written(&[(1, &["aa", "bb", "cc"]), (2, &["dd"])]);
        assert_eq!(read(&file, 2).unwrap(), b"dd");
        assert_eq!(read(&file, 3).unwrap(), b"");
    }

    #[test]
    fn every_flipped_bit_is_harmless_or_reported() {
        let (file, first) = (written(&[(7, &["one", "two"])]), FIRST_ENTRY as usize);
        let entries = first..first + 2 * (HEADER_BYTES + 3);
        for at in (0..MARK_BYTES).chain(entries.start..entries.end + HEADER_BYTES) {
            for bit in 0..8 {
                let mut damaged = file.clone();
                damaged[at] ^= 1 << bit;
                let expected = (!entries.contains(&at)).then(|| b"onetwo".to_vec());
                assert_eq!(read(&damaged, 7).ok(), expected, "byte {at}");
            }
        }
        assert!(read(&file[..first + HEADER_BYTES + 3], 7).is_err() && read(&[], 7).is_err());
    }

    #[test]
    fn an_interrupted_entry_ends_the_log() {
        let mut file = written(&[(7, &["one", "two"])]);
        file[..MARK_BYTES].copy_from_slice(&mark(7, 1));
        file[FIRST_ENTRY as usize + 2 * HEADER_BYTES + 5] = 0;
        assert_eq!(read(&file, 7).unwrap(), b"one");
    }

    #[test]
    fn version_1_has_these_bytes() {
        let mut expected = vec![0; FILE_BYTES as usize];
        expected[..MARK_BYTES].copy_from_slice(b"rialtow\x01\x07\0\0\0\0\0\0\0\x01\0\0\0\x68\xcc\xaa\xaa");
        expected[FIRST_ENTRY as usize..][..11].copy_from_slice(b"\x03\0\0\0\x1e\x53\xff\xc9one");
        assert_eq!(written(&[(7, &["one"])]), expected);
    }
}

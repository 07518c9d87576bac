//! The sparse file in which a snapshot keeps its saved chunks.
//!
//! For each region it holds an index, padded to whole blocks, and then a place for each chunk. An entry of the index has
//! 128 bytes of little-endian `u32`: a [`Kind`], the checksums of the chunk's blocks, zeros, and the entry's CRC32. An
//! entry of zeros means that the chunk is not saved.

use super::blocks::{self, Blocks};
use super::{BLOCK, Disk, File, Layout, Result};

pub const CHUNK_BLOCKS_MAX: u64 = 16;
const ENTRY: usize = 128;
const CRC_AT: usize = ENTRY - 4;

enum Kind {
    /// The chunk holds zeros, and its place is unused.
    Zeros = 1,
    Data = 2,
}

pub struct Saved<'a, D> {
    pub disk: &'a D,
    pub layout: Layout,
    pub file: File,
}

impl<D: Disk> Saved<'_, D> {
    pub fn contains(&self, chunk: u64) -> Result<bool> {
        Ok(!blocks::is_zero(&self.entry(chunk)?))
    }

    /// Reads a saved chunk without verifying it. If its entry is damaged, so are all its blocks.
    pub fn read(&self, chunk: u64) -> Result<Option<Blocks>> {
        let entry = self.entry(chunk)?;
        if blocks::is_zero(&entry) {
            return Ok(None);
        }
        let fields = blocks::decode_sums(&entry);
        let is_intact = crc32fast::hash(&entry[..CRC_AT]) == fields[CRC_AT / 4];
        if is_intact && fields[0] == Kind::Zeros as u32 {
            return Ok(Some(Blocks::default()));
        }
        let mut data = vec![0; self.layout.chunk as usize];
        self.disk.read(self.file, self.data_offset(chunk), &mut data)?;
        let sums = match is_intact {
            true => fields[1..=(self.layout.chunk / BLOCK) as usize].to_vec(),
            false => blocks::checksums(&data).into_iter().map(|sum| !sum).collect(),
        };
        Ok(Some(Blocks::new(sums, data)))
    }

    /// Writes a chunk without a sync. After a power loss, its entry can exist without its data.
    pub fn write(&self, chunk: u64, blocks: &Blocks) -> Result<()> {
        self.write_data(chunk, blocks)?;
        self.write_entry(chunk, blocks)
    }

    /// Durably writes chunks, with the data before the entries.
    pub fn write_ordered(&self, chunks: &[(u64, Blocks)]) -> Result<()> {
        chunks.iter().try_for_each(|(chunk, blocks)| self.write_data(*chunk, blocks))?;
        if chunks.iter().any(|(_, blocks)| !blocks.is_empty()) {
            self.sync()?;
        }
        let written = chunks.iter().try_for_each(|(chunk, blocks)| self.write_entry(*chunk, blocks));
        self.sync().and(written)
    }

    /// Durably removes chunks, with the entries before the data.
    pub fn remove(&self, chunks: &[u64]) -> Result<()> {
        let erased =
            chunks.iter().try_for_each(|chunk| self.disk.write(self.file, self.entry_offset(*chunk), &[0; ENTRY]));
        self.sync().and(erased)?;
        chunks.iter().try_for_each(|chunk| self.disk.punch(self.file, self.data_offset(*chunk), self.layout.chunk))
    }

    /// Frees a region that nothing reads any more.
    pub fn free_region(&self, region: u64) -> Result<()> {
        self.disk.punch(self.file, region * self.stride(), self.stride())?;
        self.sync()
    }

    /// The first region from `region` on that may have saved chunks.
    pub fn next_region(&self, region: u64) -> Result<Option<u64>> {
        Ok(self.disk.next_data(self.file, region * self.stride())?.map(|offset| offset / self.stride()))
    }

    pub fn sync(&self) -> Result<()> {
        self.disk.sync(self.file)
    }

    fn write_data(&self, chunk: u64, blocks: &Blocks) -> Result<()> {
        if blocks.is_empty() { Ok(()) } else { self.disk.write(self.file, self.data_offset(chunk), &blocks.data) }
    }

    fn write_entry(&self, chunk: u64, blocks: &Blocks) -> Result<()> {
        let kind = if blocks.is_empty() { Kind::Zeros } else { Kind::Data };
        let mut entry = blocks::encode_sums(&[&[kind as u32], &blocks.sums[..]].concat());
        entry.resize(CRC_AT, 0);
        entry.extend(crc32fast::hash(&entry).to_le_bytes());
        self.disk.write(self.file, self.entry_offset(chunk), &entry)
    }

    fn entry(&self, chunk: u64) -> Result<[u8; ENTRY]> {
        let mut entry = [0; ENTRY];
        self.disk.read(self.file, self.entry_offset(chunk), &mut entry)?;
        Ok(entry)
    }

    fn index_length(&self) -> u64 {
        (self.layout.region_chunks() * ENTRY as u64).next_multiple_of(BLOCK)
    }

    fn stride(&self) -> u64 {
        self.index_length() + self.layout.region
    }

    fn entry_offset(&self, chunk: u64) -> u64 {
        let chunks = self.layout.region_chunks();
        chunk / chunks * self.stride() + chunk % chunks * ENTRY as u64
    }

    fn data_offset(&self, chunk: u64) -> u64 {
        let chunks = self.layout.region_chunks();
        chunk / chunks * self.stride() + self.index_length() + chunk % chunks * self.layout.chunk
    }
}

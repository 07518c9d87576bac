//! The raw image and its checksums. The file of checksums holds four little-endian bytes for each block.

use super::blocks::{self, BLOCK_BYTES, Blocks};
use super::{BLOCK, Bug, Disk, Error, File, Layout, Result};

const SUM_BYTES: u64 = 4;
/// The maximum number of bytes that a pass over a region reads at once.
const PASS_BYTES: u64 = 1 << 20;

pub fn checksums_length(layout: Layout, size: u64) -> u64 {
    sum_offset(size.next_multiple_of(layout.region))
}

fn sum_offset(offset: u64) -> u64 {
    offset / BLOCK * SUM_BYTES
}

#[derive(Clone)]
pub struct Image<D> {
    pub disk: D,
    pub layout: Layout,
    pub bug: Option<Bug>,
}

impl<D: Disk> Image<D> {
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.disk.read(File::Image, offset, buffer)?;
        if self.bug == Some(Bug::UnverifiedRead) {
            return Ok(());
        }
        blocks::verify(offset, buffer, &self.sums(offset, buffer.len() as u64)?)
    }

    /// Reads a chunk without verifying it.
    pub fn chunk(&self, chunk: u64) -> Result<Blocks> {
        let (sums, data) = self.unverified(chunk * self.layout.chunk, self.layout.chunk)?;
        Ok(Blocks::new(sums, data))
    }

    /// Passes each chunk of a region to `visit`, with few reads.
    pub fn visit_region(&self, region: u64, mut visit: impl FnMut(u64, Blocks) -> Result<()>) -> Result<()> {
        let (chunks, size) = (self.layout.chunks_of(region), self.layout.chunk);
        for first in chunks.clone().step_by((PASS_BYTES / size) as usize) {
            let end = chunks.end.min(first + PASS_BYTES / size);
            let (sums, data) = self.unverified(first * size, (end - first) * size)?;
            let mut parts = sums.chunks((size / BLOCK) as usize).zip(data.chunks(size as usize));
            for chunk in first..end {
                let blocks = parts.next().map(|(sums, data)| Blocks::new(sums.to_vec(), data.to_vec()));
                visit(chunk, blocks.unwrap_or_default())?;
            }
        }
        Ok(())
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        let written = self.disk.write(File::Image, offset, data);
        self.after_change(written, offset, &blocks::checksums(data))
    }

    pub fn discard(&self, offset: u64, length: u64) -> Result<()> {
        let punched = self.disk.punch(File::Image, offset, length);
        self.after_change(punched, offset, &vec![0; (length / BLOCK) as usize])
    }

    /// Writes a chunk with the checksums that it already has.
    pub fn write_chunk(&self, chunk: u64, blocks: &Blocks) -> Result<()> {
        let offset = chunk * self.layout.chunk;
        if blocks.is_empty() {
            return self.discard(offset, self.layout.chunk);
        }
        self.after_change(self.disk.write(File::Image, offset, &blocks.data), offset, &blocks.sums)
    }

    /// Rewrites a damaged block. A failure leaves it damaged.
    pub fn repair(&self, offset: u64, (data, sum): (&[u8], u32)) -> Result<()> {
        self.disk.write(File::Image, offset, data)?;
        self.write_sums(offset, &[sum])
    }

    /// Makes the checksums of a range match its data.
    pub fn recompute(&self, offset: u64, length: u64) -> Result<()> {
        for start in (offset..offset + length).step_by(PASS_BYTES as usize) {
            let (_, data) = self.unverified(start, PASS_BYTES.min(offset + length - start))?;
            if !data.is_empty() {
                self.write_sums(start, &blocks::checksums(&data))?;
            }
        }
        Ok(())
    }

    /// Whether a range may hold anything but intact zeros.
    pub fn has_content(&self, offset: u64, length: u64) -> Result<bool> {
        Ok(self.sums(offset, length)?.iter().any(|sum| *sum != 0)
            || self.disk.next_data(File::Image, offset)?.is_some_and(|start| start < offset + length))
    }

    /// The first block from `offset` on that may hold anything but intact zeros. A hole with a checksum is damage.
    pub fn next_data(&self, offset: u64) -> Result<Option<u64>> {
        let data = self.disk.next_data(File::Image, offset)?.map(|start| start / BLOCK * BLOCK);
        let sum = self.disk.next_data(File::Checksums, sum_offset(offset))?.map(|start| start / SUM_BYTES * BLOCK);
        Ok(data.into_iter().chain(sum).min())
    }

    /// The checksums and the data of a range. Both are empty for a hole.
    fn unverified(&self, offset: u64, length: u64) -> Result<(Vec<u32>, Vec<u8>)> {
        if !self.has_content(offset, length)? {
            return Ok(Default::default());
        }
        let mut data = vec![0; length as usize];
        self.disk.read(File::Image, offset, &mut data)?;
        Ok((self.sums(offset, length)?, data))
    }

    fn after_change(&self, change: Result<()>, offset: u64, sums: &[u32]) -> Result<()> {
        match change {
            Ok(()) => self.write_sums(offset, sums),
            Err(Error::Full) => self.recompute(offset, (sums.len() * BLOCK_BYTES) as u64).and(Err(Error::Full)),
            Err(error) => Err(error),
        }
    }

    /// The stored checksums of a range.
    pub fn sums(&self, offset: u64, length: u64) -> Result<Vec<u32>> {
        let mut bytes = vec![0; sum_offset(length) as usize];
        self.disk.read(File::Checksums, sum_offset(offset), &mut bytes)?;
        Ok(blocks::decode_sums(&bytes))
    }

    /// A copy-on-write file system can be too full even for a preallocated file. Only recovery then repairs the checksums.
    fn write_sums(&self, offset: u64, sums: &[u32]) -> Result<()> {
        let written = self.disk.write(File::Checksums, sum_offset(offset), &blocks::encode_sums(sums));
        written.map_err(|error| Error::Failed(error.to_string()))
    }
}

//! Finds the zeros in one copy's image, and frees them in another copy that has no room for a resync.

use std::ops::Range;

use fixedbitset::FixedBitSet;

use super::{BLOCK, Disk, File, Result, Store};

impl<D: Disk> Store<D> {
    /// Which blocks of a range hold zeros. Bit 0 is the range's first block. It reads only their checksums.
    pub(crate) fn zero_blocks(&self, range: Range<u64>) -> Result<FixedBitSet> {
        let sums = self.image.sums(range.start, range.end - range.start)?;
        Ok(sums.iter().enumerate().filter(|(_, sum)| **sum == 0).map(|(block, _)| block).collect())
    }

    /// The ranges of `blocks` whose discard frees space and needs none. Bit 0 is the block at `offset`.
    ///
    /// A range can include holes of less than a chunk, so the lengths are an upper bound for the space.
    pub(crate) fn freeable(&self, offset: u64, blocks: &FixedBitSet) -> Result<Vec<Range<u64>>> {
        let chunk_bytes = self.layout().chunk;
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut data = 0..0;
        let mut is_shared = false;

        for start in blocks.ones().map(|block| offset + block as u64 * BLOCK) {
            if start >= data.end {
                let Some(first) = self.next_data(start)? else { break };
                data = first..(first + 1).next_multiple_of(chunk_bytes);
                is_shared = self.is_shared_with_snapshot(first / chunk_bytes)?;
            }

            // The discard of a shared chunk would only move it to the snapshot's file.
            if start + BLOCK <= data.start || is_shared {
                continue;
            }
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end += BLOCK,
                _ => ranges.push(start..start + BLOCK),
            }
        }
        Ok(ranges)
    }

    /// Discards what [`Store::freeable`] has returned.
    pub(crate) fn free(&mut self, ranges: &[Range<u64>]) -> Result<()> {
        ranges.iter().try_for_each(|range| self.discard(range.start, range.end - range.start))?;
        // A journalling file system reuses the space only after a commit.
        self.disk().sync(File::Image)
    }

    /// The bytes that must be freed before [`Store::restore_reserve`] succeeds.
    pub(crate) fn missing_room(&self) -> Result<u64> {
        let reserve = self.layout().reserve;
        let needed = reserve.saturating_sub(self.disk().usage(File::Reserve)?) + reserve / 4;
        Ok(needed.saturating_sub(self.disk().free_space()?))
    }
}

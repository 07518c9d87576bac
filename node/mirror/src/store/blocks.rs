//! Blocks together with their checksums. Copying both keeps a damaged block recognisable.

use serde::{Deserialize, Serialize};

use super::{BLOCK, Error, Result};

pub const BLOCK_BYTES: usize = BLOCK as usize;
/// The CRC32 of a block of zeros.
const ZEROS_CRC: u32 = 0xc71c_0011;

/// The checksum of a block. Only a block of zeros has the checksum 0, so holes need no written checksums.
pub fn checksum(block: &[u8]) -> u32 {
    match crc32fast::hash(block) ^ ZEROS_CRC {
        0 => u32::from(!is_zero(block)),
        sum => sum,
    }
}

pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_BYTES).all(|part| part == &[0; BLOCK_BYTES][..part.len()])
}

pub fn checksums(data: &[u8]) -> Vec<u32> {
    data.chunks(BLOCK_BYTES).map(checksum).collect()
}

pub fn encode_sums(sums: &[u32]) -> Vec<u8> {
    sums.iter().flat_map(|sum| sum.to_le_bytes()).collect()
}

pub fn decode_sums(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect()
}

/// Checks the blocks that were read at `offset`.
pub fn verify(offset: u64, data: &[u8], sums: &[u32]) -> Result<()> {
    match data.chunks(BLOCK_BYTES).zip(sums).position(|(block, sum)| checksum(block) != *sum) {
        Some(index) => Err(Error::Damaged { offset: offset + index as u64 * BLOCK }),
        None => Ok(()),
    }
}

/// The content of one chunk. Both lists are empty for a chunk of intact zeros.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks {
    pub sums: Vec<u32>,
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
}

impl Blocks {
    pub fn new(sums: Vec<u32>, data: Vec<u8>) -> Self {
        if sums.iter().all(|sum| *sum == 0) && is_zero(&data) { Self::default() } else { Self { sums, data } }
    }

    pub fn is_empty(&self) -> bool {
        self.sums.is_empty()
    }

    /// A block and its stored checksum.
    pub fn block(&self, index: usize) -> (&[u8], u32) {
        match self.sums.get(index) {
            Some(sum) => (&self.data[index * BLOCK_BYTES..][..BLOCK_BYTES], *sum),
            None => (&[0; BLOCK_BYTES], 0),
        }
    }

    /// The indices of the damaged blocks.
    pub fn damaged(&self) -> Vec<usize> {
        let blocks = self.data.chunks(BLOCK_BYTES).zip(&self.sums).enumerate();
        blocks.filter(|(_, (data, sum))| checksum(data) != **sum).map(|(index, _)| index).collect()
    }

    /// Replaces damaged blocks with the intact ones of `other`, and returns their indices. With `needs_proof`, the two
    /// blocks must have the same data or the same checksum.
    pub fn repair_from(&mut self, other: &Self, needs_proof: bool) -> Vec<usize> {
        let mut repaired = self.damaged();
        repaired.retain(|index| {
            let (own, (data, sum)) = (self.block(*index), other.block(*index));
            checksum(data) == sum && (!needs_proof || own.1 == sum || own.0 == data)
        });
        for &index in &repaired {
            let (data, sum) = other.block(index);
            self.data[index * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(data);
            self.sums[index] = sum;
        }
        *self = Self::new(std::mem::take(&mut self.sums), std::mem::take(&mut self.data));
        repaired
    }
}

/// Omits the data, which belongs to users.
impl std::fmt::Debug for Blocks {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} blocks", self.sums.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_zeros_have_the_checksum_zero() {
        let mut block = [0; BLOCK_BYTES];
        assert_eq!(checksum(&block), 0);
        // Adding the generator polynomial does not change a CRC.
        block[..5].copy_from_slice(&[0x41, 0x06, 0x71, 0xdb, 0x01]);
        assert_eq!(crc32fast::hash(&block), ZEROS_CRC);
        assert_eq!(checksum(&block), 1);
    }
}

//! Range hashes over the ring, which let two ledgers locate their differences in a few hundred bytes.
//!
//! Each owner belongs to the range that contains its ring position. A range's hash is the XOR of its owners' mixed
//! checksums. The hashes for any power-of-two number of ranges can be derived from the finest ones.

use std::ops::RangeInclusive;

use crate::base::ids::rendezvous;

/// The number of ranges at the finest resolution.
const RANGES: usize = 256;
/// The target number of owners per range.
const OWNERS: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct RangeHashes([u64; RANGES]);

impl Default for RangeHashes {
    fn default() -> Self {
        Self([0; RANGES])
    }
}

impl RangeHashes {
    /// Updates the hash for an owner whose checksum changed. A checksum of 0 means that the owner has no records.
    pub fn moved(&mut self, ring: u64, before: u64, after: u64) {
        let mixed = |number: u64| if number == 0 { 0 } else { rendezvous(ring, number) };
        self.0[(ring >> (64 - RANGES.ilog2())) as usize] ^= mixed(before) ^ mixed(after);
    }

    /// The hashes at the resolution that suits this number of owners.
    pub fn of(&self, owners: usize) -> Vec<u64> {
        self.coarse((owners / OWNERS).next_power_of_two().min(RANGES))
    }

    fn coarse(&self, count: usize) -> Vec<u64> {
        self.0.chunks(RANGES / count).map(|some| some.iter().fold(0, |sum, one| sum ^ one)).collect()
    }

    /// The ranges in which another peer's hashes differ. Empty if their number is not a valid resolution.
    pub fn differing(&self, theirs: &[u64]) -> Vec<u16> {
        if !theirs.len().is_power_of_two() || theirs.len() > RANGES {
            return Vec::new();
        }
        let pairs = self.coarse(theirs.len()).into_iter().zip(theirs);
        pairs.enumerate().filter(|(_, (mine, theirs))| mine != *theirs).map(|(at, _)| at as u16).collect()
    }

    /// The ring positions in range number `range` out of `of`.
    pub fn range(range: u16, of: u16) -> Option<RangeInclusive<u64>> {
        if !of.is_power_of_two() || usize::from(of) > RANGES || range >= of {
            return None;
        }
        let width = u64::MAX / u64::from(of);
        let bits = of.ilog2();
        let from = if bits == 0 { 0 } else { u64::from(range) << (64 - bits) };
        Some(from..=from + width)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_the_ring_without_a_gap() {
        for of in [1, 2, 64, 256] {
            let mut next = 0u64;
            for range in 0..of {
                let places = RangeHashes::range(range, of).unwrap();
                assert_eq!(*places.start(), next);
                next = places.end().wrapping_add(1);
            }
            assert_eq!(next, 0, "the last range ends at the end of the ring");
        }
        assert!(
            RangeHashes::range(2, 2).is_none()
                && RangeHashes::range(0, 3).is_none()
                && RangeHashes::range(0, 0).is_none()
        );
    }
}

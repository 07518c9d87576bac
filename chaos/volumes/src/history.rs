//! What the tasks have written and flushed, and therefore what a copy may hold.
//!
//! Each write fills its sectors with a number of its own. A discard writes 0.

use std::collections::{BTreeMap, BTreeSet};

use rialto_node_mirror::store::BLOCK;

use crate::Verdict;
use crate::disk::SECTOR;

const SECTORS: usize = BLOCK as usize / SECTOR;

/// Orders writes: by the position of their mount's register among all swaps, and then by time.
pub(crate) type Rank = (usize, u64);

/// The numbers in a block's sectors. A power loss can tear an unflushed write between any two.
pub(crate) type Content = [u64; SECTORS];

/// A volume or a snapshot. `None` is a damaged block. Blocks after the end count as zeros.
pub(crate) type Image = Vec<Option<Content>>;

#[derive(Default)]
pub(crate) struct History {
    /// The writes that have been sent to each block.
    writes: BTreeMap<usize, Vec<(Rank, u64)>>,
    /// The newest flushed content of each block.
    flushed: BTreeMap<usize, (Rank, Content)>,
    /// What each mount has found.
    pub mounts: Vec<(Rank, Image)>,
    /// The snapshots whose creation has completed, and whose deletion has not been requested.
    pub snapshots: BTreeMap<u64, (Rank, Image)>,
    /// The snapshots whose deletion has been requested, each with its rank once it has completed.
    pub deleted: BTreeMap<u64, Option<Rank>>,
    /// The blocks in which a bit has flipped on some copy. They may be beyond repair.
    pub flipped: BTreeSet<usize>,
    /// Whether a copy has recovered since a flip. Recovery recomputes checksums, and can thereby hide damage.
    pub may_hide_flips: bool,
    /// The first swap that counts. An operator has accepted the loss of all writes before it.
    pub first_swap: usize,
    /// What each mount has found and each flush has covered, by the time at which the tasks learned of it.
    barriers: BTreeMap<Rank, (Image, Vec<Rank>)>,
    ticks: u64,
}

pub(crate) fn content_at(image: &Image, block: usize) -> Option<Content> {
    image.get(block).copied().unwrap_or(Some([0; SECTORS]))
}

/// The first block in which two images differ, apart from damaged ones.
pub(crate) fn difference(one: &Image, other: &Image) -> Option<usize> {
    (0..one.len().max(other.len()))
        .find(|block| content_at(one, *block).zip(content_at(other, *block)).is_some_and(|(one, other)| one != other))
}

pub(crate) fn encode(number: u64, blocks: usize) -> Vec<u8> {
    number.to_le_bytes().repeat(blocks * BLOCK as usize / 8)
}

impl History {
    pub fn next_rank(&mut self, swap: usize) -> Rank {
        self.ticks += 1;
        (swap, self.ticks)
    }

    pub fn forgive(&mut self, swap: usize) {
        self.first_swap = swap;
        self.flushed.clear();
        self.snapshots.clear();
        self.deleted.clear();
    }

    /// Bits flip only after a sector's first number, which thus stays readable.
    pub fn decode(&self, block: usize, data: &[u8]) -> Verdict<Content> {
        let is_garbled = data.chunks(SECTOR).any(|sector| sector[8..] != sector[..SECTOR - 8]);
        if is_garbled && !(self.may_hide_flips && self.flipped.contains(&block)) {
            return Err(format!("block {block} was read with a flipped bit"));
        }
        Ok(std::array::from_fn(|sector| u64::from_le_bytes(std::array::from_fn(|byte| data[sector * SECTOR + byte]))))
    }

    pub fn note_write(&mut self, block: usize, rank: Rank, number: u64) {
        self.writes.entry(block).or_default().push((rank, number));
    }

    /// Records that content is durable. A flush can complete after its primary was superseded, but only if the
    /// successors have found its writes.
    pub fn note_flush(&mut self, image: &Image, ranks: &[Rank]) -> Verdict {
        for (block, (content, rank)) in image.iter().zip(ranks).enumerate() {
            let Some(content) = content.filter(|_| rank.0 >= self.first_swap) else { continue };
            for (_, found) in self.mounts.iter().rev().filter(|(mount, _)| mount.0 > rank.0) {
                if !self.is_as_new(block, found, *rank, &content) {
                    return Err(format!("two writers: block {block} was flushed although a later primary lacks it"));
                }
            }
            if self.flushed.get(&block).is_none_or(|(newest, _)| newest < rank) {
                self.flushed.insert(block, (*rank, content));
            }
        }
        Ok(())
    }

    /// Checks that an image has every flushed write, or a later one in its place.
    pub fn check(&self, image: &Image, whose: &str) -> Verdict {
        match self.flushed.iter().find(|(block, (rank, content))| !self.is_as_new(**block, image, *rank, content)) {
            Some((block, (_, content))) => {
                let found = content_at(image, *block);
                Err(format!("a flushed write is lost: block {block} of {whose} holds {found:?} instead of {content:?}"))
            }
            None => Ok(()),
        }
    }

    /// Records that the later writes of a swap's primary depend on this content.
    pub fn note_barrier(&mut self, swap: usize, image: &Image, ranks: &[Rank]) {
        let rank = self.next_rank(swap);
        self.barriers.insert(rank, (image.clone(), ranks.to_vec()));
    }

    /// Checks that a crash could have left an image: it has everything that was flushed before its newest write began.
    pub fn check_consistent(&self, image: &Image, whose: &str) -> Verdict {
        let newest_in = |(block, content): (usize, &Option<Content>)| {
            let (content, writes) = content.zip(self.writes.get(&block))?;
            writes.iter().filter(|(_, number)| *number != 0 && content.contains(number)).map(|(rank, _)| *rank).max()
        };
        let Some(newest) = image.iter().enumerate().filter_map(newest_in).max() else { return Ok(()) };
        let Some((_, (flushed, ranks))) = self.barriers.range((newest.0, 0)..newest).next_back() else { return Ok(()) };
        for (block, (content, rank)) in flushed.iter().zip(ranks).enumerate() {
            if content.is_some_and(|content| !self.is_as_new(block, image, *rank, &content)) {
                return Err(format!("{whose} mixes two states: it has write {}, but block {block} is older", newest.1));
            }
        }
        Ok(())
    }

    fn is_as_new(&self, block: usize, image: &Image, rank: Rank, content: &Content) -> bool {
        let Some(found) = content_at(image, block) else { return true };
        let writes = self.writes.get(&block).map_or(&[][..], Vec::as_slice);
        let is_later = |number: u64| writes.iter().rev().any(|write| write.0 > rank && write.1 == number);
        found.iter().zip(content).all(|(found, flushed)| found == flushed || is_later(*found))
    }
}

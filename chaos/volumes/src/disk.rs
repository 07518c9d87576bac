//! A disk in memory that loses unsynced writes, tears them, flips bits and fills up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};
use rialto_node_mirror::store::{BLOCK, Disk, Error, File, Result};

const BLOCK_BYTES: usize = BLOCK as usize;
/// The unit that a power loss cannot tear.
pub const SECTOR: usize = 512;

/// `None` is a hole.
type Block = Option<Rc<[u8; BLOCK_BYTES]>>;

/// The directory of one copy. Clones share it.
#[derive(Clone, Default)]
pub struct SimDisk(Rc<RefCell<State>>);

#[derive(Clone, Default)]
struct State {
    files: BTreeMap<File, Content>,
    capacity: Option<u64>,
    /// The number of changes that succeed before the crash.
    changes_left: Option<u64>,
    has_crashed: bool,
    syncs: u64,
}

#[derive(Clone, Default)]
struct Content {
    blocks: BTreeMap<u64, Rc<[u8; BLOCK_BYTES]>>,
    /// The earlier values of each block that has changed since the last sync, beginning with the durable one.
    unsynced: BTreeMap<u64, Vec<Block>>,
    /// The number of preallocated blocks at the file's start.
    allocated: u64,
    synced_allocated: u64,
}

impl Content {
    fn usage(&self) -> u64 {
        (self.allocated + self.blocks.range(self.allocated..).count() as u64) * BLOCK
    }

    fn get(&self, number: u64) -> [u8; BLOCK_BYTES] {
        self.blocks.get(&number).map_or([0; BLOCK_BYTES], |block| **block)
    }

    fn set(&mut self, number: u64, block: Block) {
        let old = match block {
            Some(block) => self.blocks.insert(number, block),
            None => self.blocks.remove(&number),
        };
        self.unsynced.entry(number).or_default().push(old);
    }

    fn punch(&mut self, numbers: std::ops::Range<u64>) {
        for number in self.blocks.range(numbers).map(|(number, _)| *number).collect::<Vec<_>>() {
            self.set(number, None);
        }
    }

    fn sync(&mut self) {
        self.unsynced.clear();
        self.synced_allocated = self.allocated;
    }

    /// Each file loses everything, nothing, some blocks or some sectors.
    fn lose_power(&mut self, random: &mut ChaCha8Rng) {
        let mut below = |bound: usize| random.next_u32() as usize % bound;
        let kind = below(5);
        for (number, mut values) in std::mem::take(&mut self.unsynced) {
            values.push(self.blocks.remove(&number));
            let survivor = match kind {
                0 => values.swap_remove(0),
                1 => values.pop().flatten(),
                2 => values.swap_remove(below(values.len())),
                _ => {
                    let mut torn = [0; BLOCK_BYTES];
                    for start in (0..BLOCK_BYTES).step_by(SECTOR) {
                        if let Some(value) = &values[below(values.len())] {
                            torn[start..][..SECTOR].copy_from_slice(&value[start..][..SECTOR]);
                        }
                    }
                    Some(Rc::new(torn))
                }
            };
            self.blocks.extend(survivor.map(|block| (number, block)));
        }
        if below(2) == 0 {
            self.allocated = self.synced_allocated;
        }
        self.sync();
    }
}

impl State {
    fn free(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used()))
    }

    fn used(&self) -> u64 {
        self.files.values().map(Content::usage).sum()
    }

    fn check(&self) -> Result<()> {
        if self.has_crashed { Err(Error::Failed("the simulated machine has crashed".into())) } else { Ok(()) }
    }

    fn count_change(&mut self) -> Result<()> {
        self.has_crashed |= self.changes_left == Some(0);
        self.changes_left = self.changes_left.map(|left| left.saturating_sub(1));
        self.check()
    }

    fn file(&mut self, file: File) -> Result<&mut Content> {
        self.check()?;
        self.files.get_mut(&file).ok_or_else(|| Error::Failed(format!("{file:?} does not exist")))
    }

    fn change(&mut self, file: File) -> Result<&mut Content> {
        self.count_change()?;
        self.file(file)
    }
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    /// An independent disk in the same state.
    pub fn fork(&self) -> Self {
        Self(Rc::new(RefCell::new(self.0.borrow().clone())))
    }

    /// Gives each sector any value that it has had since its file's last sync. The disk then works again.
    pub fn power_loss(&self, seed: u64) {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        self.0.borrow_mut().files.values_mut().for_each(|content| content.lose_power(&mut random));
        self.revive();
    }

    /// Makes the `nth` next change or sync fail, and every call after it. The next one is the first.
    pub fn crash_after(&self, nth: u64) {
        self.0.borrow_mut().changes_left = Some(nth.saturating_sub(1));
    }

    pub fn has_crashed(&self) -> bool {
        self.0.borrow().has_crashed
    }

    /// Ends or cancels a crash and keeps the unsynced changes, as the page cache does when a process dies.
    pub fn revive(&self) {
        let mut state = self.0.borrow_mut();
        (state.changes_left, state.has_crashed) = (None, false);
    }

    /// Limits the space of all files. A write that needs more fails halfway. Overwriting always works.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.0.borrow_mut().capacity = bytes;
    }

    pub fn used(&self) -> u64 {
        self.0.borrow().used()
    }

    /// The number of syncs so far.
    pub fn syncs(&self) -> u64 {
        self.0.borrow().syncs
    }

    /// Durably flips a bit, if the file exists.
    pub fn flip_bit(&self, file: File, bit: u64) {
        let mut state = self.0.borrow_mut();
        let Some(content) = state.files.get_mut(&file) else { return };
        let (number, byte) = (bit / 8 / BLOCK, (bit / 8 % BLOCK) as usize);
        let zeros = || Rc::new([0; BLOCK_BYTES]);
        let earlier =
            content.unsynced.get_mut(&number).into_iter().flatten().map(|block| block.get_or_insert_with(zeros));
        for block in earlier.chain([content.blocks.entry(number).or_insert_with(zeros)]) {
            Rc::make_mut(block)[byte] ^= 1 << (bit % 8);
        }
    }
}

/// Splits a range at the boundaries of blocks. Yields the block's number, the start within it and the part of the range.
fn pieces(offset: u64, length: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let end = offset + length as u64;
    (offset / BLOCK..end.div_ceil(BLOCK)).map(move |number| {
        let (from, to) = (offset.max(number * BLOCK), end.min((number + 1) * BLOCK));
        (number, (from % BLOCK) as usize, (from - offset) as usize..(to - offset) as usize)
    })
}

impl Disk for SimDisk {
    fn files(&self) -> Result<Vec<File>> {
        let state = self.0.borrow();
        state.check().map(|()| state.files.keys().copied().collect())
    }

    fn create(&self, file: File) -> Result<()> {
        let mut state = self.0.borrow_mut();
        state.count_change()?;
        state.files.insert(file, Content::default());
        Ok(())
    }

    fn remove(&self, file: File) -> Result<()> {
        let mut state = self.0.borrow_mut();
        state.change(file)?;
        state.files.remove(&file);
        Ok(())
    }

    fn read(&self, file: File, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let mut state = self.0.borrow_mut();
        let content = state.file(file)?;
        for (number, start, part) in pieces(offset, buffer.len()) {
            match content.blocks.get(&number) {
                Some(block) => buffer[part.clone()].copy_from_slice(&block[start..][..part.len()]),
                None => buffer[part].fill(0),
            }
        }
        Ok(())
    }

    fn write(&self, file: File, offset: u64, data: &[u8]) -> Result<()> {
        let mut state = self.0.borrow_mut();
        let mut free = state.free();
        let content = state.change(file)?;
        for (number, start, part) in pieces(offset, data.len()) {
            if number >= content.allocated && !content.blocks.contains_key(&number) {
                free = free.checked_sub(BLOCK).ok_or(Error::Full)?;
            }
            let mut block = content.get(number);
            block[start..][..part.len()].copy_from_slice(&data[part]);
            content.set(number, Some(Rc::new(block)));
        }
        Ok(())
    }

    fn punch(&self, file: File, offset: u64, length: u64) -> Result<()> {
        assert!(offset.is_multiple_of(BLOCK) && length.is_multiple_of(BLOCK), "a hole must consist of whole blocks");
        self.0.borrow_mut().change(file)?.punch(offset / BLOCK..(offset + length) / BLOCK);
        Ok(())
    }

    fn set_length(&self, file: File, length: u64) -> Result<()> {
        let mut state = self.0.borrow_mut();
        let content = state.change(file)?;
        content.allocated = content.allocated.min(length.div_ceil(BLOCK));
        content.punch(length.div_ceil(BLOCK)..u64::MAX);
        Ok(())
    }

    fn allocate(&self, file: File, length: u64) -> Result<()> {
        let mut state = self.0.borrow_mut();
        let free = state.free() / BLOCK;
        let content = state.change(file)?;
        let wanted = length.div_ceil(BLOCK).saturating_sub(content.allocated);
        content.allocated += wanted.min(free);
        if wanted <= free { Ok(()) } else { Err(Error::Full) }
    }

    fn sync(&self, file: File) -> Result<()> {
        let mut state = self.0.borrow_mut();
        state.change(file)?.sync();
        state.syncs += 1;
        Ok(())
    }

    fn next_data(&self, file: File, offset: u64) -> Result<Option<u64>> {
        let mut state = self.0.borrow_mut();
        Ok(state.file(file)?.blocks.range(offset / BLOCK..).next().map(|(number, _)| offset.max(number * BLOCK)))
    }

    fn usage(&self, file: File) -> Result<u64> {
        Ok(self.0.borrow_mut().file(file)?.usage())
    }

    fn free_space(&self) -> Result<u64> {
        let state = self.0.borrow();
        state.check().map(|()| state.free())
    }
}

//! A copy's image as a device that keeps all changes in memory. A replay of the journal or a repair leaves the copy alone.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use rialto_node_mirror::store::{BLOCK, Error, Handle};

use crate::disk::FileDisk;
use crate::frontend::{Device, Done, ReadDone};
use crate::lock;

/// The maximum number of changed blocks. It is twice the largest journal that mke2fs creates.
const CHANGED_MAX: usize = (2 << 30) / BLOCK as usize;

pub(super) struct Overlay {
    image: Handle<FileDisk>,
    /// Whether a block that does not match its checksum is read as it is.
    accepts_damage: bool,
    has_met_damage: AtomicBool,
    /// By offset. `None` stands for zeros.
    changed: Mutex<BTreeMap<u64, Option<Box<[u8]>>>>,
}

impl Overlay {
    pub fn new(image: Handle<FileDisk>, accepts_damage: bool) -> Self {
        Self { image, accepts_damage, has_met_damage: AtomicBool::new(false), changed: Mutex::default() }
    }

    /// Whether a read has failed because of a checksum.
    pub fn has_met_damage(&self) -> bool {
        self.has_met_damage.load(Ordering::Relaxed)
    }

    fn change(&self, offset: u64, blocks: impl ExactSizeIterator<Item = Option<Box<[u8]>>>, done: Done) {
        let mut changed = lock(&self.changed);
        if changed.len() + blocks.len() > CHANGED_MAX {
            return done.fail();
        }
        changed.extend((offset..).step_by(BLOCK as usize).zip(blocks));
        done.ok();
    }
}

impl Device for Overlay {
    fn read(&self, offset: u64, length: usize, done: ReadDone) {
        let mut data = vec![0; length];
        match self.image.read(offset, &mut data) {
            Ok(()) => {}
            // The store has filled the buffer before it compares the checksums.
            Err(Error::Damaged { .. }) if self.accepts_damage => {}
            Err(error) => {
                self.has_met_damage.fetch_or(matches!(error, Error::Damaged { .. }), Ordering::Relaxed);
                return done.fail();
            }
        }
        for (at, block) in lock(&self.changed).range(offset..offset + length as u64) {
            let part = &mut data[(at - offset) as usize..][..BLOCK as usize];
            match block {
                Some(block) => part.copy_from_slice(block),
                None => part.fill(0),
            }
        }
        done.ok(&data);
    }

    fn write(&self, offset: u64, data: &[u8], done: Done) {
        self.change(offset, data.chunks(BLOCK as usize).map(|block| Some(block.into())), done);
    }

    fn discard(&self, offset: u64, length: u64, done: Done) {
        self.change(offset, std::iter::repeat_n(None, (length / BLOCK) as usize), done);
    }

    fn flush(&self, done: Done) {
        done.ok();
    }
}

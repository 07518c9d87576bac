//! The two durable bits of each region.
//!
//! A *marked* region may differ from other copies. An *unsettled* one may have checksums that are not durable. A copy keeps
//! its marks while another copy is away, but it still settles regions, so that recovery stays short and hides little damage.
//!
//! Each sector of the file covers 1,024 regions: 128 bytes of marks, 128 bytes of unsettled bits, zeros, and a CRC32 in the
//! last four bytes. A sector of zeros is valid. A damaged sector counts as all bits set.

use std::collections::BTreeSet;
use std::ops::Range;

use fixedbitset::FixedBitSet;

use super::blocks::is_zero;
use super::{Bug, Disk, File, Result};

const SECTOR: usize = 512;
const SECTOR_REGIONS: usize = 1024;
const UNSETTLED_AT: usize = SECTOR_REGIONS / 8;
const CRC_AT: usize = SECTOR - 4;
/// The maximum number of regions that a sequential writer marks in advance.
const AHEAD_MAX: usize = 16;

pub fn length(regions: u64) -> u64 {
    regions.div_ceil(SECTOR_REGIONS as u64) * SECTOR as u64
}

pub struct Bitmap {
    marked: FixedBitSet,
    /// A subset of `marked`.
    unsettled: FixedBitSet,
    /// The regions that were written since the newest checkpoint began.
    recent: FixedBitSet,
    /// The regions that were written in the period before that.
    previous: FixedBitSet,
    checkpoint: u64,
}

impl Bitmap {
    pub fn load(disk: &impl Disk, regions: u64) -> Result<Self> {
        let none = || FixedBitSet::with_capacity(regions as usize);
        let mut bitmap = Self { marked: none(), unsettled: none(), recent: none(), previous: none(), checkpoint: 0 };
        let mut bytes = vec![0; length(regions) as usize];
        disk.read(File::Bitmap, 0, &mut bytes)?;
        for (number, sector) in bytes.chunks(SECTOR).enumerate().filter(|(_, sector)| !is_zero(sector)) {
            let is_damaged = crc32fast::hash(&sector[..CRC_AT]).to_le_bytes() != sector[CRC_AT..];
            for (bit, region) in bitmap.regions_of(number).enumerate() {
                let is_set = |start: usize| is_damaged || sector[start + bit / 8] & (1 << (bit % 8)) != 0;
                bitmap.marked.set(region, is_set(0));
                bitmap.unsettled.set(region, is_set(UNSETTLED_AT));
            }
        }
        Ok(bitmap)
    }

    pub fn grow(&mut self, regions: u64) {
        for set in [&mut self.marked, &mut self.unsettled, &mut self.recent, &mut self.previous] {
            set.grow(regions as usize);
        }
    }

    pub fn marked(&self) -> &FixedBitSet {
        &self.marked
    }

    pub fn unsettled(&self) -> impl Iterator<Item = u64> {
        self.unsettled.ones().map(|region| region as u64)
    }

    pub fn is_settled(&self) -> bool {
        self.unsettled.is_clear()
    }

    pub fn mark(&mut self, disk: &impl Disk, regions: impl IntoIterator<Item = u64>) -> Result<()> {
        let known = regions.into_iter().filter(|region| *region < self.marked.len() as u64);
        let new: Vec<usize> = known.map(|region| region as usize).filter(|region| !self.marked[*region]).collect();
        if new.is_empty() {
            return Ok(());
        }
        self.marked.extend(new.iter().copied());
        let stored = self.store(disk, &new).and_then(|()| disk.sync(File::Bitmap));
        stored.inspect_err(|_| new.iter().for_each(|region| self.marked.remove(*region)))
    }

    /// Durably sets both bits of regions that are about to change.
    pub fn unsettle(&mut self, disk: &impl Disk, regions: Range<u64>, bug: Option<Bug>) -> Result<()> {
        let regions = regions.start as usize..regions.end as usize;
        self.recent.insert_range(regions.clone());
        if self.unsettled.contains_all_in_range(regions.clone()) {
            return Ok(());
        }
        // The longer the run of written regions before this one, the further the writer is likely to go.
        let is_busy = |region: &usize| self.recent[*region] || self.previous[*region];
        let ahead = (0..regions.start).rev().take(AHEAD_MAX).take_while(is_busy).count();
        let wanted = regions.start..(regions.end + ahead).min(self.marked.len());
        let new: Vec<usize> = wanted.filter(|region| !self.unsettled[*region]).collect();
        let unmarked: Vec<usize> = new.iter().copied().filter(|region| !self.marked[*region]).collect();
        self.marked.extend(new.iter().copied());
        self.unsettled.extend(new.iter().copied());
        let mut stored = self.store(disk, &new);
        if bug != Some(Bug::UnsyncedMark) {
            stored = stored.and_then(|()| disk.sync(File::Bitmap));
        }
        stored.inspect_err(|_| {
            new.iter().for_each(|region| self.unsettled.remove(*region));
            unmarked.iter().for_each(|region| self.marked.remove(*region));
        })
    }

    pub fn begin_checkpoint(&mut self) -> u64 {
        std::mem::swap(&mut self.recent, &mut self.previous);
        self.recent.clear();
        self.checkpoint += 1;
        self.checkpoint
    }

    /// Clearing a bit needs no sync, because a bit that returns after a power loss only causes work.
    pub fn finish_checkpoint(&mut self, disk: &impl Disk, number: u64, bug: Option<Bug>) -> Result<()> {
        if number != self.checkpoint {
            return Ok(());
        }
        let is_idle = |region: &usize| !self.recent[*region] && !self.previous[*region];
        let idle: Vec<usize> =
            self.unsettled.ones().filter(|region| is_idle(region) || bug == Some(Bug::SettleBusyRegions)).collect();
        idle.iter().for_each(|region| self.unsettled.remove(*region));
        self.store(disk, &idle)
    }

    pub fn clear_settled(&mut self, disk: &impl Disk, keep: &FixedBitSet) -> Result<()> {
        let settled: Vec<usize> =
            self.marked.difference(&self.unsettled).filter(|region| !keep.contains(*region)).collect();
        settled.iter().for_each(|region| self.marked.remove(*region));
        self.store(disk, &settled)
    }

    fn regions_of(&self, sector: usize) -> Range<usize> {
        sector * SECTOR_REGIONS..self.marked.len().min((sector + 1) * SECTOR_REGIONS)
    }

    /// Writes the sectors that hold the given regions.
    fn store(&self, disk: &impl Disk, regions: &[usize]) -> Result<()> {
        for number in regions.iter().map(|region| region / SECTOR_REGIONS).collect::<BTreeSet<_>>() {
            let mut sector = [0; SECTOR];
            for (bit, region) in self.regions_of(number).enumerate() {
                sector[bit / 8] |= u8::from(self.marked[region]) << (bit % 8);
                sector[UNSETTLED_AT + bit / 8] |= u8::from(self.unsettled[region]) << (bit % 8);
            }
            let crc = crc32fast::hash(&sector[..CRC_AT]);
            sector[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
            disk.write(File::Bitmap, (number * SECTOR) as u64, &sector)?;
        }
        Ok(())
    }
}

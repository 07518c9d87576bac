//! Random operations with crashes at any point, power losses and a full disk, compared with a model.

use std::collections::BTreeMap;

use rialto_node_mirror::store::{Checkpoint, Error, FixedBitSet, Result, Synced};

use super::*;

const STEPS: u64 = 150;
const SEEDS: u64 = 300;

struct World {
    random: Random,
    bug: Option<Bug>,
    disk: SimDisk,
    store: Store,
    /// The values that each sector may have after a power loss. The last is its current one.
    allowed: Vec<Vec<u8>>,
    /// Each sector's value when its region was last unmarked.
    unmarked: Vec<u8>,
    /// Each snapshot's content, and whether it must exist.
    snapshots: BTreeMap<u64, (Vec<u8>, bool)>,
    /// The states that may be durable.
    states: Vec<Vec<u8>>,
    checkpoint: Option<Checkpoint<SimDisk>>,
    synced: Option<Synced>,
}

fn require(holds: bool, rule: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::Invalid(rule.into())) }
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let (store, disk) = create(bug);
        let count = SIZE as usize / SECTOR;
        Self {
            random: Random::new(seed),
            bug,
            disk,
            store,
            allowed: vec![vec![0]; count],
            unmarked: vec![0; count],
            snapshots: BTreeMap::new(),
            states: vec![Vec::new()],
            checkpoint: None,
            synced: None,
        }
    }

    fn current(&self) -> Vec<u8> {
        self.allowed.iter().map(|values| *values.last().unwrap()).collect()
    }

    fn flushed(&mut self) {
        self.allowed = self.current().into_iter().map(|value| vec![value]).collect();
    }

    fn change(&mut self, value: u8) -> Result<()> {
        let (offset, length) = self.random.range(self.store.size());
        for values in &mut self.allowed[offset as usize / SECTOR..][..length as usize / SECTOR] {
            values.push(value);
        }
        match value {
            0 => self.store.discard(offset, length),
            _ => self.store.write(offset, &filled(value, length / BLOCK)),
        }
    }

    fn act(&mut self, step: u64) -> Result<()> {
        match self.random.below(24) {
            0..=6 => self.change(1 + step as u8)?,
            7 | 8 => self.change(0)?,
            9 | 10 => self.store.handle().flush().map(|()| self.flushed())?,
            11..=15 => match (self.checkpoint.take(), self.synced.take()) {
                (Some(checkpoint), _) => self.synced = Some(checkpoint.run()?),
                (_, Some(synced)) => self.store.finish_checkpoint(synced)?,
                _ => self.checkpoint = Some(self.store.begin_checkpoint()),
            },
            16 => {
                let (was_marked, current) = (self.store.marked().clone(), self.current());
                let cleared = self.store.clear_marks(&FixedBitSet::new());
                for (sector, value) in current.into_iter().enumerate() {
                    if was_marked[region_of(sector)] && !self.store.marked()[region_of(sector)] {
                        self.unmarked[sector] = value;
                    }
                }
                cleared?;
            }
            17 | 18 => {
                self.snapshots.insert(step + 1, (self.current(), false));
                self.store.create_snapshot(step + 1, "label")?;
                self.snapshots.insert(step + 1, (self.current(), true));
                self.flushed();
            }
            19 if !self.snapshots.is_empty() => {
                let index = self.random.below(self.snapshots.len() as u64);
                let (&id, (_, must_exist)) = self.snapshots.iter_mut().nth(index as usize).unwrap();
                *must_exist = false;
                self.store.delete_snapshot(id)?;
                self.snapshots.remove(&id);
            }
            20 => {
                let state = vec![step as u8; self.random.below(3000) as usize];
                self.states.push(state.clone());
                self.store.set_state(&state)?;
                self.states = vec![state];
            }
            21 if self.random.below(4) == 0 => {
                let size = self.store.size() + 3 * BLOCK;
                self.store.grow(size)?;
                self.resize();
            }
            _ => (0..3).try_for_each(|_| self.store.tidy())?,
        }
        Ok(())
    }

    fn resize(&mut self) {
        let count = self.store.size() as usize / SECTOR;
        assert!(count >= self.allowed.len(), "the volume has shrunk");
        self.allowed.resize(count, vec![0]);
        self.unmarked.resize(count, 0);
    }

    /// Recovery itself can crash too.
    fn restart(&mut self) -> Result<()> {
        (self.checkpoint, self.synced) = (None, None);
        self.store = loop {
            match self.random.below(3) {
                0 => self.disk.revive(),
                _ => self.disk.power_loss(self.random.below(u64::MAX)),
            }
            self.disk.crash_after(1 + self.random.below(60));
            match Store::open(self.disk.clone(), self.bug) {
                Err(_) if self.disk.has_crashed() => {}
                opened => break opened?,
            }
        };
        self.disk.revive();
        self.resize();
        self.check()?;
        self.flushed();
        Ok(())
    }

    /// Compares the store with the model, and resolves the operations whose outcome was open.
    fn check(&mut self) -> Result<()> {
        for (sector, value) in sectors(&self.store, None)?.into_iter().enumerate() {
            require(self.allowed[sector].contains(&value), "a flushed write was lost")?;
            let is_marked = self.store.marked()[region_of(sector)];
            require(is_marked || value == self.unmarked[sector], "an unmarked region has changed")?;
            self.allowed[sector].push(value);
        }
        let ids: Vec<u64> = self.store.snapshots().iter().map(|one| one.id).collect();
        self.snapshots.retain(|id, (_, must_exist)| *must_exist || ids.contains(id));
        require(self.snapshots.keys().eq(&ids), "a snapshot has vanished or returned")?;
        for (id, (content, must_exist)) in &mut self.snapshots {
            require(sectors(&self.store, Some(*id))? == *content, "a snapshot has changed")?;
            *must_exist = true;
        }
        require(self.states.iter().any(|state| state == self.store.state()), "the state was lost")?;
        self.states = vec![self.store.state().to_vec()];
        Ok(())
    }

    fn run(mut self) -> Result<()> {
        for step in 0..STEPS {
            match self.random.below(30) {
                0 | 1 => self.disk.crash_after(1 + self.random.below(12)),
                2 => self.restart()?,
                3 => self.disk.set_capacity(Some(self.disk.used() + self.random.below(4) * BLOCK)),
                4..=8 => self.disk.set_capacity(None),
                _ => {}
            }
            match self.act(step) {
                Err(_) if self.disk.has_crashed() => self.restart()?,
                Err(Error::Full) => self.check()?,
                result => result?,
            }
        }
        self.restart()
    }
}

fn region_of(sector: usize) -> usize {
    sector * SECTOR / LAYOUT.region as usize
}

#[test]
fn no_crash_loses_a_flushed_write_a_mark_a_snapshot_or_the_state() {
    for seed in 0..SEEDS {
        assert_eq!(World::new(seed, None).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_model_catches_each_injected_bug() {
    use Bug::*;
    for bug in [
        UnsyncedMark,
        UnsyncedChecksums,
        SettleBusyRegions,
        SkipRecovery,
        UnsyncedSave,
        DropSharedChunks,
        UnorderedMetadata,
    ] {
        assert!((0..SEEDS).any(|seed| World::new(seed, Some(bug)).run().is_err()), "{bug:?}");
    }
}

#[test]
fn an_interrupted_creation_leaves_a_store_or_none() {
    for nth in 1..30 {
        let disk = SimDisk::new();
        disk.crash_after(nth);
        let is_created = Store::create(disk.clone(), LAYOUT, SIZE, &[1; 2000], None).is_ok();
        disk.power_loss(nth);
        let store = match Store::open(disk.clone(), None) {
            Err(Error::Missing) if !is_created => Store::create(disk, LAYOUT, SIZE, &[1; 2000], None),
            opened => opened,
        };
        assert_eq!(store.unwrap().state(), [1; 2000]);
    }
}

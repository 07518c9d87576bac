//! Resync between two stores that have diverged, with concurrent writes and power losses.

use std::collections::BTreeSet;

use rialto_node_mirror::store::{Error, File, FixedBitSet, Healed, Patch, Result};
use rialto_protocol::base::codec;

use super::*;

struct Pair {
    random: Random,
    source: Store,
    target: Store,
    disk: SimDisk,
    last_id: u64,
}

impl Pair {
    /// Applies one random operation to the chosen stores.
    fn act(&mut self, on_source: bool, on_target: bool) -> Result<()> {
        let snapshots = if on_source { self.source.snapshots() } else { self.target.snapshots() };
        let victim = snapshots.get(self.random.below(5) as usize).map_or(0, |one| one.id);
        // Few values make equal chunks likely.
        let (kind, value, (offset, length)) = (self.random.below(12), self.random.below(3), self.random.range(SIZE));
        self.last_id += 1;
        for (store, _) in [(&mut self.source, on_source), (&mut self.target, on_target)].into_iter().filter(|one| one.1)
        {
            match kind {
                0..=5 => store.write(offset, &filled(value as u8, length / BLOCK))?,
                6 => store.discard(offset, length)?,
                7 | 8 => store.create_snapshot(self.last_id, "")?,
                9 => store.delete_snapshot(victim)?,
                _ => store.tidy()?,
            }
        }
        Ok(())
    }

    fn diverged(seed: u64) -> Self {
        let (target, disk) = create(None);
        let mut pair = Self { random: Random::new(seed), source: create(None).0, target, disk, last_id: 0 };
        (0..pair.random.below(30)).for_each(|_| pair.act(true, true).unwrap());
        for store in [&mut pair.source, &mut pair.target] {
            store.settle().unwrap();
            store.clear_marks(&FixedBitSet::new()).unwrap();
        }
        (0..pair.random.below(5)).for_each(|_| pair.act(false, true).unwrap());
        (0..pair.random.below(12)).for_each(|_| pair.act(true, false).unwrap());
        pair
    }

    fn maybe_act(&mut self, is_busy: bool) -> Result<()> {
        (0..if is_busy { self.random.below(3) } else { 0 }).try_for_each(|_| self.act(true, true))
    }

    /// Returns the size of the patches.
    fn resync(&mut self, is_busy: bool) -> Result<usize> {
        self.target.adopt_snapshots(&self.source.snapshots())?;
        let regions: BTreeSet<usize> = self.source.marked().union(self.target.marked()).collect();
        let mut sent = 0;
        for region in regions {
            let summary = codec::decode(&codec::encode(&self.target.summary(region as u64)?)).unwrap();
            self.maybe_act(is_busy)?;
            let chunks = self.source.differences(&summary)?;
            for batch in chunks.chunks(1 + self.random.below(2) as usize) {
                self.maybe_act(is_busy)?;
                let mut patches = Vec::new();
                for chunk in batch {
                    let patch = self.source.export(*chunk, Some(&summary))?;
                    let bytes = codec::encode(&patch);
                    assert!(bytes.len() <= patch.bytes());
                    sent += bytes.len();
                    patches.push(codec::decode(&bytes).unwrap());
                }
                self.target.import(&patches)?;
            }
        }
        Ok(sent)
    }

    fn lose_power(&mut self) {
        self.disk.power_loss(self.random.below(u64::MAX));
        self.target = Store::open(self.disk.clone(), None).unwrap();
    }
}

#[test]
fn a_resync_under_load_makes_the_image_and_all_snapshots_equal() {
    for seed in 0..500 {
        let mut pair = Pair::diverged(seed);
        pair.resync(seed % 4 != 0).unwrap();
        pair.target.handle().flush().unwrap();
        pair.lose_power();
        assert_eq!(views(&pair.target), views(&pair.source), "seed {seed}");
        assert_eq!(pair.resync(false), Ok(0), "seed {seed}");
    }
}

#[test]
fn an_interrupted_resync_keeps_the_common_snapshots_and_resumes() {
    for seed in 0..500 {
        let mut pair = Pair::diverged(seed);
        let wanted = views(&pair.source);
        let mut common = views(&pair.target);
        common.retain(|view| view.0.is_some() && wanted.contains(view));
        for _ in 0..3 {
            pair.disk.crash_after(1 + pair.random.below(25));
            assert!(pair.resync(false).is_ok() || pair.disk.has_crashed());
            pair.lose_power();
            for (id, content) in &common {
                assert_eq!(sectors(&pair.target, *id).as_ref(), Ok(content), "seed {seed}");
            }
        }
        pair.resync(false).unwrap();
        assert_eq!(views(&pair.target), wanted, "seed {seed}");
    }
}

fn equal_pair() -> (Pair, SimDisk) {
    let ((source, source_disk), (target, disk)) = (create(None), create(None));
    let mut pair = Pair { random: Random::new(0), source, target, disk, last_id: 0 };
    for store in [&mut pair.source, &mut pair.target] {
        store.write(0, &filled(1, 4)).unwrap();
        store.create_snapshot(1, "").unwrap();
        store.write(0, &filled(2, 1)).unwrap();
    }
    (pair, source_disk)
}

#[test]
fn a_resync_sends_no_version_that_the_target_has() {
    let (mut pair, _) = equal_pair();
    pair.source.create_snapshot(2, "").unwrap();
    pair.source.write(0, &filled(3, 1)).unwrap();
    assert!(pair.resync(false).unwrap() < LAYOUT.chunk as usize + 512);
}

#[test]
fn a_new_copy_gets_no_holes_and_no_duplicates() {
    let (mut pair, source_disk) = equal_pair();
    (pair.target, pair.disk) = create(None);
    assert_eq!(pair.source.used_regions().unwrap().ones().next(), Some(0));
    pair.resync(false).unwrap();
    assert_eq!(views(&pair.target), views(&pair.source));
    assert_eq!(pair.disk.used(), source_disk.used());
}

#[test]
fn chunks_with_equal_checksums_still_differ() {
    let (mut pair, _) = equal_pair();
    // This is the generator polynomial, so the block keeps its CRC32.
    let mut block = filled(2, 1);
    block.iter_mut().zip([0x41, 0x06, 0x71, 0xdb, 0x01]).for_each(|(byte, flip)| *byte ^= flip);
    pair.source.write(0, &block).unwrap();
    assert_eq!(pair.source.differences(&pair.target.summary(0).unwrap()), Ok(vec![0]));
}

#[test]
fn another_copy_repairs_a_flipped_bit_in_any_file() {
    let saved = File::Saved(1);
    for (file, byte, blocks) in [(File::Image, 5000, 1), (File::Checksums, 1, 1), (saved, 5000, 1), (saved, 9, 2)] {
        let (mut pair, _) = equal_pair();
        pair.disk.flip_bit(file, 8 * byte);
        let damaged = sectors(&pair.target, (file == saved).then_some(1));
        assert!(matches!(damaged, Err(Error::Damaged { .. })), "{file:?}");
        assert_eq!(pair.target.verify(0), Ok(vec![(0, blocks)]));
        let patch = pair.source.export(0, None).unwrap();
        assert_eq!(pair.target.heal(&patch), Ok(Healed { repaired: blocks, damaged: 0 }));
        pair.target.handle().flush().unwrap();
        pair.lose_power();
        assert_eq!(views(&pair.target), views(&pair.source));
    }
}

#[test]
fn a_stale_patch_repairs_nothing() {
    let (mut pair, _) = equal_pair();
    let stale = pair.source.export(0, None).unwrap();
    pair.target.write(0, &filled(3, 1)).unwrap();
    pair.disk.flip_bit(File::Image, 0);
    assert_eq!(pair.target.heal(&stale), Ok(Healed { repaired: 0, damaged: 1 }));
}

#[test]
fn a_resync_neither_hides_damage_nor_spreads_it_to_an_intact_copy() {
    for file in [File::Image, File::Checksums] {
        let (mut pair, source_disk) = equal_pair();
        let intact = views(&pair.target);
        source_disk.flip_bit(file, 0);
        pair.resync(false).unwrap();
        assert_eq!(views(&pair.target), intact);

        (pair.target, pair.disk) = create(None);
        pair.resync(false).unwrap();
        assert_eq!(sectors(&pair.target, None), Err(Error::Damaged { offset: 0 }));
    }
}

#[test]
fn a_mangled_patch_or_summary_causes_no_panic() {
    let (mut pair, _) = equal_pair();
    let patch = codec::encode(&pair.source.export(0, None).unwrap());
    let summary = codec::encode(&pair.source.summary(0).unwrap());
    let mut refused = 0;
    for (position, bit) in (0..100).flat_map(|position| (0..8).map(move |bit| (position, bit))) {
        let [mut patch, mut summary] = [patch.clone(), summary.clone()];
        patch[position] ^= 1 << bit;
        *summary.iter_mut().nth_back(position).unwrap() ^= 1 << bit;
        if let Ok(patch) = codec::decode::<Patch>(&patch) {
            let _ = (patch.is_damaged(), pair.target.heal(&patch));
            refused += usize::from(matches!(pair.target.import(&[patch]), Err(Error::Invalid(_))));
        }
        if let Ok(summary) = codec::decode(&summary) {
            let _ = (pair.source.differences(&summary), pair.source.export(0, Some(&summary)));
        }
    }
    assert!(refused > 0);
}

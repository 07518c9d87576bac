//! Single rules of the store: its costs, its limits and damage to its own files.

use rialto_node_mirror::store::{Disk, Error, File, FixedBitSet, LABEL_MAX, SNAPSHOTS_MAX, STATE_MAX};

use super::*;

fn syncs(disk: &SimDisk, action: impl FnOnce()) -> u64 {
    let before = disk.syncs();
    action();
    disk.syncs() - before
}

fn checkpoint(store: &mut Store) {
    let synced = store.begin_checkpoint().run().unwrap();
    store.finish_checkpoint(synced).unwrap();
}

#[test]
fn a_commit_in_a_busy_region_costs_one_sync() {
    let (mut store, disk) = create(None);
    store.write(0, &filled(1, 1)).unwrap();
    for _ in 0..3 {
        checkpoint(&mut store);
        store.clear_marks(&FixedBitSet::new()).unwrap();
        assert_eq!(syncs(&disk, || store.write(0, &filled(2, 1)).and(store.handle().flush()).unwrap()), 1);
    }
}

#[test]
fn a_sequential_writer_marks_regions_in_advance() {
    let (mut store, disk) = create(None);
    store.grow(200 * LAYOUT.region).unwrap();
    let write = || (0..200).for_each(|region| store.write(region * LAYOUT.region, &filled(1, 4)).unwrap());
    assert!(syncs(&disk, write) < 20);
}

#[test]
fn marks_stay_until_the_caller_clears_them() {
    let (mut store, disk) = create(None);
    store.write(0, &filled(1, 1)).unwrap();
    store.mark([2, 3, 99]).unwrap();
    checkpoint(&mut store);
    checkpoint(&mut store);
    assert!(store.is_settled());
    disk.power_loss(0);
    let mut store = Store::open(disk, None).unwrap();
    assert_eq!(store.marked().ones().collect::<Vec<_>>(), [0, 2, 3]);
    store.settle().unwrap();
    store.clear_marks(&[2].into_iter().collect()).unwrap();
    assert_eq!(store.marked().ones().collect::<Vec<_>>(), [2]);
}

#[test]
fn recovery_does_not_hide_damage_in_a_settled_region() {
    for bug in [None, Some(Bug::UnverifiedRead)] {
        let (mut store, disk) = create(bug);
        store.write(0, &filled(1, 2)).unwrap();
        store.settle().unwrap();
        disk.flip_bit(File::Image, 8 * BLOCK);
        let store = Store::open(disk, bug).unwrap();
        assert!(store.marked()[0]);
        let expected = if bug.is_none() { Err(Error::Damaged { offset: BLOCK }) } else { Ok(()) };
        assert_eq!(store.handle().read(0, &mut filled(0, 2)), expected);
    }
}

#[test]
fn lost_data_is_damage_and_not_a_hole() {
    let (mut store, disk) = create(None);
    store.write(0, &filled(1, 1)).unwrap();
    disk.set_length(File::Image, 0).unwrap();
    assert!(store.used_regions().unwrap()[0]);
    assert_eq!(store.verify(0), Ok(vec![(0, 1)]));
}

#[test]
fn a_damaged_bitmap_marks_everything() {
    let (_, disk) = create(None);
    disk.flip_bit(File::Bitmap, 1);
    assert!(Store::open(disk, None).unwrap().marked().is_full());
}

#[test]
fn damaged_metadata_never_brings_back_an_older_state() {
    let (mut store, disk) = create(None);
    store.set_state(b"new").unwrap();
    let second = disk.usage(File::Metadata).unwrap() / 2;
    for byte in (0..60).flat_map(|byte| [byte, second + byte]) {
        disk.flip_bit(File::Metadata, 8 * byte);
        assert_eq!(Store::open(disk.clone(), None).unwrap().state(), b"new");
    }
    disk.flip_bit(File::Metadata, 0);
    disk.flip_bit(File::Metadata, 8 * second);
    assert!(matches!(Store::open(disk.clone(), None), Err(Error::Failed(_))));
    assert!(matches!(Store::create(disk, LAYOUT, SIZE, b"", None), Err(Error::Failed(_))));
}

#[test]
fn wrong_requests_change_nothing() {
    let (mut store, disk) = create(None);
    (1..=SNAPSHOTS_MAX as u64).for_each(|id| store.create_snapshot(2 * id, "").unwrap());
    let too_many = store.create_snapshot(999, "");
    store.delete_snapshot(2).unwrap();
    let (snapshots, files) = (store.snapshots(), disk.files());
    let results = [
        too_many,
        store.create_snapshot(5, ""),
        store.create_snapshot(999, &"x".repeat(LABEL_MAX + 1)),
        store.read_snapshot(2, 0, &mut filled(0, 1)),
        store.write(512, &filled(1, 1)),
        store.write(0, &[1; 512]),
        store.write(SIZE, &filled(1, 1)),
        store.discard(BLOCK, u64::MAX - BLOCK + 1),
        store.grow(SIZE + 1),
        store.grow(1 << 60),
        store.set_state(&[0; STATE_MAX + 1]),
        store.summary(u64::MAX).map(drop),
        store.export(u64::MAX, None).map(drop),
        Store::create(disk.clone(), LAYOUT, SIZE, b"", None).map(drop),
    ];
    assert!(results.iter().all(|result| matches!(result, Err(Error::Invalid(_)))), "{results:?}");
    assert_eq!((store.snapshots(), disk.files(), store.size()), (snapshots, files, SIZE));
    assert!(store.marked().is_clear());
}

#[test]
fn deleting_snapshots_frees_a_full_disk() {
    let (mut store, disk) = create(None);
    store.write(0, &filled(1, 8)).unwrap();
    let used = disk.used();
    for id in 1..=2 {
        store.create_snapshot(id, "").unwrap();
        store.write(0, &filled(1 + id as u8, 8)).unwrap();
    }
    assert!(store.snapshot_reports().unwrap().iter().all(|report| report.bytes >= 8 * BLOCK));
    disk.set_capacity(Some(disk.used()));
    for id in [2, 1] {
        store.delete_snapshot(id).unwrap();
        while store.needs_tidying() {
            store.tidy().unwrap();
        }
    }
    assert_eq!(disk.used(), used);
}

#[test]
fn a_failed_creation_or_growth_returns_its_space() {
    let (mut store, disk) = create(None);
    let used = disk.used();
    disk.set_capacity(Some(used + 8 * BLOCK));
    assert_eq!(store.grow(1 << 26), Err(Error::Full));
    assert_eq!((store.size(), disk.used()), (SIZE, used));

    let disk = SimDisk::new();
    disk.set_capacity(Some(used - BLOCK));
    assert_eq!(Store::create(disk.clone(), LAYOUT, SIZE, b"", None).map(drop), Err(Error::Full));
    assert_eq!(disk.used(), 0);
}

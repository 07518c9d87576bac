use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use rialto_data::model::disk_use::DiskTargets;
use rialto_test_support::poll;
use tempfile::TempDir;

use super::*;

const ID: VolumeId = VolumeId([1; 16]);
const NAME: &str = "shop/data";

/// A store whose only volume has one file.
fn with_data() -> (TempDir, VolumeStore) {
    let data = tempfile::tempdir().unwrap();
    let store = VolumeStore::open(data.path()).unwrap();
    fs::write(store.make(ID, NAME).unwrap().join("rows"), [1; 100_000]).unwrap();
    (data, store)
}

fn take(store: &VolumeStore, number: u32, room: Option<u64>, is_wanted: &dyn Fn() -> bool) -> io::Result<Snapshot> {
    let draft = Snapshot::new(number, 0, Origin::Request);
    store.take_snapshot((ID, NAME), draft, room, &Progress::default(), is_wanted)
}

fn rows(reader: &SnapshotReader) -> Vec<u8> {
    fs::read(reader.path().join("data/rows")).unwrap()
}

#[test]
fn replaced_data_becomes_a_snapshot_only_while_one_is_reserved() {
    let (data, store) = with_data();
    let snapshot = Snapshot::new(1, 5, Origin::Restore);
    drop(store.reserve_snapshot(ID, &snapshot).unwrap());
    keep_replaced(&store.dir(ID), &store.data(ID)).unwrap();
    assert!(store.snapshots(ID).is_empty() && store.data(ID).exists());

    let reservation = store.reserve_snapshot(ID, &snapshot).unwrap();
    assert!(store.snapshots(ID).is_empty());
    keep_replaced(&store.dir(ID), &store.data(ID)).unwrap();
    drop(reservation);
    assert_eq!(rows(&store.open_snapshot(ID, &snapshot.id).unwrap().1), vec![1; 100_000]);
    let mut targets = DiskTargets::default();
    targets.volumes.insert(ID);
    assert_eq!(crate::disk_use::measure(data.path(), "default", &targets).bytes(), 0, "no limit kills a task for it");
}

#[test]
fn replaced_data_stays_wherever_its_restore_is_interrupted() {
    use crate::volumes::{RESTORING, lock_restore};

    for steps in 0..=3 {
        let (_data, store) = with_data();
        let volume = store.dir(ID);
        let staging = volume.join(RESTORING);
        let snapshot = Snapshot::new(1, 5, Origin::Restore);
        let reservation = store.reserve_snapshot(ID, &snapshot).unwrap();
        let (_, draft) = entries(&volume).next().unwrap();

        // The daemon restarts while the process of the restore goes on.
        let process = lock_restore(&volume).unwrap();
        fs::create_dir(&staging).unwrap();
        drop(reservation);
        store.sweep(|| Some(BTreeSet::from([ID]))).unwrap();

        if steps > 0 {
            fs::rename(store.data(ID), volume.join("swapped")).unwrap();
            fs::rename(&staging, store.data(ID)).unwrap();
            fs::rename(volume.join("swapped"), &staging).unwrap();
        }
        match steps {
            2 => fs::rename(&staging, draft.join(DATA)).unwrap(),
            3 => keep_replaced(&volume, &staging).unwrap(),
            _ => {}
        }
        drop(process);

        store.await_replaced(ID).unwrap();
        assert_eq!(entries(&volume).count(), usize::from(steps > 0), "after {steps} steps");
        if steps > 0 {
            assert_eq!(rows(&store.open_snapshot(ID, &snapshot.id).unwrap().1), vec![1; 100_000]);
        }
    }
}

/// Replaces the data with one file, as a restore does. Returns the ID of the snapshot with the earlier data.
fn restore(store: &VolumeStore) -> String {
    let snapshot = Snapshot::new(1, 5, Origin::Restore);
    let _reservation = store.reserve_snapshot(ID, &snapshot).unwrap();
    keep_replaced(&store.dir(ID), &store.data(ID)).unwrap();
    fs::create_dir(store.data(ID)).unwrap();
    fs::write(store.data(ID).join("restored"), "2").unwrap();

    // The stamp must not vouch for the earlier directory.
    fs::remove_file(store.dir(ID).join("stamp")).unwrap();
    snapshot.id
}

#[test]
fn earlier_data_goes_back_without_a_copy_however_often_that_is_repeated() {
    let (_data, store) = with_data();
    let earlier = crate::presence::identity(&store.data(ID)).unwrap();
    let kept = restore(&store);

    for _ in 0..2 {
        store.put_back(ID, &kept).unwrap();
        store.sweep(|| Some(BTreeSet::from([ID]))).unwrap();
        assert_eq!(crate::presence::identity(&store.data(ID)).unwrap(), earlier);
        assert!(store.open_snapshot(ID, &kept).is_err(), "it has the restored data");
    }

    store.delete_snapshot(ID, &kept, || ()).unwrap();
    assert_eq!(fs::read(store.data(ID).join("rows")).unwrap(), vec![1; 100_000]);
    assert_eq!(store.put_back(ID, &kept).unwrap_err().kind(), io::ErrorKind::NotFound, "nothing proves the return");
}

#[test]
fn a_later_restore_finds_the_earlier_data_in_its_snapshot_again() {
    let (_data, store) = with_data();
    let kept = restore(&store);
    store.put_back(ID, &kept).unwrap();

    for _ in 0..2 {
        store.set_aside(ID, &kept).unwrap();
        assert_eq!(rows(&store.open_snapshot(ID, &kept).unwrap().1), vec![1; 100_000]);
        assert!(store.data(ID).join("restored").exists());
    }

    store.put_back(ID, &kept).unwrap();
    assert!(store.data(ID).join("rows").exists());
}

#[test]
fn a_return_waits_for_users_and_succeeds_only_with_the_earlier_directory() {
    let (data, store) = with_data();
    fs::remove_file(store.data(ID).join("rows")).unwrap();
    let kept = restore(&store);

    let task = mounts::reading(&store.dir(ID)).unwrap();
    assert_eq!(store.put_back(ID, &kept).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    drop(task);
    let reader = store.open_snapshot(ID, &kept).unwrap();
    assert_eq!(store.put_back(ID, &kept).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    drop(reader);

    store.put_back(ID, &kept).unwrap();
    assert!(!store.is_missing(ID), "the volume was empty before");

    fs::rename(store.data(ID), data.path().join("away")).unwrap();
    fs::create_dir(store.data(ID)).unwrap();
    assert!(store.put_back(ID, &kept).is_err() && store.set_aside(ID, &kept).is_err());
    assert!(!store.data(ID).join("restored").exists());
}

#[test]
fn a_snapshot_keeps_its_contents_and_counts_as_used_space() {
    let (data, store) = with_data();
    let first = take(&store, 1, None, &|| true).unwrap();
    fs::write(store.data(ID).join("rows"), "2").unwrap();
    let second = take(&store, 2, None, &|| true).unwrap();
    assert_eq!(store.snapshots(ID), [first.clone(), second.clone()]);
    let [old, new] = [&first, &second].map(|snapshot| store.open_snapshot(ID, &snapshot.id).unwrap().1);
    assert_eq!((rows(&old), rows(&new)), (vec![1; 100_000], b"2".to_vec()));

    let mut targets = DiskTargets::default();
    targets.volumes.insert(ID);
    let measured = crate::disk_use::measure(data.path(), "default", &targets);
    assert_eq!(measured.bytes(), measured.volumes[&ID] + first.bytes + second.bytes);

    assert_eq!(store.delete_snapshot(ID, &first.id, || ()).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    drop(old);
    store.delete_snapshot(ID, &first.id, || ()).unwrap();
    assert_eq!(store.open_snapshot(ID, &first.id).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!((store.snapshots(ID), entries(&store.dir(ID)).count()), (vec![second], 1));
}

#[test]
fn a_change_just_before_the_last_pass_is_copied() {
    let (_data, store) = with_data();
    // The wait for the pause asks last while tasks can still start.
    let version = Cell::new(1);
    let write = || {
        if mounts::bar_starts(&store.dir(ID)).is_ok() {
            version.set(version.get() + 1);
            fs::write(store.data(ID).join("rows"), [version.get(); 100_000]).unwrap();
        }
        true
    };
    let snapshot = take(&store, 1, None, &write).unwrap();
    assert!(version.get() > 2);
    assert_eq!(rows(&store.open_snapshot(ID, &snapshot.id).unwrap().1), [version.get(); 100_000]);
}

#[test]
fn a_failure_or_a_crash_leaves_nothing_behind() {
    let (_data, store) = with_data();
    assert_eq!(take(&store, 1, Some(1), &|| true).unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
    let in_last_pass = || mounts::bar_starts(&store.dir(ID)).is_err();
    assert_eq!(take(&store, 1, None, &|| !in_last_pass()).unwrap_err().kind(), io::ErrorKind::Interrupted);
    assert_eq!(entries(&store.dir(ID)).count(), 0);

    let kept = take(&store, 1, None, &|| true).unwrap();
    for name in ["new-snap-00000002", "going-snap-00000003"] {
        fs::create_dir_all(store.dir(ID).join(SNAPSHOTS).join(name).join(DATA)).unwrap();
    }
    assert_eq!(store.snapshots(ID), [kept]);
    store.sweep(|| Some(BTreeSet::from([ID]))).unwrap();
    assert_eq!((entries(&store.dir(ID)).count(), store.snapshots(ID).len()), (1, 1));
}

#[test]
fn a_removed_volume_keeps_only_the_snapshots_that_are_being_read() {
    let (_data, store) = with_data();
    let [_, read] = [1, 2].map(|number| take(&store, number, None, &|| true).unwrap());
    let (_, reader) = store.open_snapshot(ID, &read.id).unwrap();
    store.remove(ID).unwrap();
    let left: Vec<_> = complete(&store.going(ID)).collect();
    assert!(matches!(&left[..], [(snapshot, dir)] if *snapshot == read && dir.join("data/rows").exists()));
    assert!(!store.going(ID).join(DATA).exists());
    assert_eq!(take(&store, 3, None, &|| true).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert!(!store.dir(ID).exists(), "a snapshot does not bring the volume back");
    drop(reader);
    poll(Duration::from_secs(60), || {
        if store.going(ID).exists() { Err("the last reader completes the deletion") } else { Ok(()) }
    });
}
